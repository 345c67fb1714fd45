"""When a mismatch costs samples, an engine or the run; and that rounding in a top-2 MoE never costs the last two."""

import math
from contextlib import contextmanager, nullcontext
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest

from megarl.config import load_config, parse_config
from megarl.learner.checks.agreement import Probe
from megarl.learner.checks.mismatch_limits import Mismatch, MismatchError, entropy_factor, mismatch_limit
from megarl.learner.learner import Learner
from megarl.loop.guard import EngineGuard, SuspectedMismatch
from megarl.models.family import read_hf_config
from megarl.models.weights import manifest
from megarl.rollout.controller import LARGER_PROBE_PROMPTS
from megarl.rollout.engines.messages import Request, Sampling
from megarl.rollout.engines.pool import RolloutPool
from megarl.types import Prompt, Rollout, SampleGroup

LIMIT, FINE = 0.1, Mismatch(0.02, 32, 1)
DENSE = SimpleNamespace(arch=SimpleNamespace(experts=None))


class Checked:
    """A guard whose source only counts, and whose larger probes give `larger()`."""

    def __init__(self, larger):
        config = parse_config({"model": {"path": "m", "precision": "bf16"}, "data": {"train": "arithmetic"}})
        job = SimpleNamespace(config=config, done=0, stop=SimpleNamespace(reason=0), log=mock.Mock(), store=mock.Mock())
        self.source, evidence = mock.Mock(), mock.Mock(**{"keep.return_value": ""})
        self.guard = EngineGuard(job, self.source, evidence)
        self.guard._measure = lambda learner, rollout: larger()

    def step(self, attempt):
        """`attempt()`: the mismatch of each engine, every time that the step is sampled."""
        for _ in range(10):
            try:
                return self.guard.judge(attempt(), LIMIT)
            except SuspectedMismatch as suspicion:
                self.guard.resolve(suspicion, DENSE, None)
        raise AssertionError("the step never ends")


@pytest.mark.parametrize(
    ("mismatch", "steps", "stops"),
    [
        (Mismatch(0.19, 32, 1), 8, False),
        (Mismatch(0.19, 32, 1), 9, True),  # in every step
        (Mismatch(0.19, 128, 4), 3, True),
        (Mismatch(0.19, 512, 16), 1, True),  # in many prompts
        (Mismatch(2.0, 32, 1), 1, True),
        (Mismatch(math.nan, 32, 1), 1, True),
    ],
)
def test_samples_that_differ_although_larger_probes_agree_pass_only_as_far_as_chance_goes(mismatch, steps, stops):
    checked = Checked(lambda: {1: FINE})
    with pytest.raises(MismatchError, match="engine 1 .* a restart has not helped") if stops else nullcontext():
        for _ in range(steps):
            checked.step(lambda: {0: FINE, 1: mismatch})
    assert checked.source.restart.call_count == stops
    assert all(call.args[0] == {1} for call in checked.source.discard.call_args_list)


@pytest.mark.parametrize(("surprisal", "is_wrong"), [(0.6, True), (2.9, False), (math.nan, True)])
def test_fp8s_limit_rises_with_the_entropy(surprisal, is_wrong):
    config = load_config("qwen3_4b", ["rollout.quantization=fp8_per_block", "recipe.mismatch=token_tis"])
    mismatch = Mismatch(0.25, 512, 16, limit_factor=entropy_factor(config, surprisal))
    checked = Checked(lambda: {0: mismatch})
    with pytest.raises(SuspectedMismatch) if is_wrong else nullcontext():
        checked.guard.judge({0: mismatch}, mismatch_limit(config))
    assert entropy_factor(config, 100.0) == 2
    assert entropy_factor(config.with_settings(rollout={"max_logprob_difference": 0.2}), 2.9) == 1
    assert entropy_factor(load_config("qwen3_4b"), 2.9) == 1


