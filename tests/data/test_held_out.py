"""Copies of evaluation problems leave training, and nothing else does."""

import json
from pathlib import Path

import pytest
from pictures import png

from megarl.config import dump_config, load_config
from megarl.data.generators import arithmetic
from megarl.data.tasks import load_tasks, overlap_metrics, trained_counts
from megarl.loop.preflight import check_data, check_run
from megarl.monitoring.logger import summary
from megarl.run.trained_problems import trained_problems
from megarl.runtime.messages.console import PlainConsole

STORY = (
    "A farmer sells 12 baskets of ripe apples at the market every morning, and each basket holds 7 apples. After the "
    "market closes she gives what is left to her neighbours. How many apples does she sell in the morning?"
)

SMALL = ["schedule.prompts_per_step=1", "data.max_prompt_tokens=16", "rollout.max_response_tokens=8"]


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
        (STORY.replace("does she sell", "does she pick"), STORY, False),
        (r"Is $x \leq 2 \times 42$?", "Is x ≤ 2 · 42?", True),
        (STORY.replace("12", "21").replace("7", "4"), STORY, False),
        ("Ann has 12 bags of 7 pens. How many pens?", "Bob has 12 bags of 7 pens. How many pens?", False),
        ("12*7=", "7*12=", False),
        ("Add 1 23", "Add 12 3", False),
        ("(2+3)*4", "2+3*4", False),
        ("Walk the maze ..#.", "Walk the maze .#..", False),
    ],
)
def test_a_copy_has_the_same_text_however_it_is_set(trained, evaluated, is_copy):
    assert copied_rows([{"question": trained}], [{"question": evaluated}]) == [0] * is_copy


@pytest.mark.parametrize("count", [5, 80])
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


@pytest.mark.parametrize("reward", ["math", "own:reward"])
@pytest.mark.parametrize(
    ("answer", "spelled"),
    [
        (r"\frac{1}{2}", "0.5"),
        ("1000", "1,000"),
        (r"90^\circ", "90"),
        ("3", "x=3"),
        (r"\sqrt{8}", r"2\sqrt2"),
        (7, "07.0"),
    ],
)
def test_a_copy_may_spell_its_answer_and_its_latex_differently(reward, answer, spelled):
    train = [{"question": text, "answer": spelled} for text in (r"Find $\frac{a}{2}$.", r"find \(\dfrac{a}{2}\)")]
    assert copied_rows(train, [{"question": train[0]["question"], "answer": answer}], f"reward.name={reward}") == [0, 1]


def test_answers_tell_apart_the_problems_that_differ_only_in_case_or_spacing():
    train = [{"question": f"Reverse {word}", "answer": word[::-1]} for word in ("aB", "Ab")]
    assert copied_rows(train, train[1:]) == [1]


def test_another_question_about_the_same_document_is_no_copy():
    questions = ["Do you think that the flat is furnished?", "Is the rent of the flat reasonable?", "Are pets welcome?"]
    rows = [
        [
            {"question": f"Flat {flat} costs {flat + 700} pounds. {STORY} {asked}", "answer": "yes"}
            for asked in questions
        ]
        for flat in range(30)
    ]
    train = [row for flat, of_flat in enumerate(rows) for place, row in enumerate(of_flat) if place != flat % 3]
    assert copied_rows(train, [of_flat[flat % 3] for flat, of_flat in enumerate(rows)]) == []


GAME = "async def play(episode): return episode.row['id']\ndef peek(guess: str): return current_episode().row['seed']"


