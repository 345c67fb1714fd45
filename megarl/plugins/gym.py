"""Make a data set of the optional reasoning-gym library, for the data source and for the reward."""

from __future__ import annotations

from collections.abc import Mapping
from importlib.metadata import version
from typing import Any

from megarl.plugins.loader import Unusable
from megarl.runtime.libraries.versions import lock_installation
from megarl.runtime.messages.error_text import first_line

VERSION = "0.1.25"  # the lists of tasks that execute code or aren't reproducible hold for this release
INSTALL = lock_installation("reasoning-gym")
EXECUTING = {  # their scorers pass the answer to eval, or to sympy's parse_expr, which calls eval
    "binary_matrix",
    "countdown",
    "intermediate_integration",
    "n_queens",
    "polynomial_multiplication",
    "puzzle24",
    "simple_integration",
    "spiral_matrix",
    "string_insertion",
}


def create_dataset(task: str, settings: Mapping[str, Any]) -> Any:
    """Raises Unusable if the library is missing, or refuses the task or its settings."""
    try:
        import reasoning_gym
    except ImportError as error:
        raise Unusable(f"reasoning-gym can't be imported ({first_line(error)}); {INSTALL}") from None
    if (found := version("reasoning-gym")) != VERSION:
        raise Unusable(f"reasoning-gym {found} is not supported; {INSTALL}")
    try:
        return reasoning_gym.create_dataset(task, **settings)
    except (AssertionError, TypeError, ValueError) as error:
        raise Unusable(f"{first_line(error)}; correct the task's name or settings") from None
