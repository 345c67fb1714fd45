"""The examples' generated problems are right and held out, and their reports and stored results are what they say."""

import importlib.util
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from transformers import AutoTokenizer

from megarl.config import load_config
from megarl.run.fingerprints import inputs
from megarl.study.config import load_study
from megarl.study.records import is_stored, read_record

ROOT = Path(__file__).resolve().parents[2]
ASIDE = re.compile(r"\w+ (is \d+ years old|lives in house number \d+|has \d+ cousins)\. ")  # of a story


def script(name):
    spec = importlib.util.spec_from_file_location(Path(name).stem, ROOT / "examples" / name)
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    return module


def test_a_chains_answer_has_every_running_value_and_splits_share_no_question():
    task, seen = script("chains/task.py"), set()
    tokenizer = AutoTokenizer.from_pretrained(ROOT / "examples/chains/base_model")
    for split in task.SIZES:
        for question, answer in task.problems(split, 200):
            value, values = int(question[0]), ""
            for factor, summand in re.findall(r";x(\d)\+(\d)", question):
                value = (value * int(factor) + int(summand)) % 10
                values += str(value)
            assert answer == values and answer[0] != "0" and question not in seen
            assert len(ids := tokenizer(question).input_ids) == 12 and tokenizer.decode(ids) == question
            seen.add(question)
    assert {task.split_of(question) for question, _ in task.problems("train", 200, slips=True)} == {"train"}


def test_the_confirmation_trains_as_the_study_did_with_new_seeds_and_problems(monkeypatch, tmp_path):
    monkeypatch.chdir(ROOT)
    task, folder = script("chains/task.py"), [f"study.dir={tmp_path}"]
    old, new = (load_study(f"examples/chains/{name}.yaml", overrides=folder).rows for name in ("study", "confirmation"))
    assert len(new) == 32 and not {row.seed for row in old} & {row.seed for row in new}
    for row in new:
        stored = json.loads(Path(f"examples/chains/runs/{row.recipe}/seed_0.json").read_text())["config"]
        earlier = next(one.config for one in old if one.recipe == row.recipe)
        assert row.config.optim.lr == stored["optim"]["lr"] and not row.config.run.track_kl
        assert all(getattr(row.config, name) == getattr(earlier, name) for name in ("recipe", "schedule", "rollout"))
    assert not set(task.problems("test", 1024)) & set(task.problems("confirmation", 4096))


def test_the_stored_runs_of_the_study_are_of_its_config_and_model(monkeypatch, tmp_path):
    monkeypatch.chdir(ROOT)
    study = load_study("examples/chains/study.yaml", overrides=[f"study.dir={tmp_path}"])  # refuses another config
    stored = list(filter(is_stored, study.all_rows))
    assert len(stored) == len(list(ROOT.glob("examples/chains/runs/*/*.json"))) > 0
    config = stored[0].config
    of_model = {name: now for name, now in inputs(config, Path(config.model.path), {}).items() if "model" in name}
    assert of_model and all(of_model.items() <= read_record(row).inputs.items() for row in stored)


@pytest.fixture
def stories(monkeypatch):
    monkeypatch.setitem(sys.modules, "problems", script("stories/problems.py"))
    return script("stories/run.py")


