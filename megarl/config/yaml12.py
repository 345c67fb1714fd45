"""YAML 1.2 with its core schema, by ruamel.yaml: decimal numbers, true and false, null; other scalars are text.

Of YAML 1.1 it keeps the merge key, `<<`.
"""

import io
import re
import sys
from collections.abc import Callable, Iterator
from functools import lru_cache
from itertools import chain
from typing import Any

from ruamel.yaml import YAML, AliasEvent, MappingNode, ScalarNode, SequenceNode
from ruamel.yaml.composer import Composer
from ruamel.yaml.constructor import SafeConstructor
from ruamel.yaml.error import YAMLError as RuamelError
from ruamel.yaml.representer import SafeRepresenter
from ruamel.yaml.resolver import VersionedResolver, implicit_resolvers
from ruamel.yaml.tag import Tag
from yaml import YAMLError  # PyYAML's, which callers of `load` catch

MAX_CHARACTERS = 2**20  # of the text, and of its scalars with aliases expanded
MAX_VALUES = 20_000  # with aliases expanded
MAX_DEPTH = 50
TAG = "tag:yaml.org,2002:"
CORE = {  # tag -> the pattern of its plain scalars
    "null": r"~|null|Null|NULL|",
    "bool": r"true|True|TRUE|false|False|FALSE",
    "int": r"[-+]?[0-9]+|0o[0-7]+|0x[0-9a-fA-F]+",
    "float": r"[-+]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]+)?|[-+]?\.(?:inf|Inf|INF)|\.(?:nan|NaN|NAN)",
}
SWITCH_WORDS = {  # what people write for a boolean
    **dict.fromkeys(("true", "yes", "on", "1", "enabled"), True),
    **dict.fromkeys(("false", "no", "off", "0", "disabled"), False),
}
_OLDER_BOOL = re.compile(r"yes|Yes|YES|no|No|NO|on|On|ON|off|Off|OFF")
_OLDER_INT = re.compile(r"[-+]?[1-9][0-9]*(?:_[0-9]+)+")
_PLAIN = re.compile("|".join(f"(?P<{name}>{pattern})" for name, pattern in CORE.items()))
_TAGS = {name: Tag(suffix=TAG + name) for name in (*CORE, "str", "seq", "map")}
# Characters that are line breaks in YAML 1.1 but text in 1.2 -> noncharacters that replace them for the parser.
TEXT_BREAKS = {"\x85": "\U0001fffe", "\u2028": "\U0001ffff", "\u2029": "\U0002fffe"}
_HIDE = str.maketrans(TEXT_BREAKS)
_SHOW = str.maketrans({hidden: shown for shown, hidden in TEXT_BREAKS.items()})
_COMMENT = re.compile(r"[ \t]*#.*")
_COLON_AND_COMMENT = re.compile(r"[ \t]*:[ \t]*#")
_NO_BREAK_SPACE = re.compile(r"^[ -]*[\w.-]*:?\xa0", re.MULTILINE)  # in an indent, or after a key
OnComment = Callable[[Any, int, str], None]  # called with a key, its line, and the comment after its unquoted text


class InvalidYAML(YAMLError):
    """A text is not YAML 1.2, or exceeds a limit. `problem_mark.line` counts from 0; `hint` is a likely fix."""

    def __init__(self, problem: str, mark: Any = None, hint: str = "") -> None:
        super().__init__(problem)
        self.problem, self.problem_mark, self.hint = problem, mark, hint


def load(text: str, on_comment: OnComment | None = None, older_types: bool = False) -> Any:
    """Return the value that `text` holds. Raises InvalidYAML.

    With `older_types`, the values yes, no, on, off and 1_000 are what PyYAML and OmegaConf make of them.
    """
    if len(text) > MAX_CHARACTERS:
        raise InvalidYAML(f"longer than {MAX_CHARACTERS:,} characters")
    text = text.translate(_HIDE)
    try:
        if (root := _composed(text, older_types)) is None:
            return None
        value = _unshared(_reader().constructor.construct_document(root))
        repr(value)  # raises if a number has too many digits to be shown or recorded
    except (RuamelError, ValueError, LookupError, TypeError, OverflowError, AssertionError) as error:
        mark = getattr(error, "problem_mark", None)
        problem = str(getattr(error, "problem", None) or error).partition("\n")[0]
        raise InvalidYAML(f"{problem:.200}", mark, _hint(text, mark) if mark else "") from None
    _check_comments(root, text, on_comment)
    return value


