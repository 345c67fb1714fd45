"""The critic's side of PPO: generalised advantages from values, whitening, and the value loss."""

import torch
from torch import Tensor

from megarl.algorithms.reductions import Ranks, Sums
from megarl.recipes.recipe import Recipe


def gae(
    recipe: Recipe, rewards: Tensor, values: Tensor, mask: Tensor, sequence: Tensor, of_turns: Tensor | None = None
) -> tuple[Tensor, Tensor]:
    """Return generalised advantages and returns of each response token (arXiv 1506.02438, equation 16), 0 off the mask.

    Args:
        rewards: f[S], the reward of each sequence, received at its last response token.
        values: f[T], the value of the state before each token.
        mask: f[T], 1 on response tokens; an environment's tokens between them are skipped.
        sequence: i64[T], which sequence each token belongs to, in order.
        of_turns: f[T], an environment's further rewards, each at the last token of its turn.

    Returns (advantages f[T], returns f[T]). The returns are values + advantages computed with `value_lambda`.
    """
    response = (mask > 0).nonzero().flatten()
    value = values[response]
    count = torch.bincount(sequence[response], minlength=len(rewards))
    order = count.argsort(descending=True, stable=True)
    last, lengths = (count.cumsum(0) - 1)[order], count[order]
    received = torch.zeros_like(value)
    received[last[lengths > 0]] = rewards[order][lengths > 0].to(values)
    if of_turns is not None:
        received += recipe.reward_coef * of_turns[response].to(values)
    active = torch.bincount(lengths, minlength=1).flip(0).cumsum(0).flip(0)[1:].tolist()  # responses longer than t
    advantage, target = torch.zeros_like(value), torch.zeros_like(value)
    later_value = later_advantage = later_target = value.new_zeros(len(lengths))
    value_lambda = recipe.gae_lambda if recipe.value_lambda is None else recipe.value_lambda
    for t, longer in enumerate(active):  # from the ends of all responses towards their beginnings
        here = last[:longer] - t
        delta = received[here] + recipe.gamma * later_value[:longer] - value[here]
        advantage[here] = delta + recipe.gamma * recipe.gae_lambda * later_advantage[:longer]
        target[here] = delta + recipe.gamma * value_lambda * later_target[:longer]
        later_value, later_advantage, later_target = value[here], advantage[here], target[here]
    advantages, returns = torch.zeros_like(values), torch.zeros_like(values)
    advantages[response], returns[response] = advantage, target + value
    return advantages, returns


def whiten(recipe: Recipe, advantages: Tensor, mask: Tensor, ranks: Ranks | None = None) -> Tensor:
    """f[T]: advantages with mean 0 and standard deviation 1 over the mask's tokens on all ranks; 0 off the mask."""
    sums = Sums(ranks)
    sums.add("advantages", advantages[mask > 0])
    sums.reduce()
    if "advantages" not in sums:
        return torch.zeros_like(advantages)
    mean, deviation = sums.mean("advantages"), sums.variance("advantages", recipe.std_ddof) ** 0.5
    return (advantages - mean) / (deviation + recipe.scale_eps) * mask


def value_loss(recipe: Recipe, values: Tensor, old_values: Tensor, returns: Tensor, weights: Tensor) -> Tensor:
    """Return the weighted sum over tokens of half the squared error, that of the clipped value if it is larger.

    All tensors are [T]. The weights are those of `sequence_weights`, 0 off the response. Clipping as in Schulman et
    al.'s implementation of PPO.
    """
    clipped = old_values + (values - old_values).clamp(-recipe.value_clip, recipe.value_clip)
    errors = torch.maximum((values - returns) ** 2, (clipped - returns) ** 2)
    return 0.5 * (torch.where(weights > 0, errors, 0.0) * weights).sum()