def test_held_out_stories_differ_from_training_in_more_than_names(stories, tmp_path):
    module = sys.modules["problems"]
    words = re.compile(rf"\b({'|'.join(module.NAMES + module.THINGS)})\b")
    stories.write_problems(tmp_path)
    cores = {}
    for split, count in module.SIZES.items():
        rows = [json.loads(line) for line in (tmp_path / f"{split}.jsonl").read_text().splitlines()]
        cores[split] = {words.sub("X", ASIDE.sub("", row["question"])) for row in rows}
        assert [row["operation"] for row in rows] == [*"+-*"] * (count // 3)
        assert 0.3 < sum(bool(ASIDE.match(row["question"])) for row in rows) / count < 0.6
        assert len(rows) == count and (split == "train" or len(cores[split]) == count)
    assert len(set().union(*cores.values())) == sum(map(len, cores.values()))
    assert load_config(ROOT / stories.CONFIG).eval.temperature == 0


def test_the_page_of_the_stories_has_the_tables_of_the_stored_responses(stories):
    stored = json.loads((ROOT / "docs/results/stories.json").read_text())
    assert [*stored[stories.TRAINED]] == ["0", "1", "2"]
    for split in stories.HELD_OUT:
        assert stories.table(stored, split) in (ROOT / "docs/results/learning.md").read_text()


def test_a_model_that_always_adds_gains_nothing_over_the_best_fixed_rule(stories):
    adding = {"test": [f" = {sum(row['numbers'])}" for row in stories.problems("test", stories.SIZES["test"])]}
    silent = {"test": [None] * stories.SIZES["test"]}
    results = {stories.BEFORE: silent, stories.PROMPTED: silent, stories.TRAINED: {"0": adding, "1": adding}}
    rows = [re.sub(r" \[.*?]", "", row) for row in stories.table(results, "test").splitlines()]
    assert rows[2].endswith("| 0.000 | 0.00 | 0.00 | 0.00 | +0.333 |") and rows[4].endswith("| +0.000 |")
    assert rows[5] == "| after training | 0.333 | 1.00 | 0.00 | 0.00 |  |"


def test_the_page_has_the_stored_results_of_rescuing_all_wrong_prompts():
    example = script("chains/rescue.py")
    assert example.table(json.loads(example.RESULTS.read_text())) in (ROOT / "docs/results/learning.md").read_text()


def test_the_tool_examples_sums_are_held_out_and_its_page_has_the_stored_results():
    example = script("tool_use/run.py")
    data = example.rows()
    questions = [row["question"] for row in data["train"] + data["test"]]
    questions += [row["messages"][0]["content"] for row in data["demonstrations"]]
    assert len({frozenset(question.split("+")) for question in questions}) == sum(example.SIZES.values())
    assert all(sum(map(int, row["question"].split("+"))) == int(row["answer"]) for row in data["test"])
    stored = json.loads((ROOT / "docs/results/tool_use.json").read_text())
    assert stored["baselines"] == example.baselines(data)
    assert stored["steps"] == load_config(ROOT / example.HERE / "rl.yaml").run.steps
    assert example.table(stored) in (ROOT / "docs/results/tool_use.md").read_text()


@pytest.mark.full
@pytest.mark.processes
def test_the_tool_example_continues_after_a_kill_and_only_one_arm_has_the_tool(tmp_path, monkeypatch):
    copy = shutil.copytree(ROOT / "examples/tool_use", tmp_path / "examples/tool_use")
    for name, steps in {"sft.yaml": 60, "rl.yaml": 2}.items():
        (copy / name).write_text(re.sub(r" steps: \d+", f" steps: {steps}", (copy / name).read_text()))
    example = script(copy / "run.py")
    example.SIZES.update(test=64, train=64, demonstrations=1024)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["run.py", "--seeds", "0"])
    monkeypatch.setenv("MEGARL_FAILPOINT", "rank 0 rollout 2")
    with pytest.raises(SystemExit):
        example.main()
    assert (example.FOLDER / "tool_0/metrics.jsonl").exists()
    monkeypatch.delenv("MEGARL_FAILPOINT")
    example.main()
    models = json.loads((example.FOLDER / "results.json").read_text())["models"]
    assert models["SFT + RL, tool"][0]["calls"] > 0 == models["SFT + RL, no tool"][0]["calls"]


def test_the_counting_examples_pictures_are_held_out_and_its_page_has_the_stored_results(monkeypatch, tmp_path):
    monkeypatch.setitem(sys.modules, "pictures", script("counting/pictures.py"))
    (example := script("counting/run.py")).write_data(tmp_path)
    pictures = {file.read_bytes() for file in (tmp_path / "pictures").iterdir()}
    test, shuffled = (example.rows_of(tmp_path / f"{name}.jsonl") for name in ("test", "shuffled"))
    assert len(pictures) == sum(example.SIZES.values())
    assert test != shuffled and sorted(row["image"] for row in test) == sorted(row["image"] for row in shuffled)
    stored = json.loads((ROOT / "docs/results/counting.json").read_text())
    assert stored["answers"] == [int(row["answer"]) for row in test]
    assert example.table(stored) in (ROOT / "docs/results/counting.md").read_text()


def test_the_page_of_the_corrections_study_has_the_stored_results():
    stored = json.loads((ROOT / "docs/results/corrections.json").read_text())
    assert script("corrections/run.py").table(stored) in (ROOT / "docs/results/corrections.md").read_text()


@pytest.mark.full
@pytest.mark.processes
def test_the_corrections_study_samples_from_rounded_weights_and_evaluates_the_policy(tmp_path):
    source = (ROOT / "examples/corrections/run.py").read_text()
    (tmp_path / "run.py").write_text(source.replace("(1, 2, 3), 80,", "(1, 2, 3), 1,"))
    subprocess.run([sys.executable, "run.py", "--train", "both", "1"], cwd=tmp_path, check=True, timeout=600)
    _, step = map(json.loads, (tmp_path / "runs/corrections/both_1/metrics.jsonl").read_text().splitlines())
    assert step["mismatch/mean"] > 0.03 and step["eval/mismatch/mean"] < 1e-4
