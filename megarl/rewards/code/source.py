"""Read Python source without running it: which names it defines and lacks, and the imports that harnesses supply."""

from __future__ import annotations

import ast
import builtins
import importlib
import re
import symtable
import sys
import warnings
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import cache

INVALID = (SyntaxError, ValueError, RecursionError, MemoryError, OverflowError)  # what Python's parser raises
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
MOST_DIGITS = 200_000  # reading an integer takes quadratic time
# The harnesses of APPS, LiveCodeBench and DeepCoder import these for a program. A later module's name wins.
STARRED = ["typing", "string", "re", "datetime", "collections", "heapq", "bisect", "copy", "math", "random"]
STARRED += ["statistics", "itertools", "functools", "operator", "io", "sys", "json"]
MODULES = (*STARRED, "os", "time", "fractions")
# These do nothing as they are imported, so the harness may import them once for all cases.
PRELOADED = {*MODULES, "numpy", "sortedcontainers", "decimal", "threading", "queue", "array", "dataclasses", "enum"}
PRELOADED |= {"cmath", "fileinput", "contextlib", "pprint", "textwrap", "calendar", "hashlib", "numbers", "traceback"}


@contextmanager
def reading() -> Iterator[None]:
    """Allow long integers, and hide the parser's warnings."""
    before = sys.get_int_max_str_digits()
    sys.set_int_max_str_digits(MOST_DIGITS)
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    finally:
        sys.set_int_max_str_digits(before)


def parsed(code: str) -> ast.Module | None:
    """Return the tree of a valid program, or None."""
    try:
        with reading():
            compile(code, "program", "exec", dont_inherit=True)  # the parser accepts `return` outside a function
            return ast.parse(code)
    except INVALID:
        return None


def names_in(code: str) -> tuple[set[str], set[str]]:
    """Return the global names that the code binds, and those that it only uses. Invalid code has none."""
    bound, used = set[str](), set[str]()
    try:
        with reading():
            tables = [symtable.symtable(code, "program", "exec")]
    except INVALID:
        return bound, used
    for table in tables:
        tables += table.get_children()
        for symbol in table.get_symbols():
            if table is tables[0] or symbol.is_global():
                (bound if symbol.is_assigned() or symbol.is_imported() else used).add(symbol.get_name())
    return bound, {name for name in used - bound if not hasattr(builtins, name) and not name.startswith("__")}


def imports_for(names: Iterable[str]) -> list[str]:
    """Return the statements that import those of these names that a program may use without an import."""
    return [_implicit()[name] for name in sorted(names) if name in _implicit()]


def is_given_to_tests(name: str) -> bool:
    """Tests get modules and types without an import, but no function: the task may be to write `gcd`."""
    return name == "inf" or _implicit().get(name, "").startswith(("import ", "from typing ", "from collections "))


def preloads_for(code: str) -> list[str]:
    lines = " ".join(line for line in code.splitlines() if "import" in line)
    return [f"import {name}" for name in sorted(PRELOADED.intersection(re.findall(r"\w+", lines)))]


@cache
def _implicit() -> dict[str, str]:
    found: dict[str, str] = {}
    for name in STARRED:
        module = importlib.import_module(name)
        public = getattr(module, "__all__", None) or [one for one in vars(module) if not one.startswith("_")]
        found |= {one: f"from {name} import {one}" for one in public}
    found |= {name: f"from sortedcontainers import {name}" for name in ("SortedList", "SortedDict", "SortedSet")}
    return found | {name: f"import {name}" for name in (*MODULES, "pytest", "unittest")} | {"np": "import numpy as np"}
