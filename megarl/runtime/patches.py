"""The one way to patch Megatron, vLLM, Transformer Engine or transformers, or to use a private name of theirs.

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

from megarl.runtime.patch_targets import TARGETS
from megarl.runtime.versions import LIBRARIES, described, installation
from megarl.types import UserError


def expect(*targets: str) -> None:
    """Raise UserError if one of these keys of TARGETS has changed. Call this before using or overriding it."""
    for name in targets:
        if change := change_of(name):
            raise _changed(name, change)


def patch(owner: Any, target: str, value: Any) -> None:
    """Replace the attribute that a key of TARGETS ends with, of a module, class or object. Raises UserError."""
    original(owner, target)
    setattr(owner, _attribute(target), value)


@contextmanager
def patched(owner: Any, target: str, value: Any) -> Iterator[None]:
    """`patch` for the duration of the block."""
    name, before = _attribute(target), original(owner, target)
    is_own = name in vars(owner)
    setattr(owner, name, value)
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
    if target.parameters is not None:
        if not isinstance(function := definition(name, name), ast.FunctionDef):
            return "it is missing"
        if (found := _parameters(function)) != target.parameters:
            return f"it takes ({found}), not ({target.parameters})"
    for place, code in target.uses:
        pattern = r"\b" + re.escape(code) + r"\b" * code[-1].isalnum()
        if not (user := definition(name, place)) or not re.search(pattern, ast.unparse(user)):
            return f"{place.rpartition(':')[2]} no longer has `{code}`"
    return None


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


@lru_cache(2)  # TARGETS has those of one file together
def _parsed(package: str, module: str) -> ast.Module | None:
    if folder := folder_of(package):
        path = folder.joinpath(*module.split("."))
        for file in filter(Path.is_file, (path.with_suffix(".py"), path / "__init__.py")):
            return ast.parse(file.read_bytes())
    return None


def _parameters(function: ast.FunctionDef) -> str:
    given = function.args
    names = [one.arg for one in (*given.posonlyargs, *given.args)]
    names += ["*"] * bool(given.vararg or given.kwonlyargs) + [one.arg for one in given.kwonlyargs]
    return ", ".join(names + ["**"] * bool(given.kwarg))


def _attribute(target: str) -> str:
    return target.rpartition(".")[2]


def _changed(target: str, change: str) -> UserError:
    library = TARGETS[target].library
    return UserError(
        f"{described(library)} has changed {target}, which megarl needs: {change}; {installation(library)}"
    )
