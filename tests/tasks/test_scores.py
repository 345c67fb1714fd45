"""Any finite number is a score; correctness is a second signal; user code runs in its own interpreter."""

import json
import re
import subprocess
import sys
import time
from dataclasses import replace

import numpy as np
import pytest
import torch

from megarl.algorithms import Recipe, credit
from megarl.commands.report.runs import Run
from megarl.config import load_config
from megarl.data.tasks import load_tasks
from megarl.loop.preflight import check_reward
from megarl.monitoring.alarm_rules import alarms
from megarl.monitoring.eval_results import results
from megarl.monitoring.logger import in_short
from megarl.monitoring.metrics import evaluation_metrics
from megarl.monitoring.reward_alarms import nothing_to_reward, score_warning
from megarl.plugins.loader import terms
from megarl.rewards.pool import Group, RewardPool, Verdict
from megarl.rewards.scoring import Completion
from megarl.rewards.unscored import score_evaluation, score_unscored
from megarl.run.best_checkpoint import best_step, possibly_best
from megarl.runtime.messages import bounded_log
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import accepting, findings_of
from megarl.samples.table import scored_as_a_whole, stored_samples
from megarl.types import Prompt, RewardStatus, Sample, SampleGroup, UserError

pytestmark = pytest.mark.processes
CODE = """
import logging, sys
logging.basicConfig(level=logging.INFO)

def right(response, answer):
    return float(answer in response)

def tidy(completions, **columns):
    return [1.0 for _ in completions]

def sees(completions, completion_ids, **columns):
    print("printed")
    logging.info("logged")
    return [{"score": len(completion_ids[0]), "numpy": "numpy" in sys.modules, "said": completions[0]}]

def by_source(data_source, solution_str):
    return {"known": 1}[data_source]

def verl(solution_str, extra_info):
    return extra_info["num_turns"]
"""
PROMPT = Prompt("p", "1+1=", np.array([1], np.int32), "2", "set")
EPISODE = [{"role": role, "content": "1"} for role in ("assistant", "tool", "assistant")]


@pytest.fixture(autouse=True)
def code(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "own.py").write_text(CODE)


def group(*scores, **named):
    """A number is a finished response, correct from 1 on; a status is one without a score."""
    samples = [Sample(0, np.ones(2), np.ones(2), "", "stop", np.ones(2)) for _ in scores]
    for sample, score in zip(samples, scores, strict=True):
        is_number = not isinstance(score, str)
        sample.status = RewardStatus(("wrong", "correct")[score >= 1] if is_number else score)
        sample.score = score if is_number else None
    return SampleGroup(PROMPT, samples, **named)


@pytest.mark.parametrize(
    ("text", "weights"),
    [
        ("a:f - 1e-3 * b:g", [1, -0.001]),
        ("-math+2.*format", [-1, 2]),
        ("math + -0.5 * format", [1, -0.5]),
        ("math * .5 - -2E+1*format", [0.5, 20]),
    ],
)
def test_any_number_is_a_weight(text, weights):
    assert [*terms(text).values()] == weights


@pytest.mark.parametrize("text", ["", "math +", "math format", "math + math", "1e999 * math", "nan * math", "2"])
def test_other_text_is_no_sum(text):
    with pytest.raises(ValueError, match="a sum is written as"):
        terms(text)


@pytest.mark.parametrize(
    ("truncated", "across", "expected"),
    [
        (None, True, [-0.5, -0.5, -3, 0]),
        (None, False, [-0.5, -0.5, 0, 0]),
        (0.25, True, [0.25, -0.5, 0.25, 0.25]),
    ],
)
def test_running_out_of_tokens_never_beats_a_wrong_answer(truncated, across, expected):
    groups = [group(-0.5, 1, "truncated", "no_answer"), group(1, "truncated"), group(0.5, "truncated"), group(-3)]
    for _ in range(2):
        score_unscored(groups, truncated, across)
        assert [s.reward for g in groups for s in g.samples if s.status in ("truncated", "no_answer")] == expected


def test_with_rewards_of_0_and_1_nothing_changes():
    score_unscored(groups := [group(0, 1, "truncated", "error")], None)
    assert [sample.score for sample in groups[0].samples] == [0, 1, None, None]


def test_zero_variance_keeps_groups_whose_scores_differ():
    prompts, scores = torch.arange(3).repeat_interleave(3), torch.tensor([0, 0.2, 0.7, 0.5, 0.5, 9, 1, 1, 2])
    valid = torch.arange(9) != 5
    kept = credit(Recipe.named("grpo", group_filter="zero_variance"), prompts, scores, valid=valid).keep
    assert kept.tolist() == [True] * 3 + [False] * 3 + [True] * 3
    assert "zero_variance" in score_warning(Recipe.named("dapo"), [group(0, 0.2)])
    assert score_warning(Recipe.named("dapo"), [group(0, 1, "truncated")]) is None


