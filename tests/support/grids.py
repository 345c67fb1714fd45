"""Few cases in which every two values of independent dimensions meet."""

from collections.abc import Callable, Sequence
from typing import Any

import covertable


def pairwise(allowed: Callable[..., bool] | None = None, **factors: Sequence[Any]) -> list[dict[str, Any]]:
    """The same rows in every process. The parameters of `allowed` name the factors that it constrains."""
    constraints = []
    if allowed:
        names = allowed.__code__.co_varnames[: allowed.__code__.co_argcount]
        evaluate = lambda row: allowed(*(row[name] for name in names))  # noqa: E731
        constraints = [{"operator": "fn", "requires": list(names), "evaluate": evaluate}]
    rows = covertable.make({name: list(values) for name, values in factors.items()}, constraints=constraints)
    return [{name: row[name] for name in factors} for row in rows]
