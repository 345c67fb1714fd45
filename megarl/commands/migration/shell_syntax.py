"""A launch script's syntax tree, from tree-sitter's grammar of bash, corrected where bash reads it differently."""

import re
from collections.abc import Iterator
from itertools import pairwise

import tree_sitter_bash
from tree_sitter import Language, Node, Parser

from megarl.types import UserError

_PARSER = Parser(Language(tree_sitter_bash.language()))
HYDRA_PACKAGE = re.compile(r"^([ \t]*\w+)@(?=[\w.]+=)", re.MULTILINE)  # the grammar rejects it as a command's name
LINE_BREAK = re.compile(rb"(?<!\\)\n|#")  # between two words; a backslash doesn't continue a comment


def text_of(node: Node) -> str:
    return (node.text or b"").decode()


def line_of(node: Node) -> int:
    return node.start_point.row + 1


def parse(file: str, script: str) -> Node:
    """Raises UserError."""
    source = HYDRA_PACKAGE.sub(r"\1\\@", script).encode()
    ends = [0, *_missed_ends(_PARSER.parse(source).root_node, source), len(source)]
    root = _PARSER.parse(b";".join(source[start:end] for start, end in pairwise(ends))).root_node
    if broken := next(_syntax_errors(root), None):
        raise UserError(
            f"{file}, line {line_of(broken)}: not a valid shell script (a quote or bracket is open or out of place); "
            "correct it, or give --from a job's launch script"
        )
    return root


def as_arithmetic(node: Node) -> Node | None:
    """Return the node of a $((...)) that is a variable's default, where the grammar takes it for a subshell."""
    source = b"\n" * node.start_point.row + b"value=" + (node.text or b"")
    root = _PARSER.parse(source).root_node
    value = None if root.has_error else root.children[0].child_by_field_name("value")
    return value if value and value.type == "arithmetic_expansion" else None


def _missed_ends(node: Node, source: bytes) -> Iterator[int]:
    """Yield where a line ends a command, while the grammar goes on. It does so after two assignments on a line,
    and after a comment."""
    children = [child for child in node.children if child.type != "comment"]
    for child, following in zip(children, [*children[1:], None], strict=False):
        yield from _missed_ends(child, source)
        if following and node.type == "command" and LINE_BREAK.search(source, child.end_byte, following.start_byte):
            yield child.end_byte


def _syntax_errors(node: Node) -> Iterator[Node]:
    """Leaves out those within a closed ${...}, where the grammar rejects some valid forms. Their value is unknown."""
    if node.is_missing:
        yield node
    elif node.is_error:
        yield next((child for child in node.children if child.is_error or not child.is_named), node)
    elif node.type != "expansion" or node.children[-1].is_missing:
        yield from (error for child in node.children if child.has_error for error in _syntax_errors(child))
