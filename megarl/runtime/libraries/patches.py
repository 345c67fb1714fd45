"""The one way to patch Megatron, vLLM, Transformer Engine, transformers or torch, or to use their private names.

Python lets a patch outlive its target: nothing calls it any more, and the run continues with a wrong result. So
patch_targets.py says what each relies on, and that is checked in the library's source files. Reading them needs no
import and no GPU, and gives the same answer whether or not a function is compiled or wrapped at run time.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, lru_cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from megarl.runtime.libraries.patch_targets import TARGETS
from megarl.runtime.libraries.versions import LIBRARIES, described, imported_version, installation, satisfies
from megarl.types import UserError


def expect(*targets: str) -> None:
    """Raise UserError if one of these keys of TARGETS has changed. Call this before using or overriding it."""
    for name in targets:
        if change := change_of(name):
            raise _changed(name, change)


def patch(owner: Any, target: str, value: Any) -> None:
    """Replace the attribute that a key of TARGETS ends with, of a module, class or object. Raises UserError."""
    original(owner, target)
    try:
        setattr(owner, _attribute(target), value)
    except AttributeError:
        raise _changed(target, "it is read-only") from None


@contextmanager
def patched(owner: Any, target: str, value: Any) -> Iterator[None]:
    """`patch` for the duration of the block."""
    name, before = _attribute(target), original(owner, target)
    is_own = name in getattr(owner, "__dict__", (name,))
    patch(owner, target, value)
    try:
        yield
    finally:
        setattr(owner, name, before) if is_own else delattr(owner, name)


def original(owner: Any, target: str) -> Any:
    """Return the attribute that `patch` would replace. Raises UserError."""
    expect(target)
    if not hasattr(owner, _attribute(target)):
        raise _changed(target, "it is missing")
    return getattr(owner, _attribute(target))


@cache
def change_of(name: str) -> str | None:
    """Say how the installed library differs from what TARGETS has for this key; None if it doesn't."""
    target = TARGETS[name]
    if target.absent_in and satisfies(imported_version(target.library), target.absent_in):
        return None
    if target.parameters is not None:
        if not isinstance(function := definition(name, name), ast.FunctionDef | ast.AsyncFunctionDef):
            return "it is missing"
        expected = target.parameters.split(", ")
        actual = _parameters(function)
        if actual != [word.rstrip("?") for word in expected if not word.endswith("?") or word[:-1] in actual]:
            return f"it takes ({', '.join(actual)}), not ({target.parameters})"
    for place, code in target.uses:
        if not any(_has_code(_code_at(name, place), variant) for variant in code.split(" OR ")):
            return f"{place.rpartition(':')[2] or target.module} no longer has `{code}`"
    for place, expression, attributes in target.reads:
        read = set(re.findall(rf"\b{re.escape(expression)}\.(\w+)", _code_at(name, place)))
        if unknown := read - set(attributes.split()):
            return f"{place} now reads `{expression}.{min(unknown)}`"
    return None


def _code_at(target: str, place: str) -> str:
    """Return the code of a function or class. An empty place is the module's text, which needn't be parsed."""
    if place:
        return ast.unparse(node) if (node := definition(target, place)) else ""
    file = source_file(LIBRARIES[TARGETS[target].library].package, TARGETS[target].module)
    return file.read_text() if file else ""


def _has_code(text: str, code: str) -> bool:
    return bool(re.search(rf"\b{re.escape(code)}\b" if code[-1].isalnum() else rf"\b{re.escape(code)}", text))


def definition(target: str, place: str) -> ast.AST | None:
    """Return the function or class at `place`: its qualified name in the target's module, or module:name."""
    module, _, path = place.rpartition(":")
    package = LIBRARIES[TARGETS[target].library].package
    node: Any = _parsed(package, module or TARGETS[target].module)
    for name in path.split("."):
        node = {getattr(child, "name", None): child for child in getattr(node, "body", ())}.get(name)
    return node  # type: ignore[no-any-return]


def folder_of(package: str) -> Path | None:
    """Return where a package would be imported from."""
    try:
        spec = find_spec(package)
    except ModuleNotFoundError:  # its parent
        return None
    return Path(spec.origin).parent if spec and spec.origin else None


def source_file(package: str, module: str) -> Path | None:
    """Return the file of a module within a package; for a compiled module, that of its type stubs."""
    if not (folder := folder_of(package)):
        return None
    path = folder.joinpath(*module.split("."))
    files = (path / "__init__.py", path.with_suffix(".py"), path / "__init__.pyi", path.with_suffix(".pyi"))
    return next(filter(Path.is_file, files), None)


@lru_cache(2)  # TARGETS has those of one file together
def _parsed(package: str, module: str) -> ast.Module | None:
    file = source_file(package, module)
    return ast.parse(file.read_bytes()) if file else None


def _parameters(function: ast.FunctionDef | ast.AsyncFunctionDef) -> list[str]:
    given = function.args
    names = [one.arg for one in (*given.posonlyargs, *given.args)]
    names += ["*"] * bool(given.vararg or given.kwonlyargs) + [one.arg for one in given.kwonlyargs]
    return names + ["**"] * bool(given.kwarg)


def _attribute(target: str) -> str:
    return target.rpartition(".")[2]


def _changed(target: str, change: str) -> UserError:
    library = TARGETS[target].library
    return UserError(
        f"{described(library)} has changed {target}, which megarl needs: {change}; {installation(library)}"
    )
