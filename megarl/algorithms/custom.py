"""The parts of a recipe that are functions of the user's own, named `module:function`."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from megarl.algorithms.recipe import Recipe
from megarl.plugins.loader import Unusable, first_line, load_function, own_line
from megarl.types import UserError

TOKENS = 64  # number of tokens on which an objective is tried


def own_advantages(name: str, *of_samples: Any) -> Tensor:
    """f64[S]: the advantages that the user's function gives to the samples of a step that have a verdict.

    `of_samples`: rewards, prompts, correct, lengths. Raises UserError if the function returns anything else.
    """
    found = _called("recipe.advantage", name, *of_samples).double()
    if not found.isfinite().all():
        raise UserError(f"recipe.advantage={name} gave {found[~found.isfinite()][0]} among its advantages")
    return found


def own_objective(name: str, logprobs: Tensor, log_ratio: Tensor, advantages: Tensor) -> Tensor:
    """f[T]: what to maximise for each token, by the user's function. Raises UserError for another shape."""
    return _called("recipe.token_objective", name, logprobs, log_ratio, advantages)


def check_own(recipe: Recipe) -> None:
    """Try the user's functions. Raises UserError if one can't be imported or fails, or if an objective isn't per token.

    If an objective looked at other tokens, its gradient would depend on which tokens are on the same rank.
    """
    generator = torch.Generator().manual_seed(0)
    if name := recipe.advantage:
        prompts, rewards = torch.tensor([0, 0, 0, 1, 1, 1]), torch.tensor([1.0, 0, 0, 1, 1, 1], dtype=torch.float64)
        own_advantages(name, rewards, prompts, rewards > 0, torch.tensor([3, 1, 4, 1, 5, 9]))
    if name := recipe.token_objective:
        logprobs, log_ratio, advantages = torch.randn(3, TOKENS, generator=generator)
        given = [-logprobs.abs(), 0.1 * log_ratio, advantages]
        moved = [x.requires_grad_() for x in given[:2]]
        whole = own_objective(name, *given)
        slopes = torch.autograd.grad(whole.sum(), moved, allow_unused=True) if whole.requires_grad else ()
        if not any(slope is not None and slope.any() for slope in slopes) or not whole.isfinite().all():
            raise UserError(
                f"recipe.token_objective={name} gives no learning signal: it must be finite, with a nonzero gradient "
                "with respect to logprobs or log_ratio"
            )
        parts = [own_objective(name, *part) for part in zip(*(x.split(TOKENS // 4) for x in given), strict=True)]
        if not torch.allclose(torch.cat(parts), whole, rtol=1e-5, atol=1e-6):
            raise UserError(
                f"recipe.token_objective={name}: a token's value depends on other tokens, so the gradient would "
                "depend on the sharding; compute it elementwise, and batch statistics in recipe.advantage"
            )


def _called(setting: str, name: str, *arguments: Any) -> Tensor:
    try:
        found = load_function(setting, name)(*arguments)
    except Unusable as reason:
        raise UserError(str(reason)) from None
    except Exception as error:
        raise UserError(
            f"{setting}={name} fails: {type(error).__name__}{own_line(error)}: {first_line(error)}"
        ) from error
    shape = arguments[0].shape
    if not isinstance(found, Tensor) or found.shape != shape:
        what = f"{tuple(found.shape)}" if isinstance(found, Tensor) else type(found).__name__
        raise UserError(f"{setting}={name} must return a tensor of {tuple(shape)} numbers, and returned {what}")
    return found
