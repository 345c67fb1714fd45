"""What a config schedules is no spike, and a real spike is still found around it."""

import math
import random

import pytest

from megarl.config import parse_config
from megarl.monitoring.alarms import GRAD_NORM, spikes, spiking_norm
from megarl.monitoring.baseline import MOVEMENT, Baseline

LR, STEPS = 1e-5, 120


def config_of(reference_every=0, init_from=None):
    recipe = {"name": "grpo", "kl_coef": 0.1}
    values = {"model": {"path": "built-in"}, "data": {"train": "arithmetic"}, "recipe": recipe}
    return parse_config(values | {"run": {"init_from": init_from}, "schedule": {"reference_every": reference_every}})


def steps(config, rate=lambda step: LR, lag=lambda step: 0, learns=lambda step: True):
    """A healthy run, in which mismatch and loss grow with the distance between policies, and the KL with its square."""
    noise, every, at = random.Random(0), config.schedule.reference_every, [0.0]
    for step in range(1, STEPS + 1):
        reset = (step - 1) // every * every if every else 0
        far = 2.45 if config.run.init_from and not reset else at[-1] - at[reset]
        stale, own = at[-1] - at[max(step - 1 - lag(step), 0)], rate(step) / LR * learns(step)
        at.append(at[-1] + own)
        kl = 1e-9 + 0.05 * far**2
        values = {
            "policy/kl_k1": kl,
            "mismatch/mean": 1e-6 + 1e-3 * stale,
            "optim/loss": 1e-6 - 0.08 * (3 / 8 * own + stale) + 0.1 * kl * bool(every),
            GRAD_NORM: (1 + 3 * far * bool(every)) * bool(own),
        }
        row = {name: value * noise.uniform(0.95, 1.05) for name, value in values.items()}
        yield row | {
            "step": step,
            "policy/kl_k3": kl,
            "optim/lr": rate(step),
            "updates/count": 4,
            "staleness/mean": lag(step),
        }


def found(config, rows, knows_schedule=True):
    """(step, metric) of each spike."""
    past, said = Baseline(config), []
    for row in rows:
        peers = past.peers(row) if knows_schedule else None
        lines = [line.split()[0] for line in spikes(row, past.recent, peers=peers)]
        limit = spiking_norm(past.recent, past.peers({"step": row["step"]}) if knows_schedule else None)
        assert (row[GRAD_NORM] >= limit) == (GRAD_NORM in lines), "run.on_spike=skip would decide otherwise"
        said += [(row["step"], name) for name in lines]
        past.add(row)
    return said


SCHEDULES = {
    "head start": (config_of(), {"rate": lambda step: LR * (step > 20)}),
    "head start, asynchronous": (config_of(), {"rate": lambda step: LR * (step > 20), "lag": lambda step: 4}),
    "head start, then warm-up": (
        config_of(),
        {"rate": lambda step: LR * min(max(step - 40, 0) / 20, 1), "lag": lambda step: 2},
    ),
    "warm-up": (config_of(), {"rate": lambda step: 5 * LR * min(step / 50, 1)}),
    "nothing to learn from at first": (config_of(), {"learns": lambda step: step > 25, "lag": lambda step: 1}),
    "engines run ahead during a pause": (config_of(), {"lag": lambda step: 5 if step % 50 == 1 else 1}),
    "a reset every other step": (config_of(reference_every=2), {}),
    "the first reset of a stage": (config_of(reference_every=25, init_from="earlier"), {}),
}


@pytest.mark.parametrize("name", SCHEDULES)
def test_a_scheduled_change_is_no_spike(name):
    config, schedule = SCHEDULES[name]
    assert found(config, steps(config, **schedule), knows_schedule=False), "the case shows nothing"
    assert found(config, steps(config, **schedule)) == []


@pytest.mark.parametrize(
    ("name", "step", "metric"),
    [
        ("head start", 21, "mismatch/mean"),  # of a synchronous run, which doesn't depend on the schedule
        ("head start, asynchronous", 30, "mismatch/mean"),
        ("head start, asynchronous", 36, GRAD_NORM),
        ("warm-up", 16, GRAD_NORM),
        ("warm-up", 20, "policy/kl_k1"),
        ("a reset every other step", 17, GRAD_NORM),
        ("a reset every other step", 18, GRAD_NORM),
        ("a reset every other step", 18, "optim/loss"),
        ("the first reset of a stage", 40, GRAD_NORM),
    ],
)
def test_a_real_spike_is_found_near_a_scheduled_change(name, step, metric):
    config, schedule = SCHEDULES[name]
    rows = [*steps(config, **schedule)]
    rows[step - 1][metric] *= 10_000
    assert found(config, rows) == [(step, metric)]


def test_a_replay_finds_the_runs_limit_from_what_an_incident_keeps():
    config = config_of(reference_every=100)
    rows = [*steps(config)][:90]
    kept = [{name: row[name] for name in MOVEMENT} for row in rows[:60]] + rows[60:]
    run, replay = (Baseline(config, one) for one in (rows, kept))
    limits = [spiking_norm(past.recent, past.peers({"step": 91})) for past in (run, replay)]
    assert limits[0] == limits[1] < math.inf
