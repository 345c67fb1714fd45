"""Find the answer in a reference that is a worked solution or a sentence, as in a response."""

from __future__ import annotations

import re
from functools import lru_cache

from megarl.rewards.boxes import boxed_answer
from megarl.rewards.math.cells import cell_value
from megarl.rewards.math.stated import TAIL, values_in
from megarl.rewards.math.stored import unpacked

_BETWEEN_BOXES = re.compile(r"\}[^.\n{}]{0,40} and [^.\n{}]{0,40}(?=\\boxed)")  # both are then required
_GSM8K = re.compile(r"(?:^|\s)#### *(\S.*)\s*\Z")
_STOP = re.compile(r"(?<=[.!?])\s|\n|。")
_JOINED = re.compile(r",? (?:and|or) |, ?")
_STATED = re.compile(
    r"(?i)(?:\b(?:is|are|was|were|be|equals?|equal to|ha[sd]|have|gets?|answer|therefore|thus|hence|so)|[是为])"
    r"[\s:,*=$€£]*$"
)
# Words and signs that make a number part of a statement or of a formula: anywhere in its sentence, or before it.
_FORMULA = re.compile(
    r"(?i)\b(?:not|than|except|if|when|unless|mod(?:ulo)?|below|or (?:more|less|fewer)|squared|cubed|sqrt|pi)\b"
    r"|n't|[0-9+<>≤≥≠^_√\\不]| - "
)
_QUALIFIER = re.compile(
    r"(?i)\b(?:no|never|cannot|at least|at most|between|all|any|every|multiples?|divis[a-z]+|powers?|root of|twice|half"
    r"|negative|minus|above|up to|form)\b|\b(?:at|for|the) $"
)


@lru_cache(maxsize=4096)  # every response to a problem asks
def reference_answer(reference: str) -> str:
    """Return the last box, a stored list's items, a formatted cell's number, the text after GSM8K's `####`, or the
    value that a sentence states; else the reference."""
    if boxed := boxed_answer(_BETWEEN_BOXES.sub("}, ", reference.replace(r"\\boxed", r"\boxed"))):
        return boxed
    if (value := cell_value(unpacked(reference).strip())) != reference.strip():
        return value
    marked = _GSM8K.search(text := reference[-TAIL:])
    return (marked[1] if marked else _stated(text) or reference).strip()


def _stated(text: str) -> str | None:
    """Return the value of the last sentence that has one, with its unit; None if the text is no such statement."""
    values = values_in(text)
    prose = text  # with the values blanked out, so that positions stay
    for value in values:
        prose = prose[: value.start] + "\0" * (value.end - value.start) + prose[value.end :]
    anchors = [match.start() for match in re.finditer(r"(?i)answer[^.\0]*\0", prose)]
    last = anchors[-1] if anchors else prose.rfind("\0")
    begin = max((stop.end() for stop in _STOP.finditer(prose, 0, last)), default=0)
    stop = _STOP.search(prose, prose.find("\0", last))
    finish = stop.start() if stop else len(prose)
    groups: list[tuple[int, int, str]] = []
    for value in (value for value in values if begin <= value.start < finish):
        if not re.match(r"[\s.,;*。]|$", prose[value.end :]):
            return None
        start, content = value.start, value.text
        if groups and _JOINED.fullmatch(prose, groups[-1][1], start):
            start, _, before = groups.pop()
            content = f"{before}, {content}"
        groups.append((start, value.end, content))
    stated = [group for group in groups if _STATED.search(prose, max(begin, group[0] - 30), group[0])]
    if not stated and len(groups) == 1 and len(prose[begin : groups[0][0]].split()) > (1 if text.endswith(".") else 2):
        stated = groups
    is_qualified = any(
        value.is_qualified and start <= value.start < finish for start, *_ in stated[-1:] for value in values
    )
    if (
        is_qualified
        or not stated
        or _FORMULA.search(prose, begin, finish)
        or _QUALIFIER.search(prose, begin, stated[-1][0])
    ):
        return None
    if re.match("[^,;]*\0", prose[stated[-1][1] : finish]):  # 3 hours 20 minutes
        return None
    several = " and " in prose[stated[0][1] : stated[-1][0]]
    return ", ".join(value for *_, value in (stated if several else stated[-1:]))


def fits_no_box(reference: str) -> bool:
    """Return whether a ground truth is empty or has unbalanced braces."""
    wanted = reference_answer(reference)
    return not wanted or boxed_answer(rf"\boxed{{{wanted} }}") != wanted
