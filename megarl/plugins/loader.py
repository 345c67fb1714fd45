"""Functions of the user's own, named in a config as `module:function`.

Only processes that can be killed import them, with the folder that megarl was started in on the path.
"""

from __future__ import annotations

import importlib
import importlib.util
import inspect
import math
import multiprocessing
import os
import re
import resource
import sys
import traceback
from collections.abc import Callable
from importlib.machinery import PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any

from megarl.runtime.messages.error_text import typed_line

FUNCTION = r"[A-Za-z_]\w*(?:\.[A-Za-z_]\w*)*:[A-Za-z_]\w*"  # module:function
ENVIRONMENT = "environment"  # the reward term that is the score of the episode's environment
NUMBER = r"(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?"
TERM = re.compile(rf"\s*([-+]?)\s*(-?)\s*(?:({NUMBER})\s*\*\s*)?([A-Za-z_][\w.:]*)\s*(?:\*\s*(-?{NUMBER})\s*)?")


def user_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return a function's signature, also if its annotations name what only a type checker imports."""
    if sys.version_info < (3, 14):
        return inspect.signature(function)
    from annotationlib import Format

    return inspect.signature(function, annotation_format=Format.STRING)


def terms(reward: str) -> dict[str, float]:
    """Return the rewards of a sum such as "math + 0.2 * format", with weights. Raises ValueError for other text."""
    found: dict[str, float] = {}
    if path := re.search(r"(?:\./)?([\w.-]*(?:/[\w.-]+)+)\.py:(\w+)", reward):
        module = "FILE" if path[1].startswith(("/", ".")) else path[1].replace("/", ".")
        raise ValueError(f"name the module, from the working directory or PYTHONPATH: {module}:{path[2]}")
    place = 0
    while place < len(reward) or not found:
        match = TERM.match(reward, place)
        weight = float(match[3] or 1) * float(match[5] or 1) if match else math.nan
        if match is None or match[4] in found or (found and not match[1]) or not math.isfinite(weight):
            begins = reward.rfind("+", 0, place) + 1 if match and not match[1] else place  # a sign is missing
            part = reward[begins:].strip().removeprefix("+").partition("+")[0].strip()
            raise ValueError(f"{part!r} is an unknown or duplicate reward; a sum is written as math + 0.2 * format")
        found[match[4]], place = weight * (-1) ** (match[1] + match[2]).count("-"), match.end()
    return found


def is_sum(reward: str) -> bool:
    """Return whether a reward has several terms, or a weight."""
    return any(sign in reward for sign in "+-*")


def gives_scores(reward: str) -> bool:
    """Return whether a reward may have values other than 0 and 1, as a user's function, a judge or a sum does."""
    return ":" in reward or is_sum(reward) or reward.strip() in ("judge", "reasoning_gym", ENVIRONMENT)


class Unusable(ValueError):
    """A function can't be used for the setting that names it; the message says why."""


def fork_by_default() -> None:
    """Have `multiprocessing` fork, as it did up to Python 3.13, unless the user's code chooses a start method.

    Published rewards rely on that: their targets are nested functions, and their timeouts leave no time for imports.
    """
    # After the public `set_start_method`, the user's own call of it would raise.
    default: Any = multiprocessing.context._default_context
    default._default_context = multiprocessing.get_context("fork")


def load_function(setting: str, name: str) -> Callable[..., Any]:
    """Return the function that the value `name` of `setting` names. Raises Unusable if there is none."""
    module_name, _, function_name = name.partition(":")
    fork_by_default()
    try:
        module = _import(module_name)
    except (Exception, SystemExit) as error:  # the user's module may raise anything
        if setting == "reward.name" and (isinstance(error, MemoryError) or "failed to map segment" in str(error)):
            enough = max(16384, 2 * (resource.getrlimit(resource.RLIMIT_DATA)[0] >> 20))
            raise Unusable(
                f"{setting}={name}: importing {module_name} needs more than reward.memory_mib; try {enough}"
            ) from None
        reason = typed_line(error)
        package = module_name.partition(".")[0]
        lacks = isinstance(error, ModuleNotFoundError) and error.name == package
        where = f"; start megarl in the folder of {package}.py, or install it" if lacks else ""
        if module_name.endswith(".py"):
            where = f"; write {module_name.removesuffix('.py')}:{function_name}"
        raise Unusable(f"{setting}={name}: module {module_name} can't be imported ({reason}){where}") from None
    function = getattr(module, function_name, None)
    if not callable(function):
        file = getattr(module, "__file__", None) or "built into Python"
        raise Unusable(f"{setting}={name}: module {module_name} ({file}) has no function {function_name}")
    return function  # type: ignore[no-any-return]


def own_line(error: BaseException) -> str:
    """Return which line of the user's own code raised or caused the error, as " (rewards.py, line 12)", if any."""
    places = [place for place in traceback.extract_tb(error.__traceback__) if Path(place.filename).parent == Path.cwd()]
    return f" ({Path(places[-1].filename).name}, line {places[-1].lineno})" if places else ""


def number_of(result: Any) -> float:
    """Convert a function's returned score to a float. Raises TypeError if it isn't a finite number."""
    if isinstance(result, (str, bytes)) or result is None:
        raise TypeError(f"the function returned {result!r:.60}, not a number, True or False")
    number = float(result)
    if not math.isfinite(number):
        raise TypeError(f"the function returned {number}, which is not finite")
    return number


def _import(module_name: str) -> ModuleType:
    """Import a module, from the working folder if it is there. Files there never replace a library that it imports."""
    if os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())
    package = module_name.partition(".")[0]
    if package not in sys.modules and (spec := PathFinder.find_spec(package, [os.getcwd()])) and spec.loader:
        module = sys.modules[package] = importlib.util.module_from_spec(spec)
        try:
            spec.loader.exec_module(module)
        except BaseException:
            del sys.modules[package]
            raise
    return importlib.import_module(module_name)