def dump(value: Any) -> str:
    """Return `value` as YAML that reads back equal under both YAML 1.2 and 1.1."""
    writer, text = YAML(typ="safe", pure=True), io.StringIO()
    writer.Representer = _Representer
    writer.default_flow_style, writer.allow_unicode, writer.width = False, False, sys.maxsize
    writer.sort_base_mapping_type_on_output = False  # type: ignore[assignment]
    writer.dump(value, text)
    return text.getvalue()


def is_text(text: str) -> bool:
    """Whether the text can be written as UTF-8: no half of a character, no undecodable byte from the command line."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def _reader() -> YAML:
    reader = YAML(typ="safe", pure=True)
    reader.Resolver, reader.Composer, reader.Constructor = _Resolver, _Composer, _Constructor
    reader.composer.warn_double_anchors = False
    return reader


@lru_cache(maxsize=8)  # a resume reads its recorded config five times
def _composed(text: str, older_types: bool) -> Any:
    """Return the root node of a text, or None. Callers share it, and must not change it."""
    root = _reader().compose(text)
    if root is not None and older_types:
        _retype(root)
    return root


def _retype(node: Any) -> None:
    """Give the values below a node their older types. Keys stay texts."""
    if isinstance(node, MappingNode):
        for _, value in node.value:
            _retype(value)
    elif isinstance(node, SequenceNode):
        for item in node.value:
            _retype(item)
    elif not node.style:
        _retype_scalar(node)


def _retype_scalar(node: Any) -> None:
    if _OLDER_BOOL.fullmatch(node.value):
        node.value, node.tag = str(SWITCH_WORDS[node.value.lower()]), _TAGS["bool"]
    elif _OLDER_INT.fullmatch(node.value):
        node.tag = _TAGS["int"]


def _unshared(value: Any) -> Any:
    """Return a value with a copy of each alias, so that an override changes it in one place."""
    if isinstance(value, dict):
        return {key: _unshared(item) for key, item in value.items()}
    return [*map(_unshared, value)] if isinstance(value, list) else value


def _hint(text: str, mark: Any) -> str:
    """Return the likely fix for a syntax error. Tabs and no-break spaces look like spaces in an editor."""
    if text.startswith("\t", mark.index):
        return "replace the tab with spaces"
    if spaces := [*_NO_BREAK_SPACE.finditer(text, 0, mark.index)]:
        line = text.count("\n", 0, spaces[-1].start()) + 1
        return f"replace the no-break space in line {line} with a space"
    return "a text with {, [, # or ': ' needs quotes"


class _Resolver(VersionedResolver):
    """The core schema. ruamel.yaml's own keeps types of YAML 1.1: 2024-01-01 is a date, and 1_000 a number."""

    processing_version = (1, 2)  # also after %YAML 1.1, under which 010 would be 8

    def resolve(self, kind: Any, value: Any, implicit: Any) -> Any:
        if kind is not ScalarNode:
            return super().resolve(kind, value, implicit)
        found = _PLAIN.fullmatch(value) if implicit[0] else None
        return _TAGS[str(found.lastgroup) if found else "str"]


class _Composer(Composer):
    """Applies the limits while it reads, with aliases expanded."""

    values = characters = 0

    def compose_node(self, parent: Any, index: Any) -> Any:
        event = self.parser.peek_event()
        self._count(event, getattr(event, "value", ""), self.depth)
        node = super().compose_node(parent, index)
        if node.end_mark is None:
            raise InvalidYAML(f"*{event.anchor:.40} refers to a recursive anchor", event.start_mark)
        if node.tag.removeprefix(TAG) not in _TAGS:
            raise InvalidYAML(f"{node.tag:.60} is not a tag of YAML 1.2's core schema", event.start_mark)
        for inner, depth in _within(node, self.depth) if isinstance(event, AliasEvent) else ():
            self._count(event, inner.value if isinstance(inner, ScalarNode) else "", depth)
        if isinstance(node, MappingNode):
            _merge(node)
        return node

    def _count(self, event: Any, text: str, depth: int) -> None:
        self.values, self.characters = self.values + 1, self.characters + len(text)
        if depth > MAX_DEPTH:
            raise InvalidYAML(f"nested too deeply; the limit is {MAX_DEPTH} levels", event.start_mark)
        if self.values > MAX_VALUES or self.characters > MAX_CHARACTERS:
            limits = f"{MAX_VALUES:,} values or {MAX_CHARACTERS:,} characters"
            raise InvalidYAML(f"more than {limits}, with aliases expanded", event.start_mark)