@pytest.mark.parametrize(
    ("hidden", "overrides"),
    [
        (lambda n: {"seed": n, "id": n // 7}, ["data.answer_key=null", "reward.name=own:reward"]),
        (lambda n: {"answer": "abcdefghij"[n] * 5}, ["reward.name=own:reward"]),
        (lambda n: {"answer": n}, []),
        (lambda n: {"game_id": n}, ["environment.name=own:play"]),
        (lambda n: {"extra_info": {"index": 99 - n, "seed": n}}, ["environment.name=own:play"]),
        (lambda n: {"id": n}, ["environment.name=game:play"]),
        (lambda n: {"seed": n}, ["environment.tools=[game:peek]"]),
    ],
)
def test_a_row_that_shares_its_prompt_is_a_copy_only_if_it_is_the_same_episode(hidden, overrides):
    Path("game.py").write_text(GAME)
    rows = [{"question": "Guess the hidden word.", **hidden(n)} for n in range(10)]
    assert copied_rows(rows[:6], rows[5:], *overrides) == [5]


def test_options_in_another_order_are_the_same_problem():
    def row(question, *choices):
        return {"question": question, "choices": choices, "answer": "ABC"[choices.index("otter")]}

    train = [row("Which swims?", "otter", "finch", "lark"), row("Which swims?", "otter", "hare", "lark")]
    assert copied_rows(train, [row("Which swims?", "lark", "finch", "otter")]) == [0]


def test_repeated_problems_give_a_list_that_grows_with_their_sum():
    rows = [{"question": "What is 42+42?"}]
    config = config_of(rows * 300, rows * 200, "data.decontaminate=false")
    problems = load_tasks(config, "train")
    assert len(problems.copies) < 500 and len({copy.row for copy in problems.copies}) == 300
    assert trained_counts(config, problems) == {"test": 200}


@pytest.mark.parametrize("key", ["eval", "validation"])
def test_sft_leaves_out_the_copies_of_held_out_problems_whatever_their_responses(key):
    def chat(number):
        return {"messages": [{"role": "user", "content": f"{number}+1="}, {"role": "assistant", "content": "12"}]}

    config_of([], [{"problem": "7 + 1 =", "answer": "8"}] if key == "eval" else [{"question": "7+1=", "answer": "8"}])
    Path("train.jsonl").write_text("".join(json.dumps(chat(number)) + "\n" for number in range(30)))
    checked = check_run(load_config("run.yaml", ["data.eval=null", f"data.{key}=test.jsonl", *SMALL]), "sft", False)
    assert [row.row for row in checked.data.unusable(checked.config, "train")] == ["train.jsonl:8"]
    assert checked.data.selections["train"].kept.total() == 29


def test_sft_keeps_its_rows_if_data_validation_names_the_same_ones():
    config_of([{"question": f"{n}+1=", "answer": n + 1} for n in range(30)], [{"question": "1+2=", "answer": "3"}])
    checked = check_run(
        load_config("run.yaml", ["data.eval=null", "data.validation=train.jsonl", *SMALL]), "sft", False
    )
    assert checked.data.selections["train"].kept.total() == checked.data.selections["eval"].kept.total() == 30


@pytest.mark.parametrize("command", ["train", "sft"])
def test_an_evaluation_counts_the_problems_that_the_runs_behind_its_model_have_trained_on(command):
    rows = [{"question": f"{n}+1=", "answer": n + 1} for n in range(60)]
    checked = check_run(config_of(rows[:40], rows[39:], "run.dir=first", *SMALL), command, False)
    with checked.holding_folder(command, False):
        Path("first/config.yaml").write_text(dump_config(checked.config))
        Path("first/hf").mkdir()
    later = checked.config.with_settings(
        run={"dir": "second"}, model={"path": "first/hf"}, data={"train": "arithmetic"}
    )
    Path("second/hf").mkdir(parents=True)
    Path("second/config.yaml").write_text(dump_config(later.with_settings(data={"train_limit": 1})))
    Path("other.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows[36:]))
    for sets, counts in (("test.jsonl", {}), ("other.jsonl", {"other": 3})):
        config = load_config("run.yaml", [f"data.eval={sets}"])
        for model in ("first/hf", "second/hf"):
            assert trained_problems(config, Path(model), load_tasks(config, "eval")["eval"]) == counts


def test_a_copy_has_the_same_context_and_images():
    row = {"question": "How many?", "level": 1, "id": 0}
    train = [row, row | {"answer": "084.0"}, row | {"answer": "85"}, row | {"level": 2}, row | {"id": 1}]
    assert copied_rows(train, [row]) == [0, 1, 2, 3, 4]  # one of the answers is wrong
    assert copied_rows(train, [row], "data.prompt_template={row.level} {problem}") == [0, 1, 2, 4]
    listed = "data.columns=[level]", "reward.name=own:reward"
    assert copied_rows(train, [row], *listed) == [0, 1, 4]
    assert copied_rows(train, [{"question": "How many?"}], *listed) == [0, 1, 3, 4]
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
