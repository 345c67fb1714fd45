r"""Write solved inequalities as sets: math-verify takes `x < 1 or x > 2` for a list of two inequalities."""

from __future__ import annotations

import re

from megarl.rewards.math.equations import names_in
from megarl.rewards.math.lists import split_at
from megarl.rewards.math.normalise import GREEK, SUBSCRIPT, spell

_UNKNOWN = rf"(?P<x>(?:[A-Za-z]|{GREEK})(?:{SUBSCRIPT})?)"
_REALS = r"\\(?:mathbb|text) ?\{?R\}?"
_SET_BUILDER = re.compile(rf"\\\{{{_UNKNOWN}(?:\\in ?{_REALS})?(?:\\mid ?|[|:])(?P<condition>.*)\\\}}")
_OR = re.compile(r"\\(?:cup|lor)(?![A-Za-z]) ?|(?:\\text\{ ?)?(?<![A-Za-z])or(?![A-Za-z]) ?\}? ?")
_AND = re.compile(r"[,;]|\\(?:land|wedge)(?![A-Za-z]) ?|(?:\\text\{ ?)?(?<![A-Za-z])and(?![A-Za-z]) ?\}? ?")
_SIGN = re.compile(r" ?(<|>|\\[lgn]e(?![A-Za-z])) ?")
_MEMBER = re.compile(rf"(?:{_UNKNOWN}\\in(?![A-Za-z]) ?)?(?P<set>[(\[].*,.*[)\]](?:\\setminus.*)?)")
_BETWEEN = re.compile(rf"(?:(?P<low>[^<≤≠]+)(?P<above>[<≤]))?{_UNKNOWN}(?:(?P<below>[<≤≠])(?P<high>[^<≤≠]+))?")


def as_set(text: str) -> tuple[str, str] | None:
    """Return the unknown ("" if none is named) and the set of joined inequalities and intervals; else None."""
    text = re.sub(r"\\(?:backslash|smallsetminus)", r"\\setminus", spell(text))
    builder = _SET_BUILDER.fullmatch(text)
    text = re.sub(_REALS, r"(-\\infty,\\infty)", builder["condition"] if builder else text)
    unknowns, union = {builder["x"] if builder else ""}, []
    for alternative in split_at(_OR, text):
        conditions = [_interval(condition.strip()) for condition in split_at(_AND, alternative)]
        if None in conditions or (len(conditions) > 1 and not all(c and c[0] for c in conditions)):
            return None
        unknowns |= {condition[0] for condition in conditions if condition}
        union.append(_joined(r"\cap ", [condition[1] for condition in conditions if condition]))
    return (max(unknowns), _joined(r"\cup ", union)) if len(unknowns - {""}) < 2 else None


def _joined(sign: str, sets: list[str]) -> str:
    return sign.join(f"({s})" if len(sets) > 1 and re.search(r"\\cup|\\cap|\\setminus", s) else s for s in sets)


def _interval(text: str) -> tuple[str, str] | None:
    if member := _MEMBER.fullmatch(text):
        return member["x"] or "", member["set"]
    pieces = _SIGN.split(text)
    if {">", r"\ge"} & set(pieces):
        pieces = [] if {"<", r"\le"} & set(pieces) else pieces[::-1]
    found = _BETWEEN.fullmatch("".join({">": "<", r"\ge": "≤", r"\le": "≤", r"\ne": "≠"}.get(p, p) for p in pieces))
    if not found or len(pieces) == 1:
        return None
    low, high = found["low"] or r"-\infty", found["high"] or r"\infty"
    if found["x"] in names_in(f"{low},{high}"):
        return None
    start = "[" if found["above"] == "≤" else "("
    end = rf")\cup({high},\infty)" if found["below"] == "≠" else "]" if found["below"] == "≤" else ")"
    return found["x"], f"{start}{low},{high}{end}"
