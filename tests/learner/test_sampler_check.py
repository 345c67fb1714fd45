"""The check of an engine's sampler finds biased ones, and true samples pass however they are rewarded."""

import math
from copy import deepcopy
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest

from megarl.config import parse_config
from megarl.learner.checks.mismatch_limits import Mismatch, MismatchError
from megarl.learner.checks.probe_samples import _first_samples_of_engines
from megarl.learner.checks.sampler_check import BETS, Z_LIMIT, Draws, surprisal_cap
from megarl.loop.guard import BiasedSampler, EngineGuard
from megarl.types import Rollout, Sample, SampleGroup

VOCABULARY = 200
CAP = surprisal_cap(VOCABULARY)
SAMPLERS = {  # the policy's probabilities -> those that the engine draws from
    "a tenth are one token": lambda p: 0.9 * p + 0.1 * np.eye(VOCABULARY)[0],
    "too cold": lambda p: p ** (1 / 0.8),
    "too hot": lambda p: p ** (1 / 1.2),
    "top-k": lambda p: p * (p >= np.sort(p)[:, [-5]]),
    "greedy": lambda p: p * (p == p.max(1, keepdims=True)),
}


def drawn(random, sampler, tokens, spread=3.0):
    p = np.exp(spread * random.standard_normal((tokens, VOCABULARY)))
    p /= p.sum(1, keepdims=True)
    cumulative = sampler(p).cumsum(1)
    ids = (cumulative < random.random((tokens, 1)) * cumulative[:, -1:]).sum(1)
    differences = np.minimum(-np.log(p[np.arange(tokens), ids]), CAP) + (p * np.log(p)).sum(1)
    return Mismatch(0.0, tokens, 1, Draws(tokens, differences.sum(), np.square(differences).sum()), CAP)


def test_the_chance_of_a_false_stop_in_10000_steps_of_64_engines_is_below_a_thousandth():
    assert 10_000 * 64 * 2 * len(BETS) * math.exp(-(Z_LIMIT**2) / 2) < 1e-3


@pytest.mark.parametrize("tokens, best", [(10**4, 6.590), (10**6, 7.810), (10**9, 7.994)])
def test_the_z_score_is_that_of_the_best_bet_which_nears_the_usual_one(tokens, best):
    """The usual z-score is 8. The best bet is e / (e + s). A grid of ratio √2 loses about 1.5% of its z-score."""
    difference = 8 * tokens**0.5
    e, s = difference / CAP, tokens / CAP**2
    assert math.sqrt(2 * (e - s * math.log1p(e / s))) == pytest.approx(best, abs=1e-3)
    assert 0.98 * best < Draws(tokens, difference, tokens).z_score(CAP) <= best


def test_a_small_difference_is_no_bias():
    draws = Draws(10**6, 40_000.0, 10.0**6).allowing(0.05)
    assert draws.z_score(CAP) > Z_LIMIT and not draws.is_biased(CAP)


@pytest.mark.parametrize("spread", [0.1, 3.0, 30.0])  # the last is nearly greedy, with rare surprises
def test_true_samples_pass(spread):
    random, guard = np.random.default_rng(0), EngineGuard(None, None, None)
    for step in range(200):
        guard.judge({0: drawn(random, lambda p: p, 8 if step % 2 else 256, spread)}, 1e-3)
    assert guard._draws[0].tokens > 0 and guard._draws[0].allowing(0).z_score(CAP) < 4


@pytest.mark.parametrize("sampler", SAMPLERS)
def test_a_biased_engine_is_restarted_and_then_stops_the_run(sampler):
    config = parse_config({"model": {"path": "m", "precision": "bf16"}, "data": {"train": "arithmetic"}})
    job, source = SimpleNamespace(config=config, done=0, log=mock.Mock(), store=mock.Mock()), mock.Mock()
    random, guard = np.random.default_rng(0), EngineGuard(job, source, mock.Mock())
    with pytest.raises(MismatchError, match="tokens of rollout engine 1 don't follow .* a restart has not helped"):
        for _ in range(40):
            try:
                guard.judge({0: drawn(random, lambda p: p, 256), 1: drawn(random, SAMPLERS[sampler], 256)}, 0.1)
            except BiasedSampler as suspicion:
                guard.resolve(suspicion, None, None)
    assert source.restart.call_count == 1 and all(call.args[0] == {1} for call in source.discard.call_args_list)


def test_whether_a_sample_is_judged_does_not_depend_on_its_reward():
    def sample(index, seed):
        return Sample(index, np.zeros(150, np.int32), np.zeros(150, np.float32), "", "stop", np.zeros(150), seed=seed)

    def seeds(rollout, free=()):
        chosen = _first_samples_of_engines(rollout, None, {id(x) for x in rollout.samples if x.seed in free}, spare=1)
        return {x.seed for group in chosen for x in group.samples}

    groups = [SampleGroup(None, [sample(0, seed), sample(1, seed + 1)]) for seed in (30, 10, 20)]
    filtered = deepcopy(groups)
    filtered[1].unused.append(filtered[1].samples.pop(0))
    assert seeds(Rollout(groups)) == seeds(Rollout(filtered[:1], replaced=filtered[1:])) == {10, 11, 20}
    assert seeds(Rollout(groups), free={10, 21}) == {10, 11, 20}  # its own place in the update doesn't matter
    assert seeds(Rollout(groups), free={20, 21, 31}) == {10, 11, 20, 21, 30}
