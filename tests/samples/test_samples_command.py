"""megarl samples: the table with its filters, and the best responses as demonstrations."""

import json
import math
import re
import tracemalloc
from pathlib import Path

import pandas as pd
import pyarrow.parquet as pq
import pytest
from small_runs import rows_of
from stored_evaluations import evaluated, stored

from megarl.cli import main
from megarl.config import dump_config, parse_config
from megarl.data.chat.templates import chat_of
from megarl.data.loading import load_splits
from megarl.samples import export
from megarl.samples.reader import run_file
from megarl.samples.table import StoredSample, as_line

ROOT = Path(__file__).parents[2]
TOOLS = [{"type": "function", "function": {"name": "add"}}]


@pytest.fixture(autouse=True)
def elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_run(files, rows=(), **data):
    """A run on rows.jsonl. `files`: (kind, step) -> samples."""
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    Path("run/samples").mkdir(parents=True)
    data = {"train": "rows.jsonl", "eval": "rows.jsonl", "decontaminate": False, "chat_template": False} | data
    config = parse_config({"run": {"dir": "run"}, "model": {"path": "built-in"}, "data": data})
    Path("run/config.yaml").write_text(dump_config(config))
    for (kind, step), samples in files.items():
        run_file(Path("run"), kind, step).path.write_text("".join(map(as_line, samples)))
    return config


def exported(*arguments, folder="run"):
    Path("out.jsonl").unlink(missing_ok=True)
    main(["samples", folder, "--out", "out.jsonl", *arguments])
    return rows_of(Path("out.jsonl"))


def refusal(capsys, *arguments):
    before = sorted(Path().iterdir())
    with pytest.raises(SystemExit) as stopped:
        main(["samples", *arguments])
    assert stopped.value.code == 2 and sorted(Path().iterdir()) == before
    return capsys.readouterr().err


@pytest.fixture
def run():
    statuses = ("correct", "wrong", "error")
    files = {
        (kind, step): [stored("1", "?", i, status, kind=kind, set=name) for i, status in enumerate(statuses)]
        for kind, step, name in (("eval", 0, "test"), ("train", 1, "sums"), ("train", 2, "sums"), ("eval", 2, "test"))
    }
    files["train", 2].append(stored("1", "?", 0, "wrong", kind="greedy", set="sums", parts={"math": 0.0, "a:b": 1.0}))
    write_run(files)


def test_both_formats_have_every_documented_column_and_null_for_what_was_not_measured(run):
    main(["samples", "run", "--out", "out.parquet"])
    lines, table = exported(), pq.read_table("out.parquet")
    documented = (ROOT / "docs/samples.md").read_text().partition("## Columns")[2].partition("\n## ")[0]
    names = [name for line in re.findall(r"^\| (`.*?) \|", documented, re.M) for name in re.findall(r"`(\w+)`", line)]
    assert sorted(names) == sorted(table.column_names) == sorted(lines[0]) == sorted(StoredSample.__struct_fields__)
    assert table.to_pylist(maps_as_pydicts="strict") == lines and [row["step"] for row in lines[::3]] == [0, 1, 2, 2, 2]
    for frame in (pd.read_parquet("out.parquet"), pd.read_json("out.jsonl", lines=True)):
        assert frame[frame.kind == "eval"].reward.mean() == 0.5


def test_steps_kinds_sets_and_verdicts_filter_the_table(run):
    def chosen(*arguments):
        return [(row["step"], row["kind"], row["status"]) for row in exported(*arguments)]

    assert chosen("--step", "1:", "--set", "test", "--status", "wrong") == [(2, "eval", "wrong")]
    assert chosen("--step", "2", "--kind", "greedy") == [(2, "greedy", "wrong")]
    assert chosen("--step", ":1", "--status", "error", "timeout") == [(0, "eval", "error"), (1, "train", "error")]


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("run --out a.csv", "should end in .jsonl or .parquet"),
        ("run --out a.parquet --best 1", "should end in .jsonl"),
        ("run --out rows.jsonl", "rows.jsonl exists"),
        ("run --out a.jsonl --best 0", "expected 1 or more"),
        ("run --out a.parquet --set sum", "no such set; name sums or test"),
        ("run --out a.parquet --step 7", "steps from 0 to 2"),
        ("run --out a.parquet --step 2-3", "expected a step or FIRST:LAST"),
        ("run --out a.parquet --kind added", "use --kind eval"),
        ("run --out new/a.jsonl --status scored", "has no such samples"),
        ("nowhere --out a.jsonl", "holds no samples"),
        ("run --out a.jsonl --best 1", "data.train has no row 1 with the prompt"),
    ],
)
def test_a_mistake_is_named_and_leaves_no_file(run, capsys, arguments, words):
    Path("rows.jsonl").write_text('{"question": "1+1=", "answer": "2"}\n')
    assert words in refusal(capsys, *arguments.split())


