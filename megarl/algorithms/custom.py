"""The parts of a recipe that are functions of the user's own, named `module:function`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from megarl.algorithms.recipe import Recipe
from megarl.algorithms.tokens import Tokens
from megarl.ops.transfer import upload
from megarl.plugins.calls import Offered, UserFunction, check_settings, with_metrics
from megarl.types import Metrics, UserError

OF_CREDIT = ("rewards", "prompts", "correct", "lengths")
OF_ROLLOUT = (  # megarl/rollout/selection.py computes these
    *("step", "truncated", "terms", "rows", "row_ids", "task_names", "responses"),
    *("token_ids", "rollout_logprobs", "turn_rewards"),
)
OF_TOKENS = ("logprobs", "log_ratio", "advantages")
ARGUMENTS = {  # field -> what its function may ask for, and what it may take by position
    "filter": ((*OF_CREDIT, *OF_ROLLOUT), ()),
    "advantage": ((*OF_CREDIT, *OF_ROLLOUT, "kept"), OF_CREDIT),
    "token_objective": ((*OF_TOKENS, "entropy", "ref_logprobs"), OF_TOKENS),
}
TRIED_LENGTHS = (1, 8, 16, 32)  # of the responses on which an objective is tried


def own_function(recipe: Recipe, field: str) -> UserFunction:
    known, ordered = ARGUMENTS[field]
    return UserFunction(f"recipe.{field}", getattr(recipe, field), known, recipe.arguments, ordered)


def own_functions(recipe: Recipe) -> list[UserFunction]:
    return [own_function(recipe, field) for field in recipe.functions]


def own_filter(recipe: Recipe, offered: Offered, count: int) -> tuple[list[bool], Metrics]:
    """Return which of a group's `count` samples with a verdict the user's function keeps, and its metrics."""
    function = own_function(recipe, "filter")
    result, metrics = with_metrics(function(offered))
    found = _as_tensor(result)
    if found is None or found.dtype != torch.bool or found.shape not in ((), (count,)):
        what = _described(result) + ("" if found is None else f" of {found.dtype}")
        raise UserError(f"{function} must return one bool, or one for each of {count} samples, and returned {what}")
    return found.expand(count).tolist(), function.metrics(metrics)


def step_advantages(recipe: Recipe, offered: Offered) -> tuple[Tensor | list[Tensor], Metrics]:
    """Return what the user's function gives to the samples of a step that have a verdict, and its metrics.

    The advantages are f64[S], or for each sample f64[length], those of the tokens that the policy sampled.
    """
    function, count = own_function(recipe, "advantage"), len(offered["rewards"]())
    result, metrics = with_metrics(function(offered))

    def checked(values: Any, size: int, where: str = "") -> Tensor:
        found = _of_size(function, values, _as_tensor(values, torch.float64), size, where)
        if not found.isfinite().all():
            hint = "; a term is NaN for responses that it hasn't scored" * ("terms" in function.asks)
            raise UserError(f"{function} gave {found[~found.isfinite()][0]} among its advantages{hint}")
        return found

    first = _as_tensor(result[0]) if isinstance(result, list | tuple) and len(result) == count else None
    if first is None or not first.dim() or (lengths := offered["lengths"]()) is None:
        return checked(result, count), function.metrics(metrics)
    if recipe.ratio == "sequence":
        raise UserError(
            f"{function} gives an advantage to each token, but recipe.ratio=sequence gives all tokens of a response "
            f"the same gradient weight; use {'another clip' if recipe.clip == 'token_log' else 'ratio=sequence_token'}"
        )
    of_tokens = [checked(result[i], size, f" for the tokens of sample {i}") for i, size in enumerate(lengths.tolist())]
    return of_tokens, function.metrics(metrics)


def response_places(mask: Tensor, sequence: Tensor, order: Tensor | None = None) -> list[Tensor]:
    """Return, for each response, i64[R] on the CPU: where its tokens in the loss are in these flattened tensors.

    `order` sorts all tokens by sequence, and within one as they were sampled; by default they are so within each.
    """
    places, sequence = (mask.flatten().cpu() > 0).nonzero().flatten(), sequence.flatten().cpu()
    places = places[(sequence if order is None else order.flatten())[places].argsort(stable=True)]
    return [*places.split(sequence[places].unique_consecutive(return_counts=True)[1].tolist())]


def objective_values(recipe: Recipe, tokens: Tokens, log_ratio: Tensor, advantages: Tensor) -> Tensor:
    """f[T]: what to maximise for each token, by the user's function.

    The function gets one response at a time, so its gradient can't depend on what else is in the micro-batch.
    """
    responses = response_places(tokens.mask, tokens.sequence) if tokens.responses is None else tokens.responses
    if not responses:
        return torch.zeros_like(log_ratio)
    columns = {"logprobs": tokens.logprobs, "log_ratio": log_ratio, "advantages": advantages, "entropy": tokens.entropy}
    function = own_function(recipe, "token_objective")
    results = by_response(function, columns | {"ref_logprobs": tokens.ref_logprobs}, responses)
    values = torch.cat([value for value, _ in results]).to(log_ratio.dtype)
    return torch.zeros_like(log_ratio).index_copy(0, upload(torch.cat(responses), values.device), values)


def by_response(
    objective: UserFunction, columns: Mapping[str, Tensor | None], responses: list[Tensor]
) -> Iterator[tuple[Tensor, Mapping[str, Any] | None]]:
    """Yield an objective's values f[R] and metrics for each of `response_places`. `columns`: its arguments, f[T]."""
    if not responses:
        return
    given, sizes = {name: values for name, values in columns.items() if values is not None}, [*map(len, responses)]
    places = upload(torch.cat(responses), given["logprobs"].device)
    parts = {name: values.index_select(0, places).split(sizes) for name, values in given.items()}
    for i, size in enumerate(sizes):
        result, metrics = with_metrics(objective({name: own[i].clone for name, own in parts.items()}))
        yield _of_size(objective, result, result if isinstance(result, Tensor) else None, size), metrics


