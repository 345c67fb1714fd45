"""megarl init MODEL DATA: a config that loads, with the columns that the data has."""

import json
import re
import shlex
import shutil

import pytest
from published_models import MODELS

from megarl.cli import main
from megarl.commands.init import write_config
from megarl.config import load_config
from megarl.data.chat.templates import fill
from megarl.data.loading import load_problems
from megarl.types import UserError


def test_the_columns_are_found_and_the_config_is_one_to_train_with(qwen2, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    row = {"id": 3, "problem": "1+2=", "answer": "One and two.\n#### 3"}
    (tmp_path / "problems.jsonl").write_text(json.dumps(row) + "\n")
    said = write_config(str(qwen2), "problems.jsonl", tmp_path / "mine.yaml")
    assert "problems are in column problem, answers in answer" in said and "megarl train" in said
    config = load_config("mine.yaml", [])
    assert (config.model.path, config.data.train) == (str(qwen2), "problems.jsonl")
    assert (config.data.prompt_key, config.data.answer_pattern) == ("problem", "#### (.*)")
    assert not config.data.chat_template and config.run.dir == "runs/mine"
    with pytest.raises(UserError, match=r"mine.yaml already exists; name another with --out"):
        write_config(str(qwen2), "problems.jsonl", tmp_path / "mine.yaml")


def test_a_name_of_any_kind_and_a_number_of_gpus_that_is_one(qwen2, tmp_path):
    write_config(str(qwen2), "gsm8k", tmp_path / "my: run.yaml", 8)
    assert load_config(tmp_path / "my: run.yaml", []).run.dir == "runs/my: run"
    with pytest.raises(UserError, match="--gpus -2: expected 0 or more"):
        write_config(str(qwen2), "gsm8k", tmp_path / "mine.yaml", -2)


SOLUTION = "We count on from one, and get three, so \\boxed{3}."


@pytest.mark.parametrize(
    "row",
    [
        {"problem": "1+2=", "solution": SOLUTION},
        {"question": "1+2=", "answer": SOLUTION},
        {"messages": [{"role": "user", "content": "1+2="}, {"role": "assistant", "content": SOLUTION}]},
    ],
    ids=["solution", "answer", "messages"],
)
def test_worked_solutions_are_refused_with_a_command_whose_output_is_accepted(row, qwen2, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "my math.jsonl").write_text(json.dumps(row) + "\n")
    with pytest.raises(UserError, match="holds worked solutions, .* `megarl prepare-data") as refused:
        write_config(str(qwen2), "my math.jsonl", tmp_path / "mine.yaml", job="train")
    main(shlex.split(str(refused.value).split("`")[1])[1:])
    write_config(str(qwen2), "prepared.jsonl", tmp_path / "mine.yaml")
    (problem,) = load_problems(load_config("mine.yaml", []).data, "train")
    assert problem.answer == "3" and "boxed{3}" not in str(problem)


def test_a_column_that_nobody_would_guess_is_asked_for_and_nothing_written(qwen2, tmp_path):
    (tmp_path / "odd.jsonl").write_text('{"q": "1+2=", "a": "3"}\n')
    with pytest.raises(UserError, match=r"which column is the problem\? It has q, a; name one question"):
        write_config(str(qwen2), str(tmp_path / "odd.jsonl"), tmp_path / "mine.yaml")
    assert not (tmp_path / "mine.yaml").exists()


@pytest.mark.parametrize(
    ("row", "asked"),
    [
        ({"question": "Which is even?", "options": ["3", "4"]}, "Which is even?\n\nA. 3\nB. 4\n"),
        ({"instruction": "Add.", "input": "2 and 2"}, "Add.\n2 and 2"),
        ({"question": "How many?", "context": "Four cats.", "choices": "3 or 4"}, "Four cats.\nHow many?\n3 or 4"),
    ],
)
def test_no_part_of_a_problem_is_left_out(qwen2, tmp_path, row, asked):
    (tmp_path / "parts.jsonl").write_text(json.dumps(row | {"answer": "4"}) + "\n")
    write_config(str(qwen2), str(tmp_path / "parts.jsonl"), tmp_path / "mine.yaml")
    data = load_config(tmp_path / "mine.yaml", []).data
    (problem,) = load_problems(data, "train")
    prompt = fill(data, problem.text, problem.fields)
    assert prompt == asked + " Think step by step and put the answer in \\boxed{}."


@pytest.mark.parametrize(
    ("prompt", "notice"),
    [
        ([{"role": "user", "content": 'What is 1 + 2? Answer after "####".'}], "The prompts ask for ####, but"),
        ("What is 1 + 2? Answer after ####.", "The prompts ask for ####, but"),
        ([{"role": "user", "content": "What is 1 + 2?"}], "The prompts don't ask for a box, but"),
        ([{"role": "user", "content": "What is 1 + 2? Use \\boxed{}."}], ""),
    ],
)
def test_prompts_with_their_own_instruction_get_no_second_one(qwen2, tmp_path, prompt, notice):
    (tmp_path / "rows.jsonl").write_text(json.dumps({"prompt": prompt, "reward_model": {"ground_truth": "3"}}) + "\n")
    said = write_config(str(qwen2), str(tmp_path / "rows.jsonl"), tmp_path / "mine.yaml")
    assert load_config(tmp_path / "mine.yaml", []).data.prompt_template == "{problem}"
    assert said.partition("\n")[2].partition(" the math reward reads")[0] == notice


def test_the_columns_are_found_in_an_object_that_holds_the_rows(qwen2, tmp_path):
    (data := tmp_path / "rows.json").write_text(json.dumps({"version": 2, "data": [{"problem": "1+1", "answer": "2"}]}))
    write_config(str(qwen2), str(data), tmp_path / "c.yaml", gpus=0)
    assert [problem.text for problem in load_problems(load_config(tmp_path / "c.yaml").data, "train")] == ["1+1"]


def test_a_known_set_is_not_looked_into(qwen2, tmp_path):
    assert "its columns are known" in write_config(str(qwen2), "gsm8k", tmp_path / "mine.yaml")
    assert load_config(tmp_path / "mine.yaml", []).data.train == "gsm8k"


def test_settings_that_need_a_correction_or_a_measurement_are_only_comments(tiny_model, tmp_path):
    model = shutil.copytree(tiny_model("qwen3"), tmp_path / "model")
    (model / "config.json").write_text(json.dumps(MODELS["qwen3_4b"][1]))
    write_config(str(model), "gsm8k", file := tmp_path / "mine.yaml", 1)
    config, lines = load_config(file), re.findall(r"^#   (\S+=.*)", file.read_text(), re.MULTILINE)
    assert config.rollout.gpu_memory_utilization is None and not config.rollout.speculative_tokens
    assert not (config.rollout.fp8_setting or config.schedule.max_staleness or config.recipe.corrects_mismatch)
    assert lines and all(load_config(file, line.split()).rollout.fp8_setting for line in lines)


def test_a_config_for_gpus_has_the_planners_layout(qwen2, tmp_path):
    write_config(str(qwen2), "gsm8k", tmp_path / "mine.yaml", 8)
    config = load_config(tmp_path / "mine.yaml", [])
    assert config.learner.world_size == config.rollout.engines * config.rollout.tensor_parallel_size == 8


@pytest.mark.parametrize(("column", "key"), [("image", None), ("figure", "figure")])
def test_images_are_found_behind_rows_of_text(vision_model, tmp_path, column, key):
    rows = [{"question": "1+2=", "answer": "3", column: file} for file in (None, "a.png")]
    (tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    said = write_config(str(vision_model("idefics3")), str(tmp_path / "rows.jsonl"), tmp_path / "mine.yaml")
    data = load_config(tmp_path / "mine.yaml").data
    assert data.images and data.image_key == key and "frozen" in said
