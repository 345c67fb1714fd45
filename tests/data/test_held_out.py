"""Copies of evaluation problems leave training, and nothing else does."""

import json
from pathlib import Path

import pytest
from pictures import png

from megarl.config import load_config
from megarl.data.generators import arithmetic
from megarl.data.tasks import load_tasks, overlap_metrics, trained_counts
from megarl.loop.preflight import check_data, check_run
from megarl.monitoring.logger import summary
from megarl.runtime.messages.console import PlainConsole

STORY = (
    "A farmer sells 12 baskets of ripe apples at the market every morning, and each basket holds 7 apples. After the "
    "market closes she gives what is left to her neighbours. How many apples does she sell in the morning?"
)


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def config_of(train, held_out, *overrides):
    for name, rows in {"train": train, "test": held_out}.items():
        Path(f"{name}.jsonl").write_text("".join(json.dumps({"answer": "84"} | row) + "\n" for row in rows))
    Path("run.yaml").write_text("model: {path: built-in}\ndata: {train: train.jsonl, eval: test.jsonl}")
    return load_config("run.yaml", ["schedule.prompts_per_step=1", *overrides])


def copied_rows(train, held_out, *overrides):
    return [copy.row for copy in load_tasks(config_of(train, held_out, *overrides), "train").copies]


@pytest.mark.parametrize(
    ("trained", "evaluated", "is_copy"),
    [
        ("What is twice $42$?", "what is  twice 42", True),
        (r"Find \(\dfrac{168}{2}\).", r"Find $\frac{168}2$", True),
        (r"Solve $\left(x^{2}\right) = 7056$.", "Solve (x²) = 7056.", True),
        (r"Find \[\sin 4^\circ + \dots + x.\]", r"Find $\sin 4^{\circ}+\cdots+x$.", True),
        ("What is $|m - n|$?", r"What is $\left| m - n \right|$ ?", True),
        (STORY.replace("farmer", "grocer"), STORY, True),
        (STORY.replace("12", "21").replace("7", "4"), STORY, False),
        ("Ann has 12 bags of 7 pens. How many pens?", "Bob has 12 bags of 7 pens. How many pens?", False),
        ("12*7=", "7*12=", False),
        ("Add 1 23", "Add 12 3", False),
        ("(2+3)*4", "2+3*4", False),
        ("Walk the maze ..#.", "Walk the maze .#..", False),
    ],
)
def test_a_copy_has_the_same_or_nearly_the_same_text(trained, evaluated, is_copy):
    assert copied_rows([{"question": trained}], [{"question": evaluated}]) == [0] * is_copy


@pytest.mark.parametrize("count", [5, 80])  # with one answer, which are compared by their clues or by their texts
@pytest.mark.parametrize("held_out", ["{}", "{} Put your final answer in a box.", "You are a teacher in a school. {}"])
def test_instructions_hide_no_copy(held_out, count):
    train = [{"question": f"Solve this problem step by step.\n\nWhat is {n}+{84 - n}?"} for n in range(-5, 3)]
    if held_out.startswith("You"):
        train = [{"question": row["question"].partition("\n\n")[2]} for row in train]
    evaluated = [{"question": held_out.format(f"What is {n}+{84 - n}?")} for n in range(count)]
    assert copied_rows(train, evaluated) == [5, 6, 7]


def test_common_sentences_of_templated_problems_still_tell_them_apart():
    train, held_out = (
        [{"question": f"There are {boxes} boxes with {pens} pens each. Add {n}.", "answer": 12 + n} for n in range(8)]
        for boxes, pens in ((2, 6), (3, 4))
    )
    assert copied_rows(train, held_out) == []


def test_a_copy_has_the_same_answer_columns_and_images():
    row = {"question": "How many?", "level": 1, "id": 0}
    train = [row, row | {"answer": "084.0"}, row | {"answer": "85"}, row | {"level": 2}, row | {"id": 1}]
    assert copied_rows(train, [row]) == [0, 1, 3, 4]
    assert copied_rows(train, [row], "data.prompt_template={row.level} {problem}") == [0, 1, 4]
    assert copied_rows(train, [row], "data.columns=[level]") == [0, 1, 4]
    assert copied_rows(train, [{"question": "How many?"}], "data.columns=[level]") == [0, 1, 3, 4]
    assert copied_rows(train, [row], "data.answer_key=null", "reward.name=own:reward") == [0, 4]
    for name, seed in {"a": 0, "same": 0, "b": 1}.items():
        Path(f"{name}.png").write_bytes(png(seed))
    pictures = [row | {"image": f"{name}.png"} for name in ("b", "same", "a")]
    assert copied_rows(pictures[:2], pictures[2:], "data.images=true") == [1]


def test_copies_are_left_out_and_counted_or_kept_and_reported_beside_the_score():
    rows = [{"question": f"{n}+1=", "answer": n + 1} for n in range(110)]
    settings = ["run.epochs=1", "data.max_prompt_tokens=16", "rollout.max_response_tokens=8"]
    checked = check_run(config := config_of(rows[:100], rows[97:], *settings), "train", False)
    (finding,) = checked.findings
    assert finding.severity == "corrected" and "left 3 of 100 problems out of training" in finding.message
    assert [row.row for row in checked.data.unusable(config, "train")] == [f"train.jsonl:{n}" for n in (98, 99, 100)]
    prompts = checked.data.prompts(checked.config, "train", arithmetic.tokenizer())
    assert [prompt.text for prompt in prompts.prompts] == [row["question"] for row in rows[:97]]
    assert (prompts.dropped, trained_counts(config, checked.problems), checked.config.run.steps) == (0, {}, 97)

    checked = check_run(config_of(rows[:100], rows[97:], "data.decontaminate=false", *settings), "train", False)
    kept = checked.config
    assert len(checked.data.prompts(kept, "train", arithmetic.tokenizer()).prompts) == kept.run.steps == 100
    metrics = {"eval/avg@8": 0.5, "eval/prompts": 13, "eval/response_length": 1}
    metrics |= overlap_metrics(kept, trained_counts(kept, checked.problems))
    with (console := PlainConsole(width=200)).capture() as printed:
        console.print(summary(kept, metrics, metrics, 0, 0))
    assert "avg@8 on 13 prompts, 3 of them trained on" in printed.get() and "held-out" not in printed.get()


def test_an_evaluation_may_be_of_the_training_problems():
    rows = [{"question": f"{n}+1="} for n in range(8)]
    assert len(check_data(config_of(rows, rows), "eval")["eval"]) == 8
