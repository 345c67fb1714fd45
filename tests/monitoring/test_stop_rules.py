"""A run stops after enough steps and groups without a verdict or an update, and a healthy run doesn't."""

import json
from bisect import bisect_left
from functools import partial
from itertools import pairwise

import numpy as np
import pytest

from megarl.config import load_config
from megarl.monitoring.stop_rules import SHARE_WITH_ADVANTAGE, SHARE_WITH_VERDICT, StopRules
from megarl.runtime.messages.terminal import HarmfulFinding, accepting, findings_of
from megarl.study.config import load_study
from megarl.types import Prompt, RewardStatus, Rollout, Sample, SampleGroup

NONE = np.zeros(0)
UPDATED = {"updates/count": 1, "updates/refused": 0, "optim/grad_norm_max": 0.5}
SKIPPED = {"updates/count": 0}


def group(statuses, task="", score=None, name="p"):
    samples = [Sample(0, NONE, NONE, "", "stop", NONE, RewardStatus(name), score=score) for name in statuses.split()]
    return SampleGroup(Prompt(name, "", NONE, "", "set", task=task), samples, has_correctness=score is None)


def step(*groups, metrics=SKIPPED, has_advantage=False):
    return Rollout([*groups] * (64 // len(groups))), metrics, has_advantage


LEARNS = step(group("correct wrong"), metrics=UPDATED, has_advantage=True)
WRONG, RIGHT = step(group("wrong wrong")), step(group("correct correct error"))
FAILS, CUT = step(group("error truncated")), step(group("truncated truncated"))


def stop_of(steps, *overrides):
    """Return the step, from 1, after which the run stops, and the finding. The run is resumed after every step."""
    settings = ["recipe=grpo", "schedule.prompts_per_step=64", "schedule.minibatch_prompts=1"]
    config = load_config("quickstart", [*settings, *overrides])
    state = {}
    for number, arguments in enumerate(steps):
        rules = StopRules(config, state := json.loads(json.dumps(state)))
        rules.count(number, *arguments)
        try:
            rules.check()
        except HarmfulFinding as finding:
            return number + 1, str(finding).rpartition("[")[2].rstrip("]'")
    return None


@pytest.mark.parametrize(
    ("steps", "stop"),
    [
        ([LEARNS] + [FAILS] * 5, (4, "no_verdicts")),  # a truncated response hides no broken reward
        ([step(group("abstained abstained"))] * 5, (3, "no_verdicts")),
        ([FAILS, FAILS, WRONG] * 3, None),
        ([CUT] * 12, (10, "no_updates")),
        ([*[WRONG] * 9, LEARNS] * 3, None),
        ([RIGHT] * 30, None),
        ([step(group("correct scored"))] * 30, None),  # the term that decides has abstained
        ([*[WRONG] * 9, RIGHT] * 3, None),
        ([step(group("correct correct"), group("wrong wrong"))] * 12, (10, "no_updates")),
        ([step(group("wrong wrong"), metrics=UPDATED)] * 12, (10, "no_updates")),  # only the KL has a gradient
        ([(*LEARNS[:1], UPDATED | {"updates/refused": 1}, True)] * 12, (10, "no_updates")),
        ([(*LEARNS[:1], UPDATED | {"optim/grad_norm_max": 0}, True)] * 12, (10, "no_updates")),
        ([step(group("scored scored", score=0.5))] * 12, (10, "no_updates")),
        ([step(group("scored", score=0.0))] + [step(group("scored scored", score=0.9))] * 30, None),
    ],
)
def test_a_run_stops_only_if_it_keeps_learning_nothing(steps, stop):
    assert stop_of(steps) == stop


def test_a_critics_head_start_does_not_count():
    assert stop_of([WRONG] * 30, "recipe=ppo", "run.steps=30", "critic.head_start_steps=12") == (22, "no_updates")


def test_distillation_needs_neither_verdicts_nor_advantages():
    settings = "recipe=on_policy_distillation", "model.reference=built-in"
    assert stop_of([step(group("error no_answer"), metrics=UPDATED)] * 12, *settings) is None


def test_one_tasks_broken_reward_stops_the_run_once_enough_of_its_groups_have_failed():
    groups = [group("correct wrong", "a")] * 56 + [group("error error", "b")] * 8
    assert stop_of([step(*groups, metrics=UPDATED, has_advantage=True)] * 12) == (10, "no_verdicts")


@pytest.mark.parametrize(("statuses", "stop"), [("wrong", (411, "no_updates")), ("error", (73, "no_verdicts"))])
def test_a_small_batch_needs_as_many_groups_as_a_large_one(statuses, stop):
    assert stop_of([(Rollout([group(statuses)]), SKIPPED, False)] * 500, "schedule.prompts_per_step=1") == stop


def test_without_shuffling_every_prompt_gets_its_turn():
    for statuses, finding in (("wrong", "no_updates"), ("error", "no_verdicts")):
        epoch = [step(group(statuses, name=f"row {number}")) for number in range(20)]
        assert stop_of(epoch * 2, "data.shuffle=false") == (21, finding)


@pytest.mark.parametrize("batch", [1, 4, 32, 512])
@pytest.mark.parametrize(
    ("share", "finding"), [(SHARE_WITH_ADVANTAGE, "no_updates"), (SHARE_WITH_VERDICT, "no_verdicts")]
)
def test_the_least_healthy_run_is_stopped_less_than_once_in_a_thousand_however_long_it_is(batch, share, finding):
    """Adds up, over the steps at which a streak can begin, the chance of the shortest one that the rules stop."""
    settings = ["recipe=grpo", f"schedule.prompts_per_step={batch}", "schedule.minibatch_prompts=1"]
    config = load_config("quickstart", settings)

    def is_stopped(before, steps):
        streak = {"idle_steps": steps} if finding == "no_updates" else {"failing": {"": [steps, steps * batch, ""]}}
        try:
            StopRules(config, {"steps": before + steps} | streak).check()
        except HarmfulFinding:
            return True
        return False

    risk = 0
    starts = sorted({0, *(int(1.05**power) for power in range(430))})  # up to a billion steps
    for before, following in pairwise(starts):  # a later streak is no shorter
        steps = bisect_left(range(10_000), True, key=partial(is_stopped, before))
        risk += (following - before) * (1 - share) ** (steps * batch)
    assert risk < 1e-3


def test_a_resumed_run_gets_a_step_to_show_its_fix_and_an_accepted_finding_is_reported_once():
    state = {"idle_steps": 10, "failing": {"": [3, 99, "the key has expired"]}}
    rules = StopRules(load_config("quickstart"), state)
    rules.count(10, *LEARNS)
    rules.check()
    config = load_config("quickstart", ["run.accept=[no_updates]"])
    rules = StopRules(config, {"idle_steps": 1000})
    with accepting(config.run.accept):
        assert len(findings_of(lambda: [rules.check(), rules.count(10, *WRONG), rules.check()])) == 1


def test_a_studys_collapsed_seed_runs_to_its_last_step(tmp_path):
    study = load_study("examples/chains/study.yaml", None, [f"study.dir={tmp_path}", "study.results=null"])
    assert study.trials and all("no_updates" in row.config.run.accept for row in study.all_rows)
