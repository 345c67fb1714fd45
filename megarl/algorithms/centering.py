"""Score centering (Marek and Ryabinin, arXiv 2609.20807): cancels the drift of the policy towards another sampler.

A token's objective has the gradient A w s: its advantage, an importance weight, and the score s, which is the gradient
of its log-prob. Unless the policy itself has sampled, w s isn't 0 on average, so even a constant advantage moves the
policy. Centering subtracts that average. Only the sampler's likeliest tokens are known. On the others, the tail, it is
taken to be proportional to the policy, so that they all have one weight (appendix A).
"""

import torch
from torch import Tensor

from megarl.algorithms.mismatch import token_weights
from megarl.algorithms.tokens import Tokens
from megarl.ops.rules import LOG_RATIO_LIMIT
from megarl.recipes.clips import CLIP_RULES
from megarl.recipes.recipe import Recipe

LEAST_TAIL = 1e-6  # the paper's floor of a tail's probability, which float32 may round to 0 or less


def expected_objective(recipe: Recipe, tokens: Tokens, log_ratio: Tensor, advantages: Tensor) -> Tensor:
    """f[T]: zeros, whose gradient is the mean of A w s over the tokens that the sampler might have drawn instead.

    `log_ratio` is that of `loss.log_ratio_of`. A response's weight, such as that of seq_tis or GSPO, is a constant
    factor, as in the authors' code.
    """
    assert tokens.top_logprobs is not None and tokens.rollout_top_logprobs is not None, "centering needs top log-probs"
    is_possible = (tokens.rollout_top_logprobs > -torch.inf) & (tokens.top_logprobs > -torch.inf)
    is_listed = is_possible & (tokens.mask > 0)[:, None]
    top_logprobs = torch.where(is_listed, tokens.top_logprobs, 0.0)
    policy = _with_tail(top_logprobs.detach(), is_listed)
    sampler = _with_tail(tokens.rollout_top_logprobs, is_listed)
    old = policy if tokens.old_top_logprobs is None else _with_tail(tokens.old_top_logprobs, is_listed)

    if recipe.ratio.startswith("sequence"):
        log_ratios = log_ratio.detach()[:, None].expand_as(policy)
    else:
        log_ratios = policy - (sampler if recipe.old_policy == "rollout" else old)
    mass = sampler.exp() * _clip_weights(recipe, policy, log_ratios, advantages[:, None].expand_as(policy))
    if recipe.mismatch.startswith("token"):
        mass = mass * token_weights(recipe, old - sampler)
    elif tokens.correction is not None:
        mass = mass * tokens.on_mask(tokens.correction)[:, None]

    # The policy's own mean score is 0, so its tail's part is minus the listed tokens' part.
    residual = mass[:, :-1] - mass[:, -1:] * (policy[:, :-1] - policy[:, -1:]).exp()
    scores = top_logprobs - top_logprobs.detach()
    return advantages * (torch.where(is_listed, residual, 0.0) * scores).sum(1)


def reads_old_top_logprobs(recipe: Recipe) -> bool:
    """Return whether the weights that the recipe centers depend on the trainer's old log-probs of single tokens."""
    has_token_weights = recipe.ratio == "token" or recipe.mismatch.startswith("token")
    return recipe.score_centering and recipe.old_policy == "trainer" and has_token_weights


def _with_tail(logprobs: Tensor, is_listed: Tensor) -> Tensor:
    """f[T, k + 1]: the log-probs of the listed tokens, 0 for unlisted entries, and that of all other tokens."""
    logprobs = torch.where(is_listed, logprobs, 0.0)
    tail = 1 - (logprobs.exp() * is_listed).sum(1, keepdim=True)
    return torch.cat([logprobs, tail.clamp(min=LEAST_TAIL).log()], dim=1)


def _clip_weights(recipe: Recipe, logprobs: Tensor, log_ratios: Tensor, advantages: Tensor) -> Tensor | float:
    """Return the weight that the recipe's ratio and clip give to each score: the slope of their surrogate."""
    if recipe.ratio == "none":
        return 1.0
    with torch.enable_grad():
        change = torch.zeros_like(logprobs, requires_grad=True)
        changed_ratios = (log_ratios + change).clamp(max=LOG_RATIO_LIMIT)
        surrogate = CLIP_RULES[recipe.clip].surrogate(recipe, logprobs + change, changed_ratios, advantages)
        (slope,) = torch.autograd.grad(surrogate.value.sum(), change)
    return slope
