"""A running job says when its rewards have stopped teaching anything, as after a collapse of the policy."""

from types import SimpleNamespace

import pytest

from megarl.config import load_config
from megarl.monitoring.alarms import Alarms

REWARDED = {"reward/pass_rate": 0.03, "reward/mean": 0.03, "groups/zero_variance": 0.9}
UNREWARDED = {"reward/pass_rate": 0.0, "reward/mean": 0.0, "groups/zero_variance": 1.0}
ONE_RANK = SimpleNamespace(dp_rank=0, broadcast=lambda value: value, collect=lambda value: [value])


def alarmed_steps(steps, *overrides, resumed_after=0):
    rows, said, alarmed = [{"step": step, **metrics} for step, metrics in enumerate(steps, 1)], [], []
    log = SimpleNamespace(recorded=lambda: rows[:resumed_after], say=said.append)
    alarms = Alarms(load_config("quickstart", list(overrides)), ONE_RANK, log)
    for row in rows[resumed_after:]:
        said.clear()
        alarms.look(row, [], step=row["step"])
        if any(line.startswith("alarm: No response of the last 10 steps was correct") for line in said):
            alarmed.append(row["step"])
    return alarmed


def test_each_series_of_ten_unrewarded_steps_is_reported_once():
    assert alarmed_steps([*[REWARDED] * 8, *[UNREWARDED] * 15, REWARDED, *[UNREWARDED] * 10]) == [18, 34]
    assert alarmed_steps([*[UNREWARDED] * 9, REWARDED] * 3) == []


def test_a_series_is_counted_across_a_resume_and_reported_again_after_one():
    assert alarmed_steps([UNREWARDED] * 20, resumed_after=6) == [10]
    assert alarmed_steps([UNREWARDED] * 20, resumed_after=14) == [15]


@pytest.mark.parametrize(
    "signal",
    [
        lambda step: {"groups/zero_variance": 0.5},  # partial credit below reward.correct_at
        lambda step: {"reward/mean": step / 100},  # the same, with one sample per prompt
        lambda step: {"episode/turn_rewards": step / 100},
        lambda step: {"added/correct": 1.0},  # reference solutions
    ],
)
def test_a_run_that_learns_without_correct_samples_gets_no_alarm(signal):
    assert alarmed_steps([UNREWARDED | signal(step) for step in range(20)]) == []


def test_distillation_and_custom_advantages_need_no_reward():
    assert alarmed_steps([UNREWARDED] * 20, "recipe=grpo", "recipe.advantage=confidence:confidence") == []
    assert alarmed_steps([UNREWARDED] * 20, "recipe=on_policy_distillation", "model.reference=teacher") == []
