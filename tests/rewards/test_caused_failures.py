"""A failure that the response has caused gets truncation's score. Outages and wholly failed groups are masked."""

import re
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from megarl.algorithms import Recipe
from megarl.algorithms.credit import credit_groups
from megarl.config import RewardConfig, load_config
from megarl.config.parsing import dump_config
from megarl.monitoring.eval_results import results
from megarl.monitoring.metrics import evaluation_metrics
from megarl.rewards.unscored import score_evaluation, score_unscored
from megarl.rollout.engines.messages import Request, Response
from megarl.rollout.graded import read_graded, recorded_verdicts, write_graded
from megarl.rollout.journal import record_of
from megarl.rollout.selection import graded_copy
from megarl.rollout.task import reward_pool
from megarl.run.resume import check_run_folder
from megarl.runtime.storage.formats.configs import migrate_config
from megarl.samples.table import scored_as_a_whole, stored_samples
from megarl.types import Prompt, RewardStatus, Rollout, Sample, SampleGroup, UserError
from megarl.workers.services.network_waits import NETWORK_MODULES
from megarl.workers.services.outages import Origin, origin_of

TOKENS = np.ones(2, np.int32)
PROMPT = Prompt("p", "1+1=", TOKENS, "2", "set")
CODE = """
import time

def score(response, answer):
    if response == "outage":
        raise ConnectionRefusedError("the server is down")
    if response == "sleeps":
        time.sleep(600)
    while response == "loops":
        pass
    return "junk" if response == "junk" else float(int(response) == int(answer))

def batched(completions, **columns):
    return [float(int(text)) for text in completions]
"""


def group(*outcomes):
    """A number is a finished response's score, "crash" a failure that it has caused, "outage" any other."""
    samples = [Sample(i, TOKENS, np.zeros(2, np.float32), "", "stop", TOKENS) for i in range(len(outcomes))]
    for sample, outcome in zip(samples, outcomes, strict=True):
        sample.caused_failure = outcome == "crash"
        if not isinstance(outcome, str):
            sample.status, sample.score = RewardStatus.CORRECT if outcome >= 1 else RewardStatus.WRONG, outcome
    return SampleGroup(PROMPT, samples)


def scores(groups):
    return [[sample.reward if sample.has_score else None for sample in group.samples] for group in groups]


def test_a_crash_never_beats_a_wrong_answer_and_an_outage_or_a_whole_group_of_failures_is_masked():
    groups = [group(1, 0.5, "crash", "outage"), group(1, -2, "crash"), group(1, "crash"), group("crash", "crash")]
    score_unscored(groups, truncated=0.75)
    assert scores(groups) == [[1, 0.5, 0, None], [1, -2, -2], [1, -2], [None, None]]
    credit = credit_groups(Recipe.named("dr_grpo"), groups)
    assert credit.keep.tolist() == [True] * 3 + [False] + [True] * 5 + [False] * 2
    assert credit.advantages.tolist() == [0.5, 0, -0.5, 0, 2, -1, -1, 1.5, -1.5, 0, 0]


def test_a_group_that_gets_a_verdict_in_a_later_round_has_its_failures_scored():
    groups = [group("crash", "crash")]
    score_unscored(groups, None)
    groups[0].unused += group(-1).samples
    score_unscored(groups, None)
    assert scores(groups) == [[-1, -1]]


def test_with_one_sample_per_prompt_a_crash_is_scored_unless_all_prompts_fail():
    for other, expected in ((-1, [[-1], [-1]]), ("crash", [[None], [None]])):
        score_unscored(groups := [group("crash"), group(other)], None)
        assert scores(groups) == expected


def test_a_custom_filter_sees_the_scored_failures():
    config = load_config("quickstart")
    copies = [graded_copy(config, group(-1, "crash", "outage")), graded_copy(config, group("crash", "crash"))]
    assert scores(copies) == [[-1, -1], []]


def test_both_kinds_of_evaluation_count_a_crash_in_the_mean_score():
    groups = [group(1, "crash"), group(-3, "outage"), group("crash", "crash")]
    rows = [stored_samples([graded], "eval", None) for graded in groups]
    ((_, details),) = results(scored_as_a_whole(rows, {"": None})).values()
    score_evaluation(groups, {"": None})
    metrics = evaluation_metrics(groups)
    assert details["score"] == pytest.approx(-11 / 5) == metrics["eval/score"] and metrics["eval/undecided"] == 1 / 6