@pytest.mark.parametrize("name", ["reinforce", "dapo", "maxrl", "ppo"])
def test_a_higher_score_has_a_higher_advantage_whatever_its_sign(name):
    scores, lengths = torch.tensor([-7.0, -2.0, 0.5, 3.0]), torch.ones(4, dtype=torch.int64)
    found = credit(Recipe.named(name), lengths, scores, lengths=lengths, max_response_tokens=99)
    assert found.keep.all() and (found.advantages.diff() > 0).all()


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ("reward.name=own:right+own:tidy", "error: .* reward.correct_term=own:right"),
        ("reward.name=own:right+own:tidy reward.correct_term=sum", None),
        ("reward.name=own:right+own:tidy reward.correct_term=own:right", None),
        ("reward.name=0.5*math", None),
        ("reward.name=own:right+own:tidy recipe=grpo", "reward.name=.* no response counts as correct; for pass rates"),
        ("reward.name=own:right+own:tidy recipe=grpo reward.correct_at=1", "error: .* reward.correct_term=own:right"),
        ("reward.name=0.4*math+0.4*countdown recipe=grpo reward.correct_at=1", "error: .* nothing would be correct"),
        ("reward.name=math+0.2*format reward.correct_at=2 recipe=grpo", "warning: .* nothing would be correct"),
        ("reward.name=math-0.1*format", None),
        ("reward.name=2*math-0.1*format", None),
        ("reward.name=own:right reward.correct_at=null", "error: .* recipe.group_filter=zero_variance"),
        ("reward.correct_term=format", "error: .* not a term of reward.name"),
        ("reward.name=own:right reward.python=missing/python", "error: reward.python=missing/python can't be run"),
    ],
)
def test_what_is_ambiguous_or_cannot_work_is_said_before_the_run(settings, said):
    try:
        config = load_config("quickstart", ["data.train_limit=2", "data.eval=null", *settings.split()])
        findings = findings_of(lambda: check_reward(config, "train", load_tasks(config, "train")))
        found = "".join(str(finding) for finding in findings if not str(finding).startswith("reward own:"))
    except UserError as error:
        found = f"error: {error}"
    assert re.match(said, found) if said else not found


def test_one_term_decides_correctness_and_the_sum_is_the_score():
    with RewardPool(reward="own:right + own:tidy - 3 * format", correct_term="own:right") as pool:
        verdicts = pool.grade(
            [("1", "2", False), ("2", "2", False), ("<think>a</think> <answer>2</answer>", "2", False)]
        )
    assert [(one.status, one.score) for one in verdicts] == [("wrong", 1), ("correct", 2), ("correct", -1)]


def test_without_correctness_only_scores_are_reported():
    with RewardPool(reward="own:right", correct_at=None) as pool:
        assert pool.grade([("2", "2", False)])[0].status == pool.scored(-4).status == "scored"
    metrics = evaluation_metrics([group(0.25, 1.0, "error", has_correctness=False)])
    assert metrics["eval/score"] == 0.625 and not any("@" in name for name in metrics)
    assert in_short({"reward/mean": 0.5, "reward/pass_rate": 0.5}) == "pass 0.500"
    assert in_short({"reward/mean": 0.67, "reward/part/own.tidy": 1, "reward/pass_rate": 0}).startswith(
        "score 0.670  tidy 1"
    )


def graded(pool, completion):
    return pool.submit(Group(PROMPT, 1), 0, completion).result()


def test_a_function_runs_in_an_interpreter_without_any_package_and_its_output_is_kept(tmp_path):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", "bare"], check=True)
    log, settings = tmp_path / "logs/reward.log", {"as_messages": True}
    with RewardPool(reward="math + own:sees + own:verl", python="bare/bin/python", log=log, settings=settings) as pool:
        verdict = graded(pool, Completion(r"\boxed{1+1+0}", token_ids=np.arange(5), messages=EPISODE))
    assert verdict.parts["own:sees"] == 5 and verdict.parts["own:verl"] == 4
    assert verdict.extra == {"numpy": False, "said": EPISODE}
    for _ in range(1000):
        time.sleep(0.01 * ("logged" not in (log.read_text() if log.exists() else "")))
    assert "printed" in log.read_text() and "logged" in log.read_text()


def test_a_log_is_bounded_and_keeps_the_latest_lines(tmp_path, monkeypatch):
    monkeypatch.setattr(bounded_log, "MOST_BYTES", 1 << 17)
    with bounded_log.bounded_log(log := tmp_path / "own.log") as pipe:
        pipe.write(b"x" * (1 << 20) + b"end")
    for _ in range(1000):
        time.sleep(0.01 * (not log.exists() or not log.read_bytes().endswith(b"end")))
    assert log.read_bytes().endswith(b"end")
    assert sorted(file.stat().st_size <= 1 << 17 for file in tmp_path.glob("own.log*")) == [True, True]


