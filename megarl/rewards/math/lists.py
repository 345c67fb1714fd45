r"""Several answers in one: `1, 2`, `x = 1 \text{ or } x = 2`, `\{1, 2\}`, `\pm 1`. Their order doesn't matter."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Any

MAX_ANSWERS = 256  # a longer list is compared as one answer

_TOKEN = re.compile(
    r"(?P<ignored>\\(?:left|right)(?![A-Za-z])\s*\.?|\\[()\[\]])"
    r"|(?P<conjunction>\\(?:text|mbox|textbf|mathrm)\s*\{\s*,?\s*(?:and|or)\s*\}|(?<![A-Za-z\\])(?:and|or)(?![A-Za-z]))"
    r"|(?P<open>\\\{|[{(\[⟨]|\\(?:begin|langle)(?![A-Za-z]))"
    r"|(?P<close>\\\}|[})\]⟩]|\\(?:end|rangle)(?![A-Za-z]))"
    r"|(?P<comma>[,;])"
    r"|\\[A-Za-z]+|\\.",
    re.DOTALL,
)
DOTS = re.compile(r"\.{2,}|…|\\(?:[lc]?dots|dots[bcmio])(?![A-Za-z])")  # and so on
_THOUSANDS_BEFORE = re.compile(r"(?:^|[^0-9.])[0-9]{1,3}(?:,[0-9]{3})*$")
_THOUSANDS_AFTER = re.compile(r",(?:\\!\s*)?[0-9]{3}(?![0-9])")
_WRAPPED = re.compile(r"\\(?:text|mbox|textbf|mathrm)\s*\{([^{}]*)\}")
_SAID = re.compile(
    r"(?<=[0-9}]) ?\\text\s*\{([^{}]*?[A-Za-z][^{}]*?),? (?:and|or) ?([^{}]*)\}(?= ?[0-9\\])"
)  # 3 red and 5 blue
_BRACES = re.compile(
    r"(?:(?:[A-Za-z]+|\\text\{[^{}]*\})\s*(?:\\in(?![A-Za-z])|=)\s*)?(?:\\\{|\{(?=.*,))(.*?)\\?\}", re.DOTALL
)
_NO_LIST = re.compile(
    r"\\mid(?![A-Za-z])|[|:]|\s*(?:\\(?:emptyset|varnothing)|∅)\s*$"
)  # a set defined by a condition, or the empty set
_LABEL = re.compile(  # of a part: (a), ii), \text{(2) }
    r"(?:^|[\s,;]|\\q?quad|(?<=[0-9])(?=\())(?:\\text[a-z]*\{\s*)?[(\[]?([a-hA-H1-9]|[ivx]{1,4}|[IVX]{1,4})[)\]](?:[:\s]*\})?:?(?![)\]^])"
)


def split_answers(text: str) -> list[str]:
    r"""Split a list that stands outside brackets or in the braces of a set; a single answer gives a list of one.

    A comma between digits groups thousands where three digits follow it without a space, so lists are best written
    with ", ". \pm stands for two answers.
    """
    text = _SAID.sub(r"\\text{\1} and \\text{\2}", text)
    text = DOTS.sub(r"\\ldots ", text).strip().strip("$").strip().removesuffix(".")
    if text.startswith((r"\(", r"\[")) and text.endswith((r"\)", r"\]")):
        text = text[2:-2].strip()
    if wrapped := _WRAPPED.fullmatch(text):
        parts = _split(wrapped[1])
        return [rf"\text{{{part}}}" for part in parts] if len(parts) > 1 else [text]
    braces = _BRACES.fullmatch(re.sub(r"\\(?:left|right)(?=\\[{}])", "", text))
    if braces and not _NO_LIST.search(braces[1]) and is_balanced(braces[1]) and braces[1].strip():
        text = braces[1]
    parts = [sign for part in _split(text) for sign in _both_signs(part)]
    return parts if 1 <= len(parts) <= MAX_ANSWERS else [text]


def split_at(pattern: re.Pattern[str], text: str) -> list[str]:
    """Split a text at those matches of the pattern that stand outside brackets."""
    parts, depth, start = [], 0, 0
    separators = {match.start(): match.end() for match in pattern.finditer(text)}
    brackets = {match.start(): match for match in _TOKEN.finditer(text)}
    for position in sorted(separators.keys() | brackets.keys()):
        if position in separators and depth == 0:
            parts.append(text[start:position])
            start = separators[position]
        elif position in brackets and position >= start:
            depth = max(depth + bool(brackets[position]["open"]) - bool(brackets[position]["close"]), 0)
    return [*parts, text[start:]]


def _split(text: str) -> list[str]:
    parts, depth, start = [], 0, 0
    for token in _TOKEN.finditer(text):
        if token["open"]:
            depth += 1
        elif token["close"]:
            depth = max(depth - 1, 0)
        elif depth == 0 and (token["conjunction"] or (token["comma"] and not groups_digits(text, token.start()))):
            parts.append(text[start : token.start()])
            start = token.end()
    parts.append(text[start:])
    return [part.strip() for part in parts if part.strip(" $.\n") or DOTS.fullmatch(part.strip(" $\n"))]


def groups_digits(text: str, comma: int) -> bool:
    return bool(_THOUSANDS_AFTER.match(text, comma) and _THOUSANDS_BEFORE.search(text[max(0, comma - 40) : comma]))


def is_balanced(text: str) -> bool:
    depth = 0
    for token in _TOKEN.finditer(text):
        depth += bool(token["open"]) - bool(token["close"])
        if depth < 0:
            return False
    return depth == 0


def _both_signs(part: str) -> list[str]:
    signs = re.compile(r"(\\pm(?![A-Za-z])|±)|\\mp(?![A-Za-z])|∓")
    if not signs.search(part):
        return [part]
    return [signs.sub(lambda sign: "+" if sign[1] else "-", part), signs.sub(lambda s: "-" if s[1] else "+", part)]


def coordinates(text: str) -> list[str]:
    """Split the content of a tuple. A single comma always separates, so (1,200) has two coordinates."""
    return text[1:-1].split(",") if text.count(",") == 1 and ";" not in text else _split(text[1:-1])


def labelled_parts(text: str) -> dict[str, str]:
    """Return the parts of `(a) 2 (b) 4` by their labels; nothing for any other text."""
    first, *pieces = _LABEL.split(text.replace("$", " ").replace("\\ ", " ").strip())
    parts = [re.sub(r"^(?:\s|\\[,;:])+|(?:\\?[\s,;]|\\q?quad|\\\\|\band)+$", "", part) for part in pieces[1::2]]
    labelled = dict(zip(map(str.casefold, pieces[::2]), parts, strict=True))
    return (
        labelled
        if not first and 1 < len(labelled) == len(parts) and all(map(is_balanced, parts)) and all(parts)
        else {}
    )


def match_lists(
    given: list[str], wanted: list[str], equal: Callable[[str, str], bool | None], rank: Callable[[str], Any]
) -> bool | None:
    """Whether the given answers are exactly the wanted ones, in any order; None if `equal` leaves it undecided.

    An answer may be repeated, in any spelling: `1/2 or 0.5`. `rank` is a sort key that equal answers mostly share; it
    only orders the comparisons, so that a right list takes few.
    """
    if len(given) < len(wanted):
        return False
    left, spare = sorted(wanted, key=rank), len(given) - len(wanted)
    for answer in sorted(given, key=rank):
        for reference in [answer] if answer in left else left + (wanted if spare else []):
            if (verdict := equal(answer, reference)) is not False:
                break
        else:
            return False
        if verdict is None:
            return None
        if reference in left:
            left.remove(reference)
    return not left


def all_of(verdicts: Iterable[bool | None]) -> bool | None:
    """Return False if any verdict is False, else None if any is undecided, else True."""
    undecided = False
    for verdict in verdicts:
        if verdict is False:
            return False
        undecided |= verdict is None
    return None if undecided else True
