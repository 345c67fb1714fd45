"""Choose the answer among the values of a sentence, without the ground truth. If that is unclear, there is none."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from megarl.rewards.math.stated import Value, without_formulas

MAX_VALUES = 32  # that are read in a sentence
_CLAUSE = 200  # characters before a value in which its clause may begin
_NEAR = 24  # characters before a value in which its role is looked for

_DENIED = re.compile(r"(?i)(?:\bnot|n't|\bnever|\binstead of|\brather than)(?: be| equal(?: to)?| exactly)? \**$")
_CIRCUMSTANCE = re.compile(
    r"(?i)\b(?:after|before|in|on|at|for|from|with|within|over|during|across|among|per|every|each|than|all|step|day)"
    r"(?: the| all| (?:the )?(?:first|last|next))? $|^ of (?:the )?$"
)
_SUBORDINATE = re.compile(r"(?i)\b(?:when|if|because|since|while|assuming|where)\b(?:(?!\b(?:so|then)\b)[^,;])*$")
_CONCLUDES = re.compile(
    r"(?i)[=≈]|\b(?:so|therefore|thus|hence|then|now|giving|leaving|making|total(?: [a-z]+)? of"
    r"|which (?:is|rounds)|gives|yields?|implies|obtain|we (?:get|have|find))\b"
)
_STATES = re.compile(r"(?i)(?:^|\b(?:is|are|was|were|be|equals?|approximately|about|being)|[:=≈])[\s*]*$")
_BETWEEN = re.compile(r",? (?:and|or|maybe|perhaps|possibly|also| )+ ?|[,;] ?")
_PLAIN = re.compile(r"[^=^_\\]*")  # a number that prose may have, unlike a formula


@dataclass(frozen=True)
class _Candidate:
    """A value, or several that are joined, with its role in the sentence."""

    values: list[Value]
    lead: str  # the words between the previous candidate and this one
    is_subordinate: bool  # it is in a condition or a reason

    @property
    def answer(self) -> str:
        return self.values[0].with_noun if len(self.values) == 1 else ", ".join(value.text for value in self.values)

    @property
    def is_circumstance(self) -> bool:
        """Whether it is a time, a rate or the like, as in "after 4 days"."""
        return self.values[0].is_label or bool(_CIRCUMSTANCE.search(self.lead[-_NEAR:]))

    @property
    def is_stated(self) -> bool:
        return "=" in self.values[0].number or bool(_STATES.search(self.lead[-_NEAR:]))


def answer_among(values: Sequence[Value], sentence: str) -> str | None:
    """Return the value that a sentence gives as its answer. Like joined boxes, joined values are one answer."""
    candidates = [
        candidate for candidate in _candidates(values, sentence) if not _DENIED.search(candidate.lead[-_NEAR:])
    ]
    candidates = _preferring(candidates, lambda candidate: not candidate.is_subordinate)
    conclusions = [place for place, candidate in enumerate(candidates) if _CONCLUDES.search(candidate.lead)]
    candidates = candidates[max(conclusions, default=0) :]
    candidates = _preferring(candidates, lambda candidate: not candidate.is_circumstance)
    candidates = _preferring(candidates, lambda candidate: candidate.is_stated)
    if not candidates:
        return None
    is_derivation = not all(_PLAIN.fullmatch(candidate.values[0].number) for candidate in candidates)
    is_clear = is_derivation or len({candidate.values[0].number for candidate in candidates}) == 1
    return candidates[-1].answer if is_clear else None


def _preferring(candidates: list[_Candidate], is_better: Callable[[_Candidate], bool]) -> list[_Candidate]:
    return [*filter(is_better, candidates)] or candidates


def _candidates(values: Sequence[Value], sentence: str) -> Iterator[_Candidate]:
    prose, start = without_formulas(sentence), 0
    for joined in _joined(values[-MAX_VALUES:], sentence):
        clause = prose[max(joined[0].start - _CLAUSE, 0) : joined[0].start]
        is_subordinate = bool(_SUBORDINATE.search(re.sub(r",(?=[0-9])", "", clause)))
        yield _Candidate(joined, sentence[start : joined[0].start], is_subordinate)
        start = joined[-1].end


def _joined(values: Sequence[Value], sentence: str) -> list[list[Value]]:
    """Put values with only a comma, "and", "or" or the like between them into one list."""
    lists: list[list[Value]] = []
    for value in values:
        if lists and _BETWEEN.fullmatch(sentence, lists[-1][-1].end, value.start):
            lists[-1].append(value)
        else:
            lists.append([value])
    return lists