def test_a_replay_and_a_resume_read_the_same_failures_from_the_journal(tmp_path):
    groups = [group(1, -2, "crash", "outage")]
    score_unscored(groups, None)
    groups[0].samples = [replace(sample, seed=sample.index) for sample in groups[0].samples]
    response = Response(TOKENS, np.zeros(2, np.float32), "stop", TOKENS)
    (tmp_path / "step_000001").write_bytes(b"".join(record_of(seed, response) for seed in range(4)))
    write_graded(tmp_path, 0, Rollout(groups))
    assert scores(read_graded(tmp_path, 0).groups) == [[1, -2, -2, None]]
    requests = [Request(prompt_ids=[1], seed=seed, step=0) for seed in range(4)]
    verdicts = recorded_verdicts(tmp_path, requests, dict.fromkeys(range(4), response), 4)
    assert [verdict.caused_failure for verdict in verdicts.values()] == [False, False, True, False]


@pytest.mark.processes
@pytest.mark.parametrize(
    ("settings", "caused"),
    [
        ({"name": "faulty:score"}, {"1/2": True, "junk": True, "loops": True, "sleeps": True, "outage": False}),
        ({"name": "format + 2 * faulty:score"}, {"1/2": True, "outage": False}),
        ({"name": "faulty:score", "mask_failures": True}, {"1/2": False, "junk": False}),
        ({"name": "faulty:batched"}, {"1/2": False, "1": False}),  # one call for both
    ],
)
def test_a_reward_blames_a_response_only_for_what_it_can_have_caused(settings, caused, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("faulty.py").write_text(CODE)
    with reward_pool(RewardConfig(**settings, cpu_seconds=0.2, timeout_seconds=1.0)) as pool:
        verdicts = pool.grade([(text, "2", False) for text in caused])
    assert all(verdict.status.failed for verdict in verdicts) and "faulty" not in sys.modules
    assert [verdict.caused_failure for verdict in verdicts] == [*caused.values()]


def test_no_name_of_the_users_makes_a_failure_look_like_an_outage():
    assert not any(map(NETWORK_MODULES.match, ("requests_desk", "http_tools", "sockets", "ssl_check", "urllib.parse")))
    assert all(
        map(NETWORK_MODULES.match, ("requests.api", "http.client", "httpx._client", "httpcore2._async", "socket"))
    )
    assert origin_of(type("Timeout", (Exception,), {})()) is Origin.RESPONSE
    assert origin_of(pytest.importorskip("requests").ReadTimeout()) is Origin.SERVER


def test_the_keys_of_an_episodes_failure_take_a_number_lowest_or_null():
    for text, value in (("-1", -1), ("lowest", "lowest"), ("null", None)):
        config = load_config("quickstart", ["environment.name=calculator", f"environment.error_score={text}"])
        assert config.environment.error_score == value
    with pytest.raises(UserError, match="^environment.error_score='low': should be a number, lowest, or null [^\n]*$"):
        load_config("quickstart", ["environment.name=calculator", "environment.error_score=low"])


def test_a_stored_run_loses_the_earlier_default_and_keeps_a_score():
    stored = {"format_version": 5, "environment": {"error_score": -1.0, "timeout_score": None}}
    assert migrate_config(stored)["environment"] == {"error_score": -1.0}


def test_an_earlier_releases_run_scores_failures_unless_its_user_asks_for_masking(tmp_path):
    overrides = [f"run.dir={tmp_path}", "environment.name=calculator"]
    recorded = dump_config(load_config("quickstart", [*overrides, "environment.error_score=null"]))
    (tmp_path / "config.yaml").write_text(re.sub(r"format_version: \d+", "format_version: 5", recorded))
    (tmp_path / "metrics.jsonl").write_text("{}\n")
    (tmp_path / "inputs.json").write_text('{"command": "train"}')
    for choice, score in (([], "lowest"), (["environment.error_score=null"], None)):
        config = load_config("quickstart", [*overrides, *choice])
        check_run_folder(config, "train", resume=True)
        assert config.environment.error_score == score


@pytest.mark.parametrize(
    ("settings", "term"),
    [
        ({"name": "math - 1e-3 * mine:length"}, "math"),
        ({"name": "0.2 * format + 0.8 * mine:right"}, "mine:right"),
        ({"name": "mine:penalty + math"}, "math"),
        ({"name": "mine:right - 0.1 * mine:length", "correct_at": 10.0}, "mine:right"),
        ({"name": "math + 0.2 * format", "correct_at": 1.2}, None),
        ({"name": "math + 0.2 * format", "correct_term": "sum"}, "sum"),
        ({"name": "mine:right + mine:tidy"}, None),
    ],
)
def test_the_largest_term_decides_what_is_correct(settings, term):
    assert RewardConfig(**settings).deciding_term == term


@pytest.mark.parametrize(
    ("settings", "threshold"),
    [({"name": "judge"}, None), ({"name": "judge", "correct_at": 1.0}, 1), ({"name": "math + 0.1 * judge"}, 1)],
)
def test_raw_scores_of_a_reward_model_have_no_default_threshold(settings, threshold):
    reward = RewardConfig(**settings, judge={"url": "http://127.0.0.1:1", "model": "rm", "api": "classify"})
    assert reward.correct_at == RewardConfig(**reward.model_dump()).correct_at == threshold