def test_an_evaluation_gains_nothing_by_truncation_in_a_run_or_in_batches():
    config = load_config("quickstart", ["reward.name=own:right-own:tidy", "recipe=grpo", "reward.correct_at=null"])
    groups = [group(score, has_correctness=False) for score in (-1.0, 1.0, "truncated", "no_answer")]
    for one in groups[:2]:
        one.samples[0].parts = {"own:right": 1.0}
    rows = scored_as_a_whole([stored_samples([one], "eval", None) for one in groups], config.truncated_scores)
    score_evaluation(groups, config.truncated_scores)
    metrics, (estimates, details) = evaluation_metrics(groups), results(rows, [""])["set"]
    assert metrics["eval/score"] == details["score"] == -0.5 and not estimates
    assert metrics["eval/part/own.right"] == details["part/own.right"] == 0.5
    easy = replace(group("truncated"), prompt=replace(PROMPT, source="other"))
    score_evaluation([*groups, easy], {"": None})
    assert easy.samples[0].reward == 0


@pytest.mark.parametrize(("metric", "of"), [("eval/score", "eval"), ("eval/a/b/part/own.tidy", "eval/a/b")])
def test_an_evaluation_without_verdicts_is_not_the_best_but_could_be(metric, of):
    rows = [{"step": 1, metric: -2}, {"step": 2, f"{of}/missing_verdicts": 8}, {"step": 3, metric: -3}]
    assert best_step(metric, rows, {1, 2, 3}) == 1 and possibly_best(metric, rows, {1, 2, 3}) == {1, 2}


@pytest.mark.parametrize("name", ["grpo", "rloo", "reinforce_ada"])
@pytest.mark.parametrize("score", [0.1, -1e12 - 0.1])
def test_equal_scores_have_no_advantage(name, score):
    scores, lengths = torch.full((7,), score, dtype=torch.float64), torch.ones(7, dtype=torch.int64)
    assert not credit(Recipe.named(name, group_filter="none"), lengths, scores, lengths=lengths).advantages.any()


def test_scores_that_a_recipe_which_counts_correct_responses_cannot_use_are_told():
    def said(*scores):
        verdicts = [Verdict(one.status, None, "", one.score) for one in group(*scores).samples]
        return nothing_to_reward("own:right", verdicts, [""] * len(scores)) or ""

    assert "all count as correct" in said(2, 7) and not said(-1, -1) + said(-1, 1) + said(1, 1, "truncated")
    (penalised := group(1, 0)).samples[0].score = -0.5
    assert "-0.5 doesn't become likelier" in score_warning(Recipe.named("raft_pp"), [penalised])
    assert (
        score_warning(Recipe.named("grpo"), [penalised]) is score_warning(Recipe.named("raft"), [group(1, -1)]) is None
    )


def test_groups_whose_scores_differ_raise_no_alarm_for_being_all_wrong():
    def raised(equal):
        return alarms(Run(None, {}, [{"step": 1, "groups/mixed": 0, "groups/zero_variance": equal}]))

    assert raised(1.0) and not raised(0.2)


def test_a_small_batch_raises_the_alarm_of_unmixed_groups_only_after_enough_groups():
    def raised(mixed):
        rows = [{"step": step, "groups/mixed": share} for step, share in enumerate(mixed, 1)]
        return alarms(Run(None, {"schedule.prompts_per_step": 1}, rows))

    assert not raised([0] * 20) and not raised([1] * 19 + [0] * 61) and raised([0] * 80)


def test_the_reward_is_tried_on_every_data_source(tmp_path):
    rows = [{"question": "1+1=", "answer": "2", "data_source": name} for name in ("known", "known", "new")]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    config = load_config("quickstart", ["data.train=rows.jsonl", "data.eval=null", "reward.name=own:by_source"])
    with accepting([Harmful.FAILING_REWARD]):
        call, found = findings_of(lambda: check_reward(config, "train", load_tasks(config, "train")))
    assert call.severity == "note" and call.message.startswith("reward own:by_source ")
    assert re.search(r"fails on rows.*3 .*KeyError.*'new'", found.message)


def test_a_set_without_any_verdict_has_no_score():
    failed = replace(group("error"), prompt=replace(PROMPT, source="down"))
    groups = [group(-1.0), failed]
    metrics, sets = evaluation_metrics(groups), results([stored_samples([graded], "eval", 0) for graded in groups])
    assert metrics["eval/set/score"] == -1 and not {"eval/score", "eval/down/score"} & metrics.keys()
    assert [details["score"] for _, details in sets.values()] == [-1, None, None]