def test_an_engine_that_a_restart_has_cured_may_be_restarted_again():
    wrong = Mismatch(0.5, 32, 1)
    checked = Checked(lambda: {0: wrong})
    for _ in range(3):
        checked.step(iter([{0: wrong}, {0: FINE}]).__next__)
    assert checked.source.restart.call_count == 3


@contextmanager
def served(model, mesh, folder, temperature=1.0):
    """A bf16 learner, its engine, and what measures their mismatch in responses of eight tokens to random prompts."""
    rng, sampling = np.random.default_rng(0), Sampling(temperature, 1.0, 0, 8)
    config = parse_config(
        {
            "model": {"path": str(model), "precision": "bf16"},
            "data": {"train": "arithmetic", "max_prompt_tokens": 16},
            "rollout": {"max_response_tokens": 8, "temperature": temperature},
            "learner": {"micro_batch_tokens": 1024},
        }
    )
    learner = Learner(config, config.recipe, read_hf_config(model), mesh, temperature=temperature)

    def measured(prompts, samples, apart):
        asked = [Prompt("", "", rng.integers(2, 16, rng.integers(4, 9), np.int32), "", "") for _ in range(prompts)]
        requests = [Request(one.token_ids.tolist(), int(rng.integers(2**62))) for one in asked for _ in range(samples)]
        responses, found = iter(pool.run(pool.generate(requests, sampling, samples))), {}
        groups = [SampleGroup(one, [next(responses).as_sample(i) for i in range(samples)]) for one in asked]
        for engine, group in enumerate(groups if apart else ()):
            for sample in group.samples:
                sample.engine = engine
        Probe(config, learner, Rollout([], probe=groups), judge=lambda of_engines, _: found.update(of_engines))
        return found

    with RolloutPool(config, folder, manifest(learner.arch)) as pool:
        pool.update_weights(learner.hf_weights(), 0)
        yield learner, pool, measured


@pytest.mark.full
@pytest.mark.processes
def test_2000_probes_of_a_top_2_moe_in_bf16_stop_nothing(qwen3_5_moe_text, mesh, tmp_path, without_torchvision):
    """Each is a prompt with four responses of eight tokens. They are sampled and scored at once, each as an engine."""
    with served(qwen3_5_moe_text, mesh, tmp_path) as (_, _, measured):
        probes, checked = measured(2000, 4, apart=True), Checked(lambda: measured(LARGER_PROBE_PROMPTS, 1, apart=False))
        means = np.array([mismatch.mean for mismatch in probes.values()])
        over = (means > LIMIT).sum()
        print(f"{over} of {len(probes)} probes are over the limit; mean {means.mean():.3f}, largest {means.max():.2f}")
        for mismatch in probes.values():
            checked.step({0: mismatch}.copy)  # the same seeds give the same samples again
    assert len(probes) == 2000 and over > 0, "no probe would have stopped a run"
    assert checked.source.larger_probe.call_count == over and not checked.source.restart.called


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize("temperature", [0.01, 0.2])
def test_at_a_low_temperature_rounding_passes_and_a_wrong_tensor_is_found(
    qwen3_5_moe_text, mesh, tmp_path, without_torchvision, temperature
):
    with served(qwen3_5_moe_text, mesh, tmp_path, temperature) as (learner, pool, measured):
        limit, weights = mismatch_limit(learner.config), {name: one.clone() for name, one in learner.hf_weights()}
        right = [measured(LARGER_PROBE_PROMPTS, 1, apart=False)[0].mean for _ in range(5)]
        wrong = {}
        for version, end in enumerate(("out_proj.weight", "o_proj.weight", "shared_expert.down_proj.weight"), 1):
            name = next(name for name in weights if name.endswith(end))
            pool.update_weights(iter((weights | {name: weights[name].roll(1, 0)}).items()), version)
            wrong[name] = measured(LARGER_PROBE_PROMPTS, 1, apart=False)[0].mean
    print(f"limit {limit:g}; right {right}; wrong {wrong}")
    assert max(right) < limit < min(wrong.values())