def _merge(node: Any) -> None:
    """Replace a mapping's `<<` by the entries of its mappings. Own keys win, then those of an earlier mapping.

    ruamel.yaml's merging would let a key that is given twice pass.
    """
    merges = [entry for entry in node.value if entry[0].value == "<<" and not entry[0].style]
    if not merges:
        return
    if len(merges) > 1:
        raise InvalidYAML("<< is given twice; write <<: [*first, *second]", merges[1][0].start_mark)
    ((merge_key, merged),) = merges
    node.value.remove(merges[0])
    for source in merged.value if isinstance(merged, SequenceNode) else [merged]:
        if not isinstance(source, MappingNode):
            raise InvalidYAML("<< needs a mapping such as *NAME, or a list of them", merge_key.start_mark)
        present = {str(key.value) for key, _ in node.value}
        node.value += [(key, value) for key, value in source.value if str(key.value) not in present]


class _Constructor(SafeConstructor):
    bool_values = {"true": True, "false": False}

    def construct_scalar(self, node: Any) -> Any:
        if not is_text(text := super().construct_scalar(node)):
            raise InvalidYAML("an unpaired surrogate (\\ud800 to \\udfff)", node.start_mark)
        return text.translate(_SHOW)

    def check_mapping_key(self, node: Any, key_node: Any, mapping: Any, key: Any, value: Any) -> bool:
        if not isinstance(key_node, ScalarNode):
            raise InvalidYAML("a key is a list or a mapping; a text with { or [ needs quotes", key_node.start_mark)
        if key in mapping:  # ruamel.yaml's error has both values, which may be secrets
            raise InvalidYAML(f"{key!s:.60} is given twice", key_node.start_mark)
        return True


def _within(node: Any, depth: int = 0) -> Iterator[tuple[Any, int]]:
    """Yield the node and all below it, each with its depth."""
    yield node, depth
    if not isinstance(node, ScalarNode):
        for child in chain(*node.value) if isinstance(node, MappingNode) else node.value:
            yield from _within(child, depth + 1)


def _check_comments(root: Any, text: str, on_comment: OnComment | None) -> None:
    """Refuse an empty value with a comment in its place, since it may be a text with a #."""
    for parent, _ in _within(root):
        items = () if isinstance(parent, ScalarNode) else parent.value
        for key, node in items if isinstance(parent, MappingNode) else ((None, item) for item in items):
            if not isinstance(node, ScalarNode) or node.style:
                continue
            comment = _COMMENT.match(text, node.end_mark.index)
            if not node.value and (_COLON_AND_COMMENT.match(text, key.end_mark.index) if key else comment):
                problem = "there is no value before the comment: write null, or put the text in quotes"
                raise InvalidYAML(problem, (key or node).end_mark)
            if on_comment and key and comment and node.tag == TAG + "str":
                on_comment(key.value, node.end_mark.line + 1, comment[0])


class _Representer(SafeRepresenter):
    """Writes scalars so that YAML 1.1 and 1.2 read the same."""

    def text(self, text: str) -> Any:
        is_other = any(pattern.match(text) for _, _, pattern, _ in implicit_resolvers)
        is_other = is_other or any(re.fullmatch(pattern, text) for pattern in CORE.values())
        return self.represent_scalar(TAG + "str", text, style="'" if is_other else None)

    def number(self, number: float) -> Any:
        node = self.represent_float(number)
        node.value = node.value if "." in node.value else node.value.replace("e", ".0e")  # YAML 1.1 needs the point
        return node


_Representer.add_representer(str, _Representer.text)
_Representer.add_representer(float, _Representer.number)
