"""Stored samples get the verdicts of another reward, and equivalent answers vote together."""

import json
from pathlib import Path

import pytest
from small_runs import rows_of
from stored_evaluations import evaluated, stored

from megarl.commands.regrade import regrade
from megarl.config import dump_config, load_config
from megarl.monitoring.eval_results import results
from megarl.rollout.regrading import Regrader
from megarl.run.eval_target import regrading_of
from megarl.samples.table import as_line
from megarl.types import UserError

pytestmark = [pytest.mark.processes, pytest.mark.slow]
REWARDS = """
def short(response, answer, limit):
    return len(response) <= limit

def tokens(completions, completion_ids=None, **columns):
    return [0.0 for _ in completions]

def echo(completions, **columns):
    return [float(len(messages)) for messages in completions]
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(REWARDS)


def boxed(answers, truth):
    """A group whose stored verdicts are out of date."""
    responses = [answer and f"\\boxed{{{answer}}}" for answer in answers]
    return [stored(truth, "?", i, "wrong", response=text, answer=truth) for i, text in enumerate(responses)]


def test_equivalent_answers_vote_together_and_a_tie_is_split():
    cases = [
        (boxed(["1/2", "0.5", r"\frac{2}{4}", "3", "3"], "0.5"), 1),  # the right ones win only together
        (boxed(["7", "7", "2x", "x+x", r"2\cdot x"], "7"), 0),  # and so do these wrong ones
        (boxed(["1", "2", "", "", ""], "1"), 0.5),  # a response without an answer doesn't vote
        (boxed(["", "", "", "", ""], "4"), 0),
    ]
    with Regrader(load_config("quickstart")) as regrader:
        groups = regrader.regraded([group for group, _ in cases])
    assert [row.vote for row in groups[1]] == ["7", "7", "2x", "2x", "2x"]
    assert results(groups)["test"][0]["maj@5"].value == sum(value for _, value in cases) / 4
    assert "maj@5" not in results([cases[0][0]])["test"][0]  # no votes were stored


def test_an_environments_score_and_failure_stay_and_an_old_episode_is_counted():
    turns = [{"after": None, "given": [], "message": {"role": "assistant", "content": "so"}}] * 2
    group = [
        stored("1", "?", 0, "correct", turns=turns, reward_input={"text": "so", "environment_score": 0.25}),
        stored("1", "?", 1, "error", turns=turns, ending="outage", reason="down"),
        stored("1", "?", 2, "correct", turns=turns),
    ]
    for reward, score in (("math", 0.25), ("environment + mine:echo", 2.25)):
        config = load_config("quickstart", [f"reward.name={reward}", "reward.as_messages=true", "environment.name=a:b"])
        with Regrader(config) as regrader:
            ((scored, failed, old),) = regrader.regraded([group])
        assert (scored.reward, failed, old, regrader.kept) == (score, group[1], group[2], 1)


def test_the_command_reads_columns_by_the_rows_id_and_lists_what_has_changed(capsys):
    rows = [
        {"id": f"p{i}", "question": f"{i}+1=", "answer": str(i + 1), "limit": limit} for i, limit in enumerate((0, 99))
    ]
    Path("test.jsonl").write_text("".join(json.dumps(row) + "\n" for row in reversed(rows)))
    folder = evaluated(Path("eval"), [])
    samples = [stored(f"test.jsonl:{i + 1}", f"{i}+1=", j, "correct", row_id=f"p{i}") for i in (0, 1) for j in (0, 1)]
    (folder / "problems.jsonl").write_text(original := "".join(map(as_line, samples)))
    (folder / "config.yaml").write_text(dump_config(load_config("quickstart", ["data.eval=test.jsonl"])))

    def regraded(reward):
        regrade(load_config(*regrading_of("eval", [f"reward.name={reward}"], folder)), folder, None, None)

    regraded("mine:short")
    assert "2 of 4 verdicts changed: 2 correct -> wrong" in capsys.readouterr().out
    changed = [
        (row["row_id"], row["status_before"], row["status"]) for row in rows_of(folder / "regraded/001/changed.jsonl")
    ]
    assert changed == [("p0", "correct", "wrong")] * 2
    assert json.loads((folder / "regraded/001/eval.json").read_text())["sets"]["test"]["avg@2"]["value"] == 0.5
    with pytest.raises(UserError, match="mine:tokens takes completion_ids, which aren't stored"):
        regraded("mine:tokens")
    assert (folder / "problems.jsonl").read_text() == original and not (folder / "regraded/002").exists()
