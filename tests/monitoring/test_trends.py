"""A running job reports each rule of the table when it begins to hold."""

import pytest
from report.recorded_runs import make_group

from megarl.config import load_config
from megarl.monitoring.alarm_rules import RULES
from megarl.monitoring.logger import RunLog
from megarl.monitoring.metrics import evaluation_metrics
from megarl.monitoring.trends import Trends

REWARDED = {"reward/pass_rate": 0.03, "reward/mean": 0.03, "groups/zero_variance": 0.9}
UNREWARDED = {"reward/pass_rate": 0.0, "reward/mean": 0.0, "groups/zero_variance": 1.0}


def alarmed_steps(steps, *overrides, resumed_after=0, says="alarm: No response of the last 10 steps was correct"):
    rows = [{"step": step, **metrics} for step, metrics in enumerate(steps, 1)]
    trends = Trends(load_config("quickstart", list(overrides)), rows[:resumed_after])
    return [row["step"] for row in rows[resumed_after:] for line in trends.begun(row) if says in line]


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


@pytest.mark.parametrize("truncation", ["rollout.top_p=0.8", "rollout.top_k=5"])
@pytest.mark.parametrize("metrics", [{"mismatch/mean": 0.2}, {"mismatch/correction": 0.0}])
def test_a_mismatch_alarm_names_truncated_sampling_as_its_cause(metrics, truncation):
    steps, advice = [REWARDED | metrics] * 10, "rollout.top_p=1 rollout.top_k=0"
    truncated = ["recipe=grpo", "rollout.allow_truncated_sampling=true", truncation]
    assert alarmed_steps(steps, *truncated, says=f"set {advice} in a new stage") == [10]
    for remedy in (advice, "rollout.sampling_mask=true rollout.top_k=5"):
        assert alarmed_steps(steps, *truncated, *remedy.split(), says="renormalise") == []
        assert alarmed_steps(steps, *truncated, *remedy.split(), says="set recipe.mismatch=") == [10]


@pytest.mark.parametrize(("samples", "step"), [(2048, 1), (64, 4), (16, 10)])
def test_a_share_is_judged_once_there_are_enough_samples_or_steps(samples, step):
    steps = [{"response/truncated": 0.44, "samples/generated": samples}] * 30
    assert alarmed_steps(steps, says="44% of the responses are truncated") == [step]


def test_a_metric_that_hovers_at_its_limit_is_reported_once():
    steps = [{"response/truncated": share} for share in ([0.3] * 10 + [0.12] * 10) * 2 + [0.0] * 30 + [0.9] * 5]
    assert alarmed_steps(steps, says="truncated") == [10, 73]


def test_entropy_collapse_is_reported_and_does_not_advise_stopping():
    steps = [{"policy/entropy": 0.9**step, "reward/mean": 0.5} for step in range(60)]
    assert alarmed_steps(steps, says="While held-out accuracy rises, let the run continue") == [26]


def test_a_constant_reward_term_is_named_and_one_that_has_varied_is_not():
    steps = [{"reward/part/own.bonus": 0.0, "reward/part/format": min(step / 3, 1)} for step in range(30)]
    assert alarmed_steps(steps, says="") == alarmed_steps(steps, says="reward/part/own.bonus has never varied") == [10]


def test_an_event_before_a_resume_is_not_reported_again():
    steps = [{"episode/worker_deaths": count} for count in (0, 1, 1, 0, 0, 1)]
    assert alarmed_steps(steps[:3], says="workers that died") == [2]
    assert alarmed_steps(steps, resumed_after=3, says="workers that died") == [6]


def test_only_events_with_a_line_of_their_own_are_left_out():
    assert {rule.metric for rule in RULES if rule.is_reported_at_once} == {
        "updates/refused",
        "alarms/spikes",
        "reward/alarm",
        "episode/masked",
        "tool/.+/errors",
        "engines/restarts",
    }


@pytest.mark.parametrize(("problems", "alarms"), [(4, 0), (400, 1)])
def test_a_fall_of_held_out_accuracy_is_reported_unless_it_may_be_chance(tmp_path, capsys, problems, alarms):
    config = load_config("quickstart", [f"run.dir={tmp_path}"])
    for step, right in enumerate((3, 2), 1):  # the best evaluation lies before a resume
        with RunLog(config, leads=True, start=step - 1) as log:
            groups = [make_group(f"test/{i}", right * (i % 2), step, "{}") for i in range(problems)]
            log.samples("eval", step, groups)
            log.step(step, evaluation_metrics(groups) | {"samples/generated": 512})
    assert capsys.readouterr().out.count("alarm: Held-out accuracy is 0.125 below its best") == alarms
