"""Read a list or a mapping from the text that pandas writes for it into a CSV file: Python's notation, or NumPy's."""

import ast
import json
import re
import warnings
from contextlib import suppress
from functools import lru_cache
from typing import Any

LONGEST = 2**20  # characters

_STRING = r"""'(?:[^'\\\n]|\\.)*+'|"(?:[^"\\\n]|\\.)*+\""""
_ITEM_END = re.compile(rf"""({_STRING}|[}})\]])(\s+(?=[{{\['"]|array\())?""")  # NumPy leaves out the comma after it


def printed_value(text: str) -> Any:
    """Return the value that a text spells in JSON, Python or NumPy; any other text as it is.

    NumPy's text is of a typed table, which has given each mapping the keys of all. Those nulls are left out.
    """
    if len(text) > LONGEST:
        return text
    with suppress(ValueError, RecursionError):
        return json.loads(text)
    with suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
        tree, is_typed = _parsed(text)
        value = ast.literal_eval(tree)
        return without_nulls(value) if is_typed else value
    return text


@lru_cache(maxsize=8)  # a cell is read several times
def _parsed(text: str) -> tuple[ast.Expression, bool]:
    """Return the text's expression without NumPy's notation, and whether it had any."""
    with_commas = _ITEM_END.sub(lambda end: f"{end[1]}, " if end[2] else end[1], text)
    with warnings.catch_warnings(action="ignore"):  # of unknown escapes
        tree = ast.parse(with_commas, mode="eval")
    has_arrays = any(isinstance(node, ast.Call) for node in ast.walk(tree))
    return _WithoutNumpy().visit(tree), has_arrays or with_commas != text


class _WithoutNumpy(ast.NodeTransformer):
    def visit_Call(self, node: ast.Call) -> ast.AST:
        """Replace array([1], dtype=int32) or np.int64(1) by its argument."""
        name = ast.unparse(node.func)
        is_numpy = name == "array" or name.startswith("np.")
        return self.visit(node.args[0]) if is_numpy and len(node.args) == 1 else node

    def visit_Name(self, node: ast.Name) -> ast.AST:
        return ast.Constant(None) if node.id == "nan" else node

    def visit_Constant(self, node: ast.Constant) -> ast.AST:
        if node.value is Ellipsis:
            raise ValueError("NumPy has left items out")
        return node


def without_nulls(value: Any) -> Any:
    """Return a value without the null fields of its mappings, at any depth."""
    if isinstance(value, dict):
        return {key: without_nulls(item) for key, item in value.items() if item is not None}
    return [without_nulls(item) for item in value] if isinstance(value, list) else value
