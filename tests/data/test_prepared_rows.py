"""Under the command that `megarl prepare-data` prints, each kept row is the problem that the source has."""

import csv
import datetime
import json
import random
from decimal import Decimal

import pyarrow
import pyarrow.parquet
import pytest
from pictures import png, with_patches
from stored_evaluations import evaluated

from megarl.commands.prepare_data import command as prepare_data
from megarl.config import load_config
from megarl.data.chat.templates import chat_of
from megarl.data.tasks import load_tasks
from megarl.rewards.code.cases import tests_of as read_tests
from megarl.rewards.code.rows import solutions_of
from megarl.runtime.messages.terminal import findings_of
from megarl.types import data_url

WORDS = ["heron", "finch", "otter", "crane"]
CODE = {"data": {"answer_key": None}, "reward": {"name": "code"}}
IMAGES = {"data": {"images": True}}
TOOLS = [{"type": "function", "function": {"name": name}} for name in WORDS]
ROWS = 12


def user(content):
    return {"role": "user", "content": content}


def choices(number):
    return [f"{word} {number}" for word in WORDS]


def call(number):
    calls = [{"type": "function", "function": {"name": "add", "arguments": f'{{"a": {number}}}'}}]
    return [user("Add."), {"role": "assistant", "content": "", "tool_calls": calls}, {"role": "tool", "content": "ok"}]


def parts(image):
    return [user([{"type": "text", "text": "How many?"}, image])]


def data(**settings):
    return {"data": settings}


# Name -> row of a number, and the config's sections. Where it can, only what the layout adds tells two rows apart.
LAYOUTS = {
    "numbers": (lambda n: {"question": f"Case {n}?", "answer": n + 0.5}, {}),
    "other case": (lambda n: {"Question": f"Case {n}?", "Answer": f"sum #### {n}"}, data(answer_pattern="#### (.*)")),
    "pattern": (lambda n: {"question": f"Case {n}?", "answer": f"<{n}> of 99"}, data(answer_pattern="<(.*)>")),
    "other answer": (lambda n: {"question": f"Case {n}?", "answer": "Hm.", "final": n}, data(answer_key="final")),
    "other prompt": (
        lambda n: {"id": f"x{n}", "question": f"Title {n % 2}", "text": f"Case {n // 2}?", "answer": n},
        data(prompt_key="text", prompt_template="{row.id} {row.question} {problem}"),
    ),
    "no answer": (
        lambda n: {"question": f"Case {n}?", "answer": n},
        data(answer_key=None) | {"reward": {"name": "format"}},
    ),
    "passage": (
        lambda n: {"Body": f"A tank holds {n}.", "question": "How much?", "answer": 1},
        data(prompt_template="{row.Body} {problem}"),
    ),
    "system column": (
        lambda n: {"level": n, "question": "How much?", "answer": 1},
        data(system_prompt="Level {row.level}.", columns=["level"]),
    ),
    "verl": (
        lambda n: {"prompt": [user(f"Case {n}?")], "reward_model": {"ground_truth": n}, "data_source": "sums"},
        data(prompt_key="prompt", answer_key="reward_model.ground_truth"),
    ),
    "one conversation": (
        lambda n: {"messages": [user(f"Case {n}?"), {"role": "assistant", "content": f"#### {n}"}]},
        data(prompt_key="messages", answer_key="messages", answer_pattern="#### (.*)"),
    ),
    "system message": (
        lambda n: {"question": [{"role": "system", "content": f"It holds {n}."}, user("How much?")], "answer": 1},
        {},
    ),
    "tool calls": (lambda n: {"question": call(n), "answer": 1}, {}),
    "tools": (lambda n: {"question": f"Case {n // 4}?", "tools": [TOOLS[n % 4]], "answer": 1}, {}),
    "alternatives": (lambda n: {"question": f"Case {n}?", "answer": choices(n)}, data(list_answer="any")),
    "sequence": (lambda n: {"question": f"Case {n}?", "answer": [n + 0.5, 2.0]}, data(list_answer="sequence")),
    "indices": (lambda n: {"question": "Which?", "choices": choices(n), "answer": n % 4}, {}),
    "indices from 1": (lambda n: {"question": "Which?", "choices": choices(n), "answer": n % 4 + 1}, {}),
    "numbers as texts": (
        lambda n: {"question": f"Case {n}?", "choices": ["3", "2", "0", "9"], "answer": [0, 2, 3, 9][n % 4]},
        {},
    ),
    "letters as texts": (
        lambda n: {"question": f"Case {n}?", "choices": ["B", "C", "A", "O"], "answer": "ABCO"[n % 4]},
        {},
    ),
    "several right": (lambda n: {"question": "Which?", "options": choices(n), "answer": "A" if n else "A, C"}, {}),
    "labels": (
        lambda n: {"question": "Which?", "choices": {"text": choices(n), "label": [*"1234"]}, "answer": n % 4 + 1},
        {},
    ),
    "a column each": (
        lambda n: {"question": "Which?", **dict(zip("ABCD", choices(n), strict=True)), "answer": n % 4},
        {},
    ),
    "operands": (lambda n: {"question": f"Sum {n}?", "A": n, "B": 1, "C": 0, "answer": n * n + 1}, {}),
    "listed": (lambda n: {"question": f"Case {n}? 1) up 2) in", "options": ["up", "in"], "answer": n % 2 + 1}, {}),
    "distractors": (lambda n: {"question": f"Case {n}?", "distractor1": "7", "distractor2": "8", "answer": n % 3}, {}),
    "lettered": (
        lambda n: {"question": "Which?", "menu": choices(n), "answer": n % 4},
        data(options_key="menu", choice_answer="index0", prompt_template="{problem}\n{row.menu:lettered}"),
    ),
    "not completed": (
        lambda n: {"question": "Which?", "choices": choices(n), "answer": n % 4},
        data(auto_format=False, prompt_template="{problem} {row.choices}"),
    ),
    "signature": (
        lambda n: {"question": "Write it.", "test_list": [f"assert f{n}(1)"], "code": f"def f{n}(x): 1"},
        CODE,
    ),
    "starter": (
        lambda n: {"question": "Write it.", "starter_code": f"def f{n}(): ...", "tests": f"assert f{n}()"},
        CODE,
    ),
    "image files": (lambda n: {"question": "How many?", "image": f"{n}.png", "answer": 1}, IMAGES),
    "image bytes": (
        lambda n: {"question": "<image>, <image>?", "images": [data_url(png(n)), "0.png"], "answer": 1},
        IMAGES,
    ),
    "image parts": (lambda n: {"question": parts({"type": "image", "image": f"{n}.png"}), "answer": 1}, IMAGES),
    "environment": (
        lambda n: {"question": "Play.", "board": n, "choices": WORDS, "answer": {"goal": 1}},
        {"environment": {"name": "games:board"}},
    ),
}
# Each may be added to a layout.
VARIATIONS = [{}, {"reward": {"name": "math + mine:reward"}}, {"reward": {"lenient": True}}]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return str(with_patches(tmp_path_factory.mktemp("model")))


