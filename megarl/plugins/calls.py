"""Calls a user's filter, advantage, objective or callback with the arguments that its parameters name."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from copy import deepcopy
from difflib import get_close_matches
from functools import cache
from inspect import Parameter, signature
from statistics import fmean
from typing import Any

from megarl.plugins.loader import Unusable, first_line, load_function, own_line
from megarl.runtime.terminal import note, warn
from megarl.types import Metrics, UserError

Offered = Mapping[str, Callable[[], Any]]  # argument -> what computes it, if a function asks for it


class UserFunction:
    """The function that the config's `key` names. Every failure is a UserError of one line that names it.

    `known`: all arguments of its kind of function. `settings`: values from the config, for parameters of those names.
    `ordered`: the arguments that earlier releases passed by position, under whatever names.
    """

    def __init__(
        self, key: str, name: str, known: Sequence[str], settings: Mapping[str, Any] | None, ordered: Sequence[str] = ()
    ) -> None:
        self.key, self.name, self.known, settings = key, name, known, settings or {}
        try:
            self._function = load_function(key, name)
        except Unusable as reason:
            raise UserError(str(reason)) from None
        try:
            parameters = [*signature(self._function).parameters.values()]
        except ValueError:  # compiled
            parameters = [Parameter("arguments", Parameter.VAR_POSITIONAL)]
        others = _in_places_of(ordered, parameters, settings)
        self._ordered = ordered if others is not None and _are_renamed(others.values(), {*known} - {*ordered}) else ()
        self._others = {one.name: usual for usual, one in (others or {}).items()}
        placed = [one.name for one in parameters if one.kind <= one.POSITIONAL_OR_KEYWORD][: len(self._ordered)]
        named = [one for one in parameters if one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)][len(placed) :]
        has_kwargs = any(one.kind is one.VAR_KEYWORD for one in parameters)
        self._takes_all = has_kwargs and not self._ordered
        self.settings = {k: v for k, v in settings.items() if has_kwargs or any(one.name == k for one in named)}
        self.asks = [one.name for one in named if one.name in known and not (self._ordered and _is_set(one))]
        self.required = [one.name for one in named if one.default is one.empty and one.name not in settings]
        self._require(known)

    def __str__(self) -> str:
        return f"{self.key}={self.name}"

    def explain(self) -> None:
        """Say how the function is called, if its parameters could be read both by name and by position."""
        pairs = ", ".join(f"{usual} as {own}" for own, usual in self._others.items())
        if pairs and self._ordered:
            note(f"{self} gets its arguments by position: {pairs}", self.key)
        elif pairs:
            warn(
                f"{self} gets its arguments by name, but earlier releases passed {pairs}; begin its parameters with "
                "`*,` to confirm the names, or end them with `, /` to get the arguments by position",
                self.key,
            )

    def takes(self, argument: str) -> bool:
        return self._takes_all or argument in self.asks

    def __call__(self, offered: Offered) -> Any:
        self._require(offered)
        placed = [offered[name]() for name in self._ordered]
        named = {name: compute() for name, compute in offered.items() if self.takes(name)}
        try:
            return self._function(*placed, **named, **deepcopy(self.settings))
        except (Exception, SystemExit) as error:
            raise UserError(f"{self} fails: {type(error).__name__}{own_line(error)}: {first_line(error)}") from error

    def metrics(self, returned: Any) -> Metrics:
        """Return what the function gave as metrics, under the names that they are logged by."""
        if not isinstance(returned, Mapping | None):
            raise UserError(f"{self} must return its metrics as a dict, and returned {type(returned).__name__}")
        found = {}
        for name, value in (returned or {}).items():
            try:
                number = float(value.item() if hasattr(value, "item") else value)
            except (TypeError, ValueError, RuntimeError):
                raise UserError(f"{self} must return one number for the metric {name!r}") from None
            if math.isfinite(number):
                found[f"custom/{self.name.partition(':')[2]}/{name}"] = number
            else:  # such as the mean of nothing, which is no reason to end a run
                _warn_once(f"{self} gave NaN or Inf for the metric {name!r}; such values are left out", self.key)
        return found

    def _require(self, offered: Collection[str]) -> None:
        if missing := [name for name in self.required if name not in offered]:
            raise UserError(
                f"{self} has the parameter {missing[0]}; it can take {', '.join(offered)}, and the keys of "
                f"{_settings_key(self.key)}"
            )


def with_metrics(result: Any) -> tuple[Any, Mapping[str, Any] | None]:
    """Split what a function has returned into its value and its metrics, if it has any."""
    is_pair = isinstance(result, tuple) and len(result) == 2 and isinstance(result[1], Mapping)
    return (result[0], result[1]) if is_pair else (result, None)


def mean_metrics(of_calls: Iterable[Metrics]) -> Metrics:
    """Return the mean of each metric over the calls that gave it."""
    values = defaultdict[str, list[float]](list)
    for metrics in of_calls:
        for name, value in metrics.items():
            values[name].append(value)
    return {name: fmean(values[name]) for name in sorted(values)}


def check_settings(functions: Sequence[UserFunction], settings: Mapping[str, Any] | None) -> None:
    """Raise UserError for a setting that none of these functions, which share the settings, would get."""
    for name in settings or () if functions else ():
        key = f"{_settings_key(functions[0].key)}.{name}"
        if any(name in function.known for function in functions):
            raise UserError(f"{key} has the name of an argument that megarl passes; rename it")
        if not any(name in function.settings for function in functions):
            raise UserError(f"{key} is not a parameter of {' or '.join(one.name for one in functions)}; remove it")


def _in_places_of(
    ordered: Sequence[str], parameters: list[Parameter], settings: Collection[str]
) -> dict[str, Parameter] | None:
    """Return the parameters with other names in these arguments' places; None if the function can't take them so."""
    places = [one for one in parameters if one.kind <= one.POSITIONAL_OR_KEYWORD]
    has_room = len(places) >= len(ordered) or any(one.kind is one.VAR_POSITIONAL for one in parameters)
    others = {usual: one for one, usual in zip(places, ordered, strict=False) if one.name != usual}
    names = {one.name for one in others.values() if one.kind is not one.POSITIONAL_ONLY}
    return others if has_room and names.isdisjoint([*ordered, *settings]) else None


def _are_renamed(others: Collection[Parameter], newer: Collection[str]) -> bool:
    """Whether one of these parameters can only be filled by position, or none has a meaning of its own."""

    def needs_position(one: Parameter) -> bool:
        is_unknown = not get_close_matches(one.name, newer, cutoff=0.85)  # a typo is refused instead
        return one.kind is one.POSITIONAL_ONLY or (one.default is one.empty and is_unknown)

    return any(map(needs_position, others)) or not any(one.name in newer or _is_set(one) for one in others)


def _is_set(parameter: Parameter) -> bool:
    return parameter.default is not parameter.empty and parameter.default is not None


def _settings_key(key: str) -> str:
    return "run.callback_arguments" if key == "run.callbacks" else "recipe.arguments"


@cache
def _warn_once(message: str, key: str) -> None:
    warn(message, key)
