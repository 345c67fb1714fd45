"""Read the tests of a row, in the forms in which code data sets are published."""

from __future__ import annotations

import ast
import json
import warnings
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from megarl.rewards.scoring import columns_of, ground_truth_of
from megarl.types import Prompt

FORMS = 'assert statements, [{"input", "output"}, ...] or {"inputs": [...], "outputs": [...]}'


@dataclass(frozen=True)
class Asserts:
    code: str  # runs after the program, in its namespace


@dataclass(frozen=True)
class Exchanges:
    cases: list[tuple[str, str]]  # stdin, stdout


@dataclass(frozen=True)
class Calls:
    function: str
    cases: list[tuple[list[Any], list[Any]]]  # arguments, the results that are right


Tests = Asserts | Exchanges | Calls


def tests_of(prompt: Prompt, key: str | None) -> Tests:
    """Read the column `key`; None: the column `tests`, else the ground truth. Raises ValueError, saying why."""
    columns = columns_of(prompt)
    value: Any = columns.get(key or "tests")
    if value is None and key:
        value = columns
        for part in key.split("."):
            value = value.get(part) if isinstance(value, dict) else None
    elif value is None:
        value = ground_truth_of(prompt)
    if isinstance(value, str) and value.lstrip().startswith(("[", "{")):
        with suppress(ValueError):
            value = json.loads(value)
    if not value:
        raise ValueError("it has no tests")
    if isinstance(value, list) and all(isinstance(one, str) for one in value):
        value = "\n".join(value)
    if isinstance(value, str):
        return _asserts(value, columns.get("entry_point"))
    try:
        if isinstance(value, list):
            return _cases([(one["input"], one["output"]) for one in value], value[0].get("fn_name"))
        inputs, outputs = (value.get(f"{name}s", value.get(name)) for name in ("input", "output"))
        if isinstance(inputs, str) and isinstance(outputs, str):
            inputs, outputs = [inputs], [outputs]
        return _cases(list(zip(inputs, outputs, strict=True)), value.get("fn_name"))
    except (KeyError, TypeError, AttributeError, ValueError):
        raise ValueError(f"its tests are not {FORMS}") from None


def _asserts(code: str, entry_point: Any) -> Asserts:
    """Add the calls of test functions that the code only defines: without them every program would pass."""
    try:
        with warnings.catch_warnings(action="ignore"):
            tree = ast.parse(code)
    except (SyntaxError, ValueError) as error:
        raise ValueError(f"its tests are not {FORMS} ({error})") from None
    used = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}
    runs = False
    for node in tree.body:
        has_assert = any(isinstance(inner, ast.Assert) for inner in ast.walk(node))
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)) and node.name not in used:
            arguments = len(node.args.args) if isinstance(node, ast.FunctionDef) else None
            if node.name == "check" and arguments == 1 and isinstance(entry_point, str):
                code += f"\ncheck({entry_point})"
            elif node.name.startswith("test") and arguments == 0:
                code += f"\n{node.name}()"
            elif has_assert and node.name.lower().startswith(("test", "check")):
                raise ValueError(f"nothing calls {node.name} of its tests (check(f) needs a column entry_point)")
            else:
                continue
        runs |= has_assert
    if not runs:
        raise ValueError(f"its tests are not {FORMS}: no assert would run")
    return Asserts(code)


def _cases(pairs: list[tuple[Any, Any]], function: str | None) -> Tests:
    if not pairs:
        raise ValueError
    if function:
        return Calls(function, [_call(given, expected) for given, expected in pairs])
    return Exchanges([(_text(given), _text(expected)) for given, expected in pairs])


def _call(given: Any, expected: Any) -> tuple[list[Any], list[Any]]:
    """Arguments are a list (APPS, TACO), or a line of JSON each (LiveCodeBench). APPS wraps many results in a list."""
    if isinstance(given, str):
        return [json.loads(line) for line in given.splitlines()], [json.loads(expected)]
    return list(given), [expected, *(expected if isinstance(expected, list) and len(expected) == 1 else [])]


def _text(value: Any) -> str:
    if isinstance(value, list):
        return "\n".join(map(_text, value))
    if not isinstance(value, (str, int, float)):
        raise TypeError
    return str(value)
