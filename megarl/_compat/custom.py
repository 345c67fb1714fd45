"""Calls of a custom advantage or objective by its name, with all arguments by position."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from megarl.plugins.loader import Unusable, first_line, load_function
from megarl.types import UserError

TOKENS = 64


def own_advantages(name: str, *of_samples: Any) -> Tensor:
    found = _called("recipe.advantage", name, *of_samples).double()
    if not found.isfinite().all():
        raise UserError(f"recipe.advantage={name} gave {found[~found.isfinite()][0]} among its advantages")
    return found


def own_objective(name: str, logprobs: Tensor, log_ratio: Tensor, advantages: Tensor) -> Tensor:
    return _called("recipe.token_objective", name, logprobs, log_ratio, advantages)


def _called(key: str, name: str, *arguments: Any) -> Tensor:
    try:
        found = load_function(key, name)(*arguments)
    except Unusable as reason:
        raise UserError(str(reason)) from None
    except Exception as error:
        raise UserError(f"{key}={name} fails: {type(error).__name__}: {first_line(error)}") from error
    if not isinstance(found, Tensor) or found.shape != arguments[0].shape:
        raise UserError(f"{key}={name} must return a tensor of {tuple(arguments[0].shape)} numbers")
    return found