def write(path, rows):
    if path.suffix == ".parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path)
    elif path.suffix == ".csv":
        with path.open("w", newline="") as file:
            writer = csv.DictWriter(file, list(rows[0]))
            writer.writeheader()
            for row in rows:
                writer.writerow({key: cell if isinstance(cell, str) else json.dumps(cell) for key, cell in row.items()})
    else:
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def rows_in(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def problems_of(config_file, overrides=()):
    """Return for each problem all that decides its prompt and its verdicts."""
    config, splits, views = load_config(config_file, [*overrides]), {}, []
    findings_of(lambda: splits.update(load_tasks(config, "train")))
    for problem in splits["train"]:
        task = config.of_tasks[problem.task]
        chat = chat_of(task.data, problem.text, problem.turns, problem.fields)
        view = [chat, problem.tools, problem.images, problem.answer, problem.ground_truth, problem.options]
        view += [problem.list_answer, problem.list_items, problem.columns, problem.data_source]
        if task.reward.name == "code":
            view += [read_tests(problem.as_prompt(), None), *solutions_of(problem.row)]
        elif task.reads_rows:
            view += [bool(problem.turns), *map(problem.row.get, ("unused", "board", "final", "image"))]
        views.append(repr(view))
    return views


@pytest.fixture
def prepare(tmp_path, model, capsys):
    """Return a function that writes rows and a config, and returns the config's file and the printed overrides."""

    def prepared(rows, sections, *flags, name="source.jsonl"):
        source = write(tmp_path / name, rows)
        usual = {"train": source, "chat_template": True, "image_cache": str(tmp_path / "cache")}
        config = {"model": {"path": model}, **sections, "data": usual | sections.get("data", {})}
        (file := tmp_path / "config.yaml").write_text(json.dumps(config))
        prepare_data.main([source, "--out", f"{tmp_path}/new/out.jsonl", "--config", str(file), *map(str, flags)])
        return file, capsys.readouterr().out.splitlines()[-1].removeprefix("train with ").split()

    return prepared


@pytest.mark.parametrize("suffix", ["jsonl", "parquet", "csv"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_problem_is_kept_once_and_unchanged_in_any_part_of_the_output(tmp_path, prepare, layout, suffix):
    rng, (row_of, sections) = random.Random(f"{layout} {suffix}"), LAYOUTS[layout]
    if suffix == "csv" and layout == "verl":
        pytest.skip("CSV has no nested columns")
    sections = rng.choice(VARIATIONS) | sections
    for number in range(ROWS if "image" in layout else 0):
        (tmp_path / f"{number}.png").write_bytes(png(number))
    numbers = rng.sample(range(ROWS), ROWS) + rng.choices(range(ROWS), k=3)
    rows = [row_of(number) | {"unused": f"u{number}"} for number in numbers]
    flags = ("--eval-fraction", 0.3, "--seed", rng.randrange(100))
    config, overrides = prepare(rows, sections, *flags, name=f"source.{suffix}")
    expected = problems_of(config)
    assert len(set(expected)) == ROWS
    kept = [row for file in tmp_path.glob("new/out*.jsonl") if "dropped" not in file.name for row in rows_in(file)]
    counts = json.loads((tmp_path / "new/out.manifest.json").read_text())["counts"]
    assert (counts["duplicate"], len(kept)) == (3, ROWS)
    assert set(problems_of(config, overrides)) <= set(expected)
    alone = []
    for row in kept:
        write(tmp_path / "new/out.jsonl", [row])
        alone += problems_of(config, overrides)
    assert len(set(alone)) == len(kept) and set(alone) <= set(expected)


def test_values_that_json_lacks_give_the_same_prompts(prepare):
    rows = [
        {"question": "When?", "day": datetime.date(2020, 1, 2), "price": Decimal("1.50"), "answer": Decimal("2.50")}
    ]
    config, overrides = prepare(rows, data(prompt_template="{row.day} {row.price} {problem}"), name="source.parquet")
    assert [view.replace("Decimal('2.50')", "'2.5'") for view in problems_of(config)] == problems_of(config, overrides)


def test_a_source_is_read_as_its_task_reads_it(tmp_path, prepare):
    tasks = {"sums": data(train=f"{tmp_path}/source.jsonl", answer_pattern="<(.*)>")}
    config, overrides = prepare(
        [{"question": "Why?", "answer": "<1> of 2"}], data(train="arithmetic") | {"tasks": tasks}
    )
    assert overrides == [f"tasks.sums.data.train={tmp_path}/new/out.jsonl"]
    assert problems_of(config, overrides) == problems_of(config)


def test_flags_may_not_replace_a_column_that_the_template_shows(prepare, capsys):
    rows, template = [{"question": "Title", "text": "Why?", "answer": 1}], "{row.question} {problem}"
    with pytest.raises(SystemExit):
        prepare(rows, data(prompt_template=template), "--problem-column", "text")
    assert "name the source's columns in data.prompt_key" in capsys.readouterr().err
    assert "Title Why?" in problems_of(*prepare(rows, data(prompt_template=template, prompt_key="text")))[0]


def test_contamination_needs_the_same_passage_and_options_where_both_rows_have_them(tmp_path, prepare):
    def row(number, passage="A story."):
        return {"passage": passage, "question": "Which must be true?", "choices": choices(number), "answer": "A"}

    bare = {"question": "What is 2+3?", "answer": "5"}
    longer = row(7) | {"question": "Who is first?"}
    held_out = write(tmp_path / "test.jsonl", [row(0) | {"choices": choices(0)[::-1]}, bare, longer])
    rows = [row(0), row(1), row(0, "A tale."), row(2) | {"question": bare["question"]}]
    rows += [longer | {"passage": "", "choices": None, "answer": "Al"}]
    prepare(rows, data(prompt_template="{row.passage} {problem}"), "--decontaminate", held_out)
    assert [row["id"] for row in rows_in(tmp_path / "new/out.jsonl")] == ["source.jsonl:2", "source.jsonl:3"]


def test_a_system_message_of_a_whole_source_hides_no_contamination(tmp_path, prepare):
    def rows(system, numbers):
        turns = [[{"role": "system", "content": system}, user(f"What is {number}+1?")] for number in numbers]
        return [{"question": question, "answer": 1} for question in turns]

    prepare(
        rows("Be brief.", (1, 2, 3)), {}, "--decontaminate", write(tmp_path / "test.jsonl", rows("Think.", (3, 4, 5)))
    )
    assert [row["id"] for row in rows_in(tmp_path / "new/out.jsonl")] == ["source.jsonl:1", "source.jsonl:2"]


def test_without_a_config_passages_tell_rows_apart(tmp_path):
    source = write(tmp_path / "source.jsonl", [LAYOUTS["passage"][0](number) for number in (1, 2, 1)])
    prepare_data.main([source, "--out", f"{tmp_path}/out.jsonl"])
    assert [row["Body"] for row in rows_in(tmp_path / "out.jsonl")] == ["A tank holds 1.", "A tank holds 2."]


@pytest.mark.parametrize("name", ["source.jsonl", "mine"])
def test_rows_that_share_a_question_have_their_own_pass_rates(tmp_path, prepare, name):
    row_of, sections = LAYOUTS["passage"]
    evaluated(tmp_path, [(f"{name}:{n + 1}", "How much?", ["correct"] * n + ["wrong"] * (2 - n)) for n in range(3)])
    prepare([*map(row_of, range(3))], sections, "--evaluation", tmp_path)
    assert [row["id"] for row in rows_in(tmp_path / "new/out.jsonl")] == ["source.jsonl:2"]
