"""Every mismatch correction that an error advises is accepted, and keeps the gradient at 8,192 tokens."""

import re

import pytest
import torch

from megarl.algorithms import loss
from megarl.config import load_config
from megarl.types import UserError

STALE, FP8 = ["schedule.max_staleness=1", "rollout.weight_update=carry_over"], ["rollout.kv_cache_dtype=fp8"]
ROWS, TOKENS = 32, 8192
WITH_RATIOS = ["grpo", "gspo", "gmpo", "cispo", "sapo", "kimi_k2"]  # one of each clip and proximal term


def gradient_weights(recipe, kl):
    """Each response's, if engine and learner differ by normal log-ratios with this KL per token."""
    noise = torch.randn(ROWS, TOKENS, generator=torch.Generator().manual_seed(0))
    learner, advantages = -torch.ones(ROWS, TOKENS), torch.arange(ROWS) % 2 * 2.0 - 1
    logprobs, engine = learner.clone().requires_grad_(), learner + kl - (2 * kl) ** 0.5 * noise
    loss(recipe, logprobs, learner, advantages, torch.ones(ROWS, TOKENS), rollout_logprobs=engine).backward()
    return logprobs.grad.sum(1)


@pytest.mark.parametrize("wanted", [STALE, FP8], ids=["stale", "fp8"])
@pytest.mark.parametrize("recipe", [*WITH_RATIOS, "{name: gspo, clip_high: 0.001}"])
def test_an_advised_correction_keeps_the_gradient_and_the_clip(recipe, wanted):
    plain = load_config("qwen3_30b_a3b", [f"recipe={recipe}"]).recipe
    with pytest.raises(UserError) as refused:
        load_config("qwen3_30b_a3b", [f"recipe={recipe}", *wanted])
    for alternative in str(refused.value).rpartition("; ")[2].split(" or "):
        advised = re.findall(r"recipe\.\w+=[\w.-]+", alternative)
        corrected = load_config("qwen3_30b_a3b", [f"recipe={recipe}", *wanted, *advised]).recipe
        assert (corrected.clip_low, corrected.clip_high) == (plain.clip_low, plain.clip_high)
        # A response's mean ratio is within about the KL of 1.
        torch.testing.assert_close(gradient_weights(corrected, 2.4e-3), gradient_weights(plain, 0), rtol=0.01, atol=0)


@pytest.mark.parametrize("wanted", [STALE, FP8], ids=["stale", "fp8"])
@pytest.mark.parametrize("recipe", ["grpo", "gspo", "rloo"])
def test_score_centering_is_a_correction_by_itself(recipe, wanted):
    overrides = [f"recipe={recipe}", "schedule.epochs=2", *wanted]
    with pytest.raises(UserError):
        load_config("qwen3_30b_a3b", overrides)
    assert load_config("qwen3_30b_a3b", [*overrides, "recipe.score_centering=true"]).recipe.mismatch == "none"
