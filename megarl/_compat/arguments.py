"""Arguments of release a33da4c, translated for classes and functions that take others today. Imports no torch."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import wraps
from numbers import Integral
from typing import Any, TypeVar

Decorated = TypeVar("Decorated", bound=Callable[..., Any])
REJECTIONS = {"seq_reject": "sequence", "geo_reject": "geometric"}


def with_rejection(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return a recipe's fields with mismatch=seq_reject or geo_reject spelled as a rejection, with the same bounds."""
    fields = dict(fields)
    old = fields.get("mismatch")
    if isinstance(old, str) and old in REJECTIONS and fields.get("rejection", "none") == "none":
        fields |= {"mismatch": "none", "rejection": REJECTIONS[old]}
        fields |= {"rejection_low": fields.pop("mismatch_low", 0.5), "rejection_high": fields.pop("mismatch_high", 2.0)}
    return fields


def also_weight_version(sample: Decorated) -> Decorated:
    """Let Sample take and give one `weight_version` for all of its tokens."""
    cls: Any = sample
    init = cls.__init__

    @wraps(init)
    def either(self: Any, *arguments: Any, **named: Any) -> None:
        if "weight_version" in named:
            named["weight_versions"] = named.pop("weight_version")
        init(self, *arguments, **named)
        if isinstance(self.weight_versions, Integral):
            import numpy as np

            self.weight_versions = np.full(len(self.response_ids), self.weight_versions, np.int32)

    cls.__init__, cls.weight_version = either, property(lambda self: int(self.weight_versions.max(initial=0)))
    return sample


def also_sequences(tokens: Decorated) -> Decorated:
    """Let Tokens take the count `sequences`, once its eighth field. The weights contain it."""
    cls: Any = tokens
    init = cls.__init__

    @wraps(init)
    def either(self: Any, *arguments: Any, sequences: int = 0, **named: Any) -> None:
        if len(arguments) > 7 and isinstance(arguments[7], Integral):
            arguments = arguments[:7] + arguments[8:]
        init(self, *arguments, **named)

    cls.__init__ = either
    return tokens


def also_verdict(finding: Decorated) -> Decorated:
    """Let Finding take and give its message as `found`, and its severity as `verdict`."""
    cls: Any = finding
    cls.__init__ = formerly(message="found", severity="verdict")(cls.__init__)
    cls.found, cls.verdict = property(lambda self: self.message), property(lambda self: self.severity)
    return finding


def formerly(**names: str) -> Callable[[Decorated], Decorated]:
    """Let a function take keyword arguments by their old names, given as today's name="old name"."""
    today = {old: new for new, old in names.items()}

    def decorate(function: Any) -> Any:
        @wraps(function)
        def either(*arguments: Any, **named: Any) -> Any:
            return function(*arguments, **{today.get(name, name): value for name, value in named.items()})

        return either

    return decorate
