"""What the source code of a user's function shows about its result, without importing it."""

import ast
from collections.abc import Iterator
from contextlib import suppress

from megarl.plugins.snapshot import files_of

_NUMBER_CALLS = ("float", "int", "bool", "len", "round", "abs", "sum")
_Function = ast.FunctionDef | ast.AsyncFunctionDef


def always_returns_number(function: str) -> bool:
    """Return whether `module:function` can't return None: it is annotated so, or every path ends with a number."""
    definition = _definition(function)
    if definition is None or definition.decorator_list:
        return False
    if definition.returns and ast.unparse(definition.returns) in ("float", "int", "bool"):
        return True
    return isinstance(definition.body[-1], ast.Return) and all(map(_is_number, _results(definition)))


def _definition(function: str) -> _Function | None:
    module, _, name = function.partition(":")
    for file in files_of(function):
        if file.stem == module.rpartition(".")[2]:
            with suppress(SyntaxError, ValueError, OSError):  # importing the function reports that
                body = ast.parse(file.read_bytes()).body
                return next((node for node in body[::-1] if isinstance(node, _Function) and node.name == name), None)
    return None


def _results(node: ast.AST) -> Iterator[ast.expr | None]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Return):
            yield child.value
        elif not isinstance(child, _Function):
            yield from _results(child)


def _is_number(expression: ast.expr | None) -> bool:
    match expression:
        case ast.Constant(value):
            return isinstance(value, int | float)
        case ast.Call(ast.Name(name)):
            return name in _NUMBER_CALLS
        case ast.IfExp(_, chosen, other):
            return _is_number(chosen) and _is_number(other)
    return isinstance(expression, ast.BinOp | ast.UnaryOp | ast.Compare)