def check_own(recipe: Recipe, tracks_kl: bool = False) -> None:
    """Import the user's functions, and try those that need no data. Raises UserError.

    `tracks_kl`: whether the run has a reference even if the recipe has no KL term.
    """
    check_settings(functions := own_functions(recipe), recipe.arguments)
    for function in functions:
        function.explain()
    if recipe.advantage and not reads_rollout(recipe):
        prompts, rewards = torch.tensor([0, 0, 0, 1, 1, 1]), torch.tensor([1.0, 0, 0, 1, 1, 1], dtype=torch.float64)
        given = rewards, prompts, rewards > 0, torch.tensor([3, 1, 4, 1, 5, 9])
        step_advantages(recipe, {name: values.clone for name, values in zip(OF_CREDIT, given, strict=True)})
    if recipe.token_objective:
        _try_objective(recipe, tracks_kl or recipe.needs_reference)


def reads_rollout(recipe: Recipe) -> bool:
    """Whether the recipe has a filter, or an advantage that asks for more than the four tensors of OF_CREDIT."""
    if recipe.filter or not recipe.advantage:
        return bool(recipe.filter)
    function = own_function(recipe, "advantage")
    return any(map(function.takes, (*OF_ROLLOUT, "kept")))


def _try_objective(recipe: Recipe, has_reference: bool) -> None:
    function = own_function(recipe, "token_objective")
    if "ref_logprobs" in function.required and not has_reference:
        raise UserError(f"{function} takes ref_logprobs, but the run has no reference model; set run.track_kl=true")
    noise = torch.randn(5, sum(TRIED_LENGTHS), generator=torch.Generator().manual_seed(0))
    moved = {"logprobs": -noise[0].abs(), "log_ratio": 0.1 * noise[1], "entropy": noise[2].abs()}
    sequence = torch.repeat_interleave(torch.tensor(TRIED_LENGTHS))
    moved["log_ratio"][sequence >= 2] *= 1e-4  # within the clip range of a sequence's ratio
    if recipe.old_policy != "rollout":
        moved["log_ratio"][sequence == 3] = 0  # as in every step's first update
    columns = {name: values.requires_grad_() for name, values in moved.items()}
    columns["advantages"] = noise[3] if recipe.advantage else torch.tensor([0.5, -0.5, 2.0, -2.0])[sequence]
    columns |= {"ref_logprobs": -noise[4].abs()} if has_reference else {}
    results = [*by_response(function, columns, response_places(torch.ones_like(sequence), sequence))]
    for _, metrics in results:
        function.metrics(metrics)
    total = torch.cat([values for values, _ in results]).sum()
    try:
        slopes = torch.autograd.grad(total, [*moved.values()], materialize_grads=True) if total.requires_grad else ()
    except RuntimeError as error:
        raise UserError(f"{function} fails in the backward pass: {str(error).splitlines()[0]:.200}") from None
    if not all(values.isfinite().all() for values in (total, *slopes)):
        raise UserError(
            f"{function} gave a NaN or Inf value or gradient, on responses of {TRIED_LENGTHS} tokens; on-policy, "
            "log_ratio is exactly 0"
        )
    if not any(slope.any() for slope in slopes):
        raise UserError(
            f"{function} gives no learning signal: on one response, it must have a nonzero gradient with respect to "
            "logprobs, log_ratio or entropy; statistics of the batch belong in recipe.advantage"
        )


def _of_size(function: UserFunction, result: Any, found: Tensor | None, size: int, where: str = "") -> Tensor:
    if found is None or found.shape != (size,):
        what = _described(result)
        raise UserError(f"{function} must return a tensor of {(size,)} numbers{where}, and returned {what}")
    return found


def _as_tensor(result: Any, dtype: torch.dtype | None = None) -> Tensor | None:
    try:
        return torch.as_tensor(result, dtype=dtype).detach().cpu()
    except (TypeError, ValueError, RuntimeError):
        return None


def _described(result: Any) -> str:
    if hasattr(result, "shape"):
        return f"{tuple(result.shape)}"
    return type(result).__name__ + (f" of length {len(result)}" if isinstance(result, list | tuple) else "")
