r"""What equations answer: `m+n = 5`, `x = \frac{10}{4} = 2.5`, `\sqrt{2} \approx 1.414`, the point `x = 2, y = 3`.

math-verify reads only the last side of an answer, so it takes `2x = 5` and `7 = 5` for 5. Here every side counts.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from megarl.rewards.math.lists import all_of, split_at
from megarl.rewards.math.normalise import GREEK, SUBSCRIPT, normalise, spell, unit_of

Compare = Callable[[str, str], bool | None]

_APPROXIMATELY = re.compile(r"\\(?:approx|simeq|doteq)(?![A-Za-z])|≈|≃")
_EQUALS = re.compile(rf"(?<![<>:=])(?<![^0-9]!)=(?!=)|{_APPROXIMATELY.pattern}")
_ATOM = r"-?(?:[0-9][0-9./]*|[A-Za-z]|\\[a-z]+|\\frac\{[^{}]*\}\{[^{}]*\}|[a-z]\([0-9A-Za-z]+\))"
_NAME = re.compile(  # of one quantity: x_1, f(2), AB, P(A), \text{area}, \angle A, \vec{v}
    r"(?:m?\\(?:angle|measuredangle|triangle|Delta|overline|bar|vec|overrightarrow|hat)(?![A-Za-z]) ?\{?)?"
    rf"(?P<letter>{GREEK}|\\Pr|\\text\{{[^{{}}]*\}}|\\frac\{{(?:d|\\partial)[^{{}}]+\}}\{{(?:d|\\partial)[^{{}}]+\}}"
    rf"|[A-Za-z]{{4,}}(?: [A-Za-z]+)*|[A-Z]+|[a-z])(?:(?<=\{{.)\}})?"
    rf"(?:'+|\^\{{-1\}}(?=\())?(?:_[a-z]{{2,}}|{SUBSCRIPT})?"
    rf"(?:\({_ATOM}(?:,{_ATOM})*\)|(?:(?<=[A-Z])|(?<=\\Pr))[(\[](?![^()]*(?P=letter))[^()]*[)\]])?|\\[A-Za-z]+"
)
_WORD = re.compile(r"\(?[A-Za-z][A-Za-z' -]*\)?")
_NUMBERED = re.compile(r"([A-Za-z])_([0-9])=(.*)")


def split_sides(text: str) -> list[str]:
    """Split a chain of equations, exact or approximate, into its sides; any other text is one side."""
    return [side.strip() for side in split_at(_EQUALS, text) if side.strip(" $")] or [text]


def names_in(text: str) -> set[str]:
    """Return the names of the quantities in a spelled expression; e and i are constants."""
    return {name[0] for name in _NAME.finditer(text) if name["letter"]} - {"e", "i"}


def _is_name(side: str) -> bool:
    """Whether the side is one name, or a tuple of names in their usual order."""
    parts = side[1:-1].split(",") if re.fullmatch(r"\(.*,.*\)", side := spell(side)) else [side]
    ordered = sorted(parts, key=lambda part: "~" if part.startswith("\\") else part)  # Greek letters come last
    return parts == ordered and all(names_in(part) == {part} for part in parts)


def _names_value(side: str, value: str) -> bool:
    r"""Whether a side only names the value: m+n, AB:CD, |z|, \cos A. `2x`, `x^2` and `|x|` are still to be solved."""
    side, names = spell(side), names_in(spell(side))
    if not names or side.casefold() == spell(value).casefold() or names & names_in(spell(value)):
        return False
    rest = _NAME.sub(lambda name: "" if name[0] in names else name[0], side)
    if len(names) > 1:
        return _is_name(side) or not re.search(r"[0-9<>,]", rest)
    is_unknown = re.fullmatch("[a-vxy]", min(names))
    return not rest or (not is_unknown and bool(re.fullmatch(r"(?:\\(?:sin|cos|tan|cot|det))?[][(){}| ]*", rest)))


def same_equations(answer: str, reference: str, same: Compare, value: Compare) -> bool | None:
    """Compare two values or chains of equations. `same` compares sides as written, `value` normalised text."""
    given, wanted = split_sides(answer), split_sides(reference)
    if len(given) == len(wanted) == 1:
        return same(given[0], wanted[0])
    if len(wanted) == 1:
        is_word = _WORD.fullmatch(spell(wanted[0])) and (len(spell(wanted[0])) > 2 or r"\text" in wanted[0])
        if is_word or all(_WORD.fullmatch(spell(side)) for side in given + wanted):
            return same(given[-1], wanted[0])  # else A = B = C would answer each of them
        if len({unit_of(side) for side in given} - {""}) == len(given):
            given = given[-1:]  # a conversion, such as 1 hour = 60 minutes
        pairs = [(side, wanted[0]) for side in given if not _names_value(side, wanted[0])]
    elif len(given) == 1:
        if all(map(_is_name, wanted)) and "(" not in wanted[0]:  # but f(x) = x answers x
            return False
        named = wanted[1:] if _names_value(wanted[0], given[0]) and not re.search("[+-].*[^)]$", wanted[0]) else wanted
        pairs = [(given[0], side) for side in named if not (_is_name(side) and _names_value(side, given[0]))]
    else:
        names, wanted_names = ({spell(side) for side in sides if _is_name(side)} for sides in (given, wanted))
        values, wanted_values = ([side for side in sides if not _is_name(side)] for sides in (given, wanted))
        if spell(given[0]) == spell(wanted[0]) and max(len(given), len(wanted)) > 2 and not names:
            pairs = [(side, wanted[-1]) for side in given[1:]]
        elif values and wanted_values and names & wanted_names:
            pairs = [(side, wanted_values[-1]) for side in values]
        elif len(given) == len(wanted) == 2:
            if any(all_of(map(same, given, sides)) for sides in (wanted, wanted[::-1])):
                return True
            return value("=".join(map(normalise, given)), "=".join(map(normalise, wanted)))
        else:
            return False
    verdicts = [same(*pair) for pair in pairs]
    if _APPROXIMATELY.search(answer + reference) and any(verdict is not False for verdict in verdicts):
        rounded = ((normalise(left), rf"\approx {normalise(right)}") for left, right in pairs)
        verdicts = [value(*pair) if old is False else old for pair, old in zip(rounded, verdicts, strict=True)]
    return bool(pairs) and all_of(verdicts)


def as_points(parts: list[str]) -> list[str]:
    """Turn x = 1, y = 2, x = 3, y = 4 into (1, 2) and (3, 4), in the order of the names; anything else into nothing."""
    sides = [split_sides(part) for part in parts]
    if not all(len(chain) > 1 and _is_name(chain[0]) for chain in sides):
        return []
    named = [(spell(chain[0]), "=".join(chain[1:])) for chain in sides]
    size = len(dict(named))
    points = [dict(named[start : start + size]) for start in range(0, len(named), size)]
    if size < 2 or any(len(point) < size for point in points):
        return []
    return [f"({', '.join(point[name] for name in sorted(point))})" for point in points]


def unnumbered(parts: list[str]) -> list[str]:
    """Drop the numbering of several solutions of one unknown: x_1 = 1, x_2 = 2 becomes x = 1, x = 2."""
    found = [match for part in parts if "_" in part and (match := _NUMBERED.fullmatch(spell(part)))]
    counted = [(found[0][1], str(number)) for number in range(1, len(parts) + 1)] if len(found) > 1 else None
    return [f"{m[1]}={m[3]}" for m in found] if sorted((m[1], m[2]) for m in found) == counted else parts