@pytest.mark.parametrize("file", ["out.parquet", "out.jsonl"])
def test_the_samples_of_a_private_run_stay_private(run, file):
    Path("run").chmod(0o700)
    main(["samples", "run", "--out", file])
    assert Path(file).stat().st_mode & 0o777 == 0o600


def test_what_only_python_writes_is_read_and_a_torn_line_is_named(capsys):
    odd = stored("1", "?", 0, "wrong", response="a\ud800 é\u2028", extra={"loss": math.nan}, metrics={"n": math.inf})
    write_run({("eval", 0): [odd]})
    with open("run/samples/eval_000000.jsonl", "a") as file:
        file.write('{"set": "te')
    main(["samples", "run", "--out", "out.parquet"])
    (row,) = pq.read_table("out.parquet").to_pylist()
    assert (row["response"], row["extra"], row["metrics"]) == ("a? é\u2028", '{"loss":null}', [("n", None)])
    assert "eval_000000.jsonl:2 can't be read" in capsys.readouterr().err


@pytest.mark.parametrize("suffix", ["parquet", "jsonl"])
def test_ten_times_the_samples_take_no_more_memory(monkeypatch, suffix):
    monkeypatch.setattr(export, "BATCH_ROWS", 50)
    peaks = []
    for problems in (50, 500):
        folder = evaluated(
            Path(str(problems)), [(str(i), "?", ["wrong"] * 2) for i in range(problems)], response="x" * 4000
        )
        tracemalloc.start()
        main(["samples", str(folder), "--out", f"{problems}.{suffix}"])
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[1] < 1.2 * peaks[0]


def read_by_sft(config):
    """Each exported row's messages before its last, as `megarl sft` has them under the run's own config."""
    data = config.data.model_copy(update={"train": "out.jsonl"})
    return [chat_of(data, row.text, row.turns, row.fields) for row in load_splits(data, "sft")["train"]]


def test_the_best_are_distinct_and_finished_and_held_out_ones_come_only_on_request():
    def sample(response, reward, status="correct", kind="train", **columns):
        source = "rows" if kind == "eval" else str(Path("rows.jsonl").absolute())
        columns |= {"kind": kind, "set": source, "row_id": "mine-1", "response": response, "reward": reward}
        return stored("rows.jsonl:1", "1+1=", 0, status, **columns)

    first = [sample("a", 1), sample("b", 3), sample("c", 2), sample("wrong", 9, "wrong")]
    second = [sample("b", 3), sample("cut off", 9, ending="token_limit")]
    files = {("train", 1): first, ("train", 2): second, ("eval", 2): [sample("held out", 9, kind="eval")]}
    files["added", 2] = [sample("hinted", 9, kind="added")]
    rows = [{"id": "new", "question": "2+2=", "answer": "4", "topic": "x"}]  # the file has since been reordered
    rows.append({"id": "mine-1", "question": "1+1=", "answer": "2", "topic": "sums"})
    config = write_run(
        files, rows, prompt_template="On {row.topic}: {problem}", train=str(Path("rows.jsonl").absolute())
    )
    assert [(row["id"], row["completion"]) for row in exported("--best", "2")] == [("mine-1", "b"), ("mine-1", "c")]
    assert read_by_sft(config) == [[{"role": "user", "content": "On sums: 1+1="}]] * 2  # the template is there once
    assert [row["completion"] for row in exported("--best", "2", "--kind", "eval")] == ["held out"]


