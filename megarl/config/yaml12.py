"""YAML 1.2 with its core schema: decimal numbers, true and false, null; every other plain scalar is text.

ruamel.yaml parses and writes. Values are built from its events here, because its own loader expands aliases without a
limit and keeps types of YAML 1.1 (2024-01-01 is a date, 1_000 a number, << a merge).
"""

from __future__ import annotations

import io
import re
import sys
from collections.abc import Callable, Iterator
from typing import Any

from ruamel.yaml import YAML, events
from ruamel.yaml.error import YAMLError as RuamelError
from ruamel.yaml.representer import SafeRepresenter
from ruamel.yaml.resolver import implicit_resolvers
from yaml import YAMLError  # PyYAML's, which callers of `load` catch

MAX_CHARACTERS = 2**20  # of the text, and of its scalars with aliases expanded
MAX_VALUES = 20_000  # with aliases expanded
MAX_DEPTH = 50
TAG = "tag:yaml.org,2002:"
CORE = {  # tag -> (pattern of its plain scalars, their first characters)
    "null": (r"~|null|Null|NULL|", "~nN"),
    "bool": (r"true|True|TRUE|false|False|FALSE", "tTfF"),
    "int": (r"[-+]?[0-9]+|0o[0-7]+|0x[0-9a-fA-F]+", "-+0123456789"),
    "float": (
        r"[-+]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]+)?|[-+]?\.(?:inf|Inf|INF)|\.(?:nan|NaN|NAN)",
        "-+.0123456789",
    ),
}
# Characters that are line breaks in YAML 1.1 but text in 1.2 -> noncharacters that replace them for the parser.
TEXT_BREAKS = {"\x85": "\U0001fffe", "\u2028": "\U0001ffff", "\u2029": "\U0002fffe"}
_HIDE = str.maketrans(TEXT_BREAKS)
_SHOW = str.maketrans({hidden: shown for shown, hidden in TEXT_BREAKS.items()})
_COMMENT = re.compile(r"[ \t]*#.*")
_COLON_AND_COMMENT = re.compile(r"[ \t]*:[ \t]*#")
OnComment = Callable[[Any, int, str], None]  # called with a key, its line, and the comment after its unquoted text


class InvalidYAML(YAMLError):
    """A text is not YAML 1.2, or exceeds a limit. `problem_mark.line` counts from 0."""

    def __init__(self, problem: str, mark: Any = None, is_syntax: bool = False) -> None:
        super().__init__(problem)
        self.problem, self.problem_mark, self.is_syntax = problem, mark, is_syntax


def load(text: str, on_comment: OnComment | None = None) -> Any:
    """Return the value that `text` holds. Raises InvalidYAML."""
    if len(text) > MAX_CHARACTERS:
        raise InvalidYAML(f"longer than {MAX_CHARACTERS:,} characters")
    return _Builder(text.translate(_HIDE), on_comment).document()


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


def _events(text: str) -> Iterator[Any]:
    try:
        yield from YAML(typ="safe", pure=True).parse(text)
    except (RuamelError, ValueError, OverflowError, AssertionError) as error:  # the latter: "\U99999999", %YAML 1.3
        mark = getattr(error, "problem_mark", None)
        problem = str(getattr(error, "problem", None) or error).partition("\n")[0]
        raise InvalidYAML(problem, mark, is_syntax=mark is not None) from None


