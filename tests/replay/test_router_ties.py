"""A router's near-tie in a token that all prompts share changes every response, and is no fault of the engine.

The engine here is transformers in fp32, with the second and third expert of that token exchanged in the first layer.
"""

from contextlib import contextmanager
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM

from megarl.config import parse_config
from megarl.learner.checks.agreement import Probe
from megarl.learner.checks.mismatch_limits import MismatchError
from megarl.learner.learner import Learner
from megarl.loop.guard import EngineGuard, SuspectedMismatch
from megarl.models.family import read_hf_config
from megarl.types import Prompt, Rollout, Sample, SampleGroup

PROMPTS, LENGTH, RESPONSE = 24, 12, 6


@contextmanager
def exchanging(model):
    def exchange(router, inputs, outputs):
        logits, experts = outputs[0], outputs[2].clone()
        experts[1::LENGTH] = logits[1::LENGTH].argsort(descending=True)[:, [0, 2]]
        return logits, logits.gather(1, experts).softmax(-1), experts

    with model.model.layers[0].mlp.router.register_forward_hook(exchange):
        yield


@torch.no_grad()
def answered(model, beginning):
    """Random prompts with this beginning and random responses, with the model's log-probs."""
    tokens = torch.randint(2, 50, (PROMPTS, LENGTH), generator=torch.Generator().manual_seed(0))
    tokens[:, :2] = beginning
    logits = model(tokens).logits[:, -RESPONSE - 1 : -1]
    logprobs = logits.log_softmax(-1).gather(2, tokens[:, -RESPONSE:, None])[..., 0]
    versions = np.zeros(RESPONSE, np.int32)
    return [
        SampleGroup(Prompt("", "", ids[:-RESPONSE], "", ""), [Sample(0, ids[-RESPONSE:], own, "", "stop", versions)])
        for ids, own in zip(tokens.int().numpy(), logprobs.numpy(), strict=True)
    ]


@pytest.fixture(scope="module")
def learner(gpt_oss, mesh):
    config = parse_config({"model": {"path": str(gpt_oss), "precision": "bf16"}, "data": {"train": "arithmetic"}})
    return Learner(config, config.recipe, read_hf_config(gpt_oss), mesh)


@pytest.fixture(scope="module")
def engine(gpt_oss):
    return AutoModelForCausalLM.from_pretrained(gpt_oss, dtype=torch.bfloat16).float()


def mismatch_of(learner, groups):
    found = {}
    Probe(learner.config, learner, Rollout(groups), judge=lambda of_engines, _: found.update(of_engines))
    return found[0].mean


def with_gap(learner, engine, low, high):
    """Yield samples that exceed the limit for exchanged experts whose logits are so far apart."""
    beginnings, seen = torch.cartesian_prod(torch.arange(2, 50), torch.arange(2, 50)), []
    router = engine.model.layers[0].mlp.router
    with torch.no_grad(), router.register_forward_hook(lambda _, __, outputs: seen.append(outputs[0][1::2])):
        engine(beginnings)
    ordered = seen[0].sort(descending=True).values
    gaps = ordered[:, 1] - ordered[:, 2]
    for beginning in beginnings[(low <= gaps) & (gaps < high)]:
        with exchanging(engine):
            groups = answered(engine, beginning)
        if mismatch_of(learner, groups) > 0.12:
            yield groups


def guarded(learner, groups):
    """Check a step until it is accepted. Any larger probe has the same beginning. Returns what the run has said."""
    job = SimpleNamespace(
        config=learner.config, done=0, stop=SimpleNamespace(reason=0), log=mock.Mock(), store=mock.Mock()
    )
    source = mock.Mock(**{"larger_probe.return_value": groups})
    guard = EngineGuard(job, source, mock.Mock(**{"keep.return_value": ""}))
    for _ in range(3):
        try:
            Probe(learner.config, learner, Rollout(groups), judge=guard.judge)
        except SuspectedMismatch as suspicion:
            guard.resolve(suspicion, learner, Rollout(groups))
        else:
            with pytest.raises(SuspectedMismatch):  # the next step is judged on its own
                Probe(learner.config, learner, Rollout(groups), judge=guard.judge)
            return [call.args[0] for call in job.log.say.call_args_list]
    raise AssertionError("the step never ends")


def test_a_near_tie_costs_only_the_samples_and_leaves_the_routers_as_they_were(learner, engine):
    ties = with_gap(learner, engine, 0, 0.015)
    for groups in [next(ties) for _ in range(8)]:
        before = mismatch_of(learner, groups)
        (said,) = guarded(learner, groups)
        assert (
            "near-ties in MoE routing broken differently" in said and "within the limit" in said and "alarm" not in said
        )
        assert mismatch_of(learner, groups) == before


def test_an_engine_that_overturns_a_clear_choice_is_wrong(learner, engine):
    with pytest.raises(MismatchError, match="a restart has not helped"):
        guarded(learner, next(with_gap(learner, engine, 0.2, 0.3)))


@pytest.mark.parametrize("has_tie", [False, True])
def test_no_tie_excuses_a_fault_just_over_the_limit(learner, engine, has_tie):
    groups = next(with_gap(learner, engine, 0, 0.015)) if has_tie else answered(engine, torch.tensor([5, 7]))
    for group in groups:
        group.samples[0].rollout_logprobs += np.float32([0.105, -0.105] * (RESPONSE // 2))
    with pytest.raises(MismatchError, match="a restart has not helped"):
        guarded(learner, groups)