@pytest.mark.parametrize("folder", ["run/regraded/001", "run/evaluations/step_000002"])
def test_a_runs_held_out_set_is_no_training_data_by_way_of_its_evaluations(folder, capsys):
    config = write_run(
        {("eval", 0): [stored("rows.jsonl:1", "1+1=", 0, "correct")]}, [{"question": "1+1=", "answer": "2"}]
    )
    evaluated(Path(folder), [("rows.jsonl:1", "1+1=", ["correct"])], set="rows")
    Path(folder, "config.yaml").write_text(dump_config(config))
    assert "rows is a held-out set of the run" in refusal(capsys, folder, "--best", "1", "--out", "a.jsonl")
    assert len(exported("--best", "1", "--kind", "eval", folder=folder)) == 1
    other = config.model_copy(update={"data": config.data.model_copy(update={"eval": "math500"})})
    Path("run/config.yaml").write_text(dump_config(other))
    assert len(exported("--best", "1", folder=folder)) == 1  # a set of training problems


def test_each_branch_of_an_episode_is_a_conversation_and_each_turn_is_trained_once():
    def turn(after, text, *given):
        return {"after": after, "given": [*given], "message": {"role": "assistant", "content": text}}

    history = [
        {"role": role, "content": text} for role, text in (("user", "hi"), ("assistant", "yes?"), ("user", "1+1"))
    ]
    result, again = {"role": "tool", "content": "2"}, {"role": "assistant", "content": "call, as resent"}
    turns = [turn(None, "call"), turn(0, "left", result), turn(0, "right", again, result)]
    episode = stored("rows.jsonl:1", "hi\nyes?\n1+1", 0, "correct", set="rows", turns=turns, tools=TOOLS)
    config = write_run(
        {("eval", 0): [episode]}, [{"question": history, "answer": "2"}], chat_template=True, system_prompt="S"
    )
    left, right = exported("--best", "1", "--kind", "eval")
    assert left["tools"] == right["tools"] == TOOLS
    for row, expected in ((left, ["call", "left"]), (right, ["right"])):
        assert [said["content"] for said in row["messages"]] == ["S", "hi", "yes?", "1+1", "call", "2", expected[-1]]
        trained = [said["content"] for said in row["messages"] if said["role"] == "assistant" and said.get("weight", 1)]
        assert trained == expected
    assert [len(messages) for messages in read_by_sft(config)] == [6, 6]


def test_a_pair_is_a_prompts_best_and_worst_finished_response(capsys):
    def sample(row, response, reward, **columns):
        columns |= {"kind": "train", "set": "rows.jsonl", "response": response, "reward": reward}
        return stored(f"rows.jsonl:{row}", f"{row}+1=", 0, "correct" if reward else "wrong", **columns)

    first = [sample(1, "fair", 0.5), sample(1, "bad", 0), sample(1, "cut off", -1, ending="token_limit")]
    second = [sample(1, "good", 1), sample(1, "outage", None), sample(2, "right", 1), sample(2, "right too", 1)]
    rows = [{"question": f"{row}+1=", "answer": str(row + 1)} for row in (1, 2)]
    write_run({("train", 1): first, ("train", 2): second}, rows, prompt_template="Q: {problem}")
    pair = {"id": "rows.jsonl:1", "prompt": "Q: 1+1=", "chosen": "good", "rejected": "bad", "templated": True}
    assert exported("--pairs") == [pair]
    assert "no prompt has two finished responses" in refusal(
        capsys, "run", "--pairs", "--step", "2", "--out", "a.jsonl"
    )


def test_a_pair_of_episodes_shares_the_prompt_and_has_no_branches():
    def episode(reward, *texts, after=0):
        turns = [{"after": None, "given": [], "message": {"role": "assistant", "content": "call"}}]
        given = [{"role": "tool", "content": "2"}]
        turns += [{"after": after, "given": given, "message": {"role": "assistant", "content": text}} for text in texts]
        return stored("rows.jsonl:1", "1+1", 0, "scored", set="rows", turns=turns, reward=reward, response=texts[0])

    episodes = [episode(1, "2"), episode(0, "3"), episode(9, "left", "right")]
    write_run({("eval", 0): episodes}, [{"question": "1+1", "answer": "2"}], chat_template=True, system_prompt="S")
    (pair,) = exported("--pairs", "--kind", "eval")
    texts = [[message["content"] for message in pair[column]] for column in ("prompt", "chosen", "rejected")]
    assert texts == [["S", "1+1"], ["call", "2", "2"], ["call", "2", "3"]]