class _Builder:
    """Builds the value of one document. Refuses duplicate keys, other tags and nodes that contain themselves."""

    def __init__(self, text: str, on_comment: OnComment | None) -> None:
        self._text, self._events, self._on_comment = text, _events(text), on_comment
        self._anchors: dict[str, tuple[Any, int, int, int]] = {}  # name -> value, its values, characters and levels
        self._values = self._characters = self._deepest = 0

    def document(self) -> Any:
        found: list[Any] = []
        for event in self._events:
            if isinstance(event, events.NodeEvent):
                if found:
                    raise InvalidYAML("expected a single document", event.start_mark)
                found.append(self._node(event, 0))
        return found[0] if found else None

    def _node(self, event: Any, depth: int) -> Any:
        if isinstance(event, events.AliasEvent):
            if event.anchor not in self._anchors:
                raise InvalidYAML(f"*{event.anchor:.40} refers to an undefined or recursive anchor", event.start_mark)
            value, values, characters, levels = self._anchors[event.anchor]
            self._count(event, values, characters, depth + levels)
            return value
        values, characters, deepest, self._deepest = self._values, self._characters, self._deepest, 0
        self._count(event, 1, len(getattr(event, "value", "")), depth)
        value = self._scalar(event) if isinstance(event, events.ScalarEvent) else self._collection(event, depth + 1)
        if event.anchor:
            sizes = self._values - values, self._characters - characters, self._deepest - depth
            self._anchors[event.anchor] = (value, *sizes)
        self._deepest = max(self._deepest, deepest)
        return value

    def _count(self, event: Any, values: int, characters: int, depth: int) -> None:
        self._values += values
        self._characters += characters
        self._deepest = max(self._deepest, depth)
        if depth > MAX_DEPTH:
            raise InvalidYAML(f"nested too deeply; the limit is {MAX_DEPTH} levels", event.start_mark)
        if self._values > MAX_VALUES or self._characters > MAX_CHARACTERS:
            limits = f"{MAX_VALUES:,} values or {MAX_CHARACTERS:,} characters"
            raise InvalidYAML(f"more than {limits}, with aliases expanded", event.start_mark)

    def _collection(self, start: Any, depth: int) -> Any:
        is_list = isinstance(start, events.SequenceStartEvent)
        if start.tag not in (None, "!", TAG + ("seq" if is_list else "map")):
            raise _unknown_tag(start)
        found: Any = [] if is_list else {}
        while not isinstance(event := next(self._events), events.CollectionEndEvent):
            item = self._node(event, depth)
            if is_list:
                self._check_not_eaten(event, event.end_mark, _COMMENT)
                found.append(item)
                continue
            if isinstance(item, list | dict):
                raise InvalidYAML("a key is a list or a mapping; a text with { or [ needs quotes", event.start_mark)
            if item in found:
                raise InvalidYAML(f"{item!s:.60} is given twice", event.start_mark)
            key, event = event, next(self._events)
            found[item] = self._node(event, depth)
            self._check_not_eaten(event, key.end_mark, _COLON_AND_COMMENT)
            if self._on_comment and isinstance(found[item], str) and (comment := self._comment_after(event)):
                self._on_comment(item, event.end_mark.line + 1, comment)
        return found

    def _check_not_eaten(self, event: Any, mark: Any, comment: re.Pattern[str]) -> None:
        """Refuse an empty value with a comment in its place, which begins at `mark`: it may be a text with a #."""
        is_empty = isinstance(event, events.ScalarEvent) and not (event.value or event.style or event.tag)
        if is_empty and comment.match(self._text, mark.index):
            raise InvalidYAML("there is no value before the comment: write null, or put the text in quotes", mark)

    def _comment_after(self, event: Any) -> str | None:
        """Return the comment that ends an unquoted scalar, with the space before it."""
        is_plain = isinstance(event, events.ScalarEvent) and not event.style
        found = _COMMENT.match(self._text, event.end_mark.index) if is_plain else None
        return found[0] if found else None

    def _scalar(self, event: Any) -> Any:
        text, tag = event.value, event.tag
        if tag is None and not event.style:
            tag = next((TAG + name for name, (pattern, _) in CORE.items() if re.fullmatch(pattern, text)), None)
        if tag in (None, "!", TAG + "str"):
            if not is_text(text):
                raise InvalidYAML("an unpaired surrogate (\\ud800 to \\udfff)", event.start_mark)
            return text.translate(_SHOW)
        if tag == TAG + "null":
            return None
        if tag not in _PARSERS:
            raise _unknown_tag(event)
        try:
            return _PARSERS[tag](text)
        except (ValueError, KeyError):  # !!int "many", or more digits than Python takes
            what = "neither true nor false" if tag == TAG + "bool" else "not a number"
            raise InvalidYAML(f"{text:.40} is {what}", event.start_mark) from None


def _integer(text: str) -> int:
    value = int(text, {"0o": 8, "0x": 16}.get(text[:2], 10))
    str(value)  # raises if it has too many digits to be shown or recorded
    return value


_PARSERS: dict[str, Callable[[str], Any]] = {
    TAG + "bool": lambda text: {"true": True, "false": False}[text.lower()],
    TAG + "int": _integer,
    TAG + "float": lambda text: float(text.lower().replace(".inf", "inf").replace(".nan", "nan")),
}


def _unknown_tag(event: Any) -> InvalidYAML:
    return InvalidYAML(f"{event.tag:.60} is not a tag of YAML 1.2's core schema", event.start_mark)


class _Representer(SafeRepresenter):
    """Writes scalars so that YAML 1.1 and 1.2 read the same."""

    def text(self, text: str) -> Any:
        is_other = any(pattern.match(text) for _, _, pattern, _ in implicit_resolvers)
        is_other = is_other or any(re.fullmatch(pattern, text) for pattern, _ in CORE.values())
        return self.represent_scalar(TAG + "str", text, style="'" if is_other else None)

    def number(self, number: float) -> Any:
        node = self.represent_float(number)
        node.value = node.value if "." in node.value else node.value.replace("e", ".0e")  # YAML 1.1 needs the point
        return node


_Representer.add_representer(str, _Representer.text)
_Representer.add_representer(float, _Representer.number)
