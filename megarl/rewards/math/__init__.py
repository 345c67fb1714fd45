r"""The math reward: compare an answer with a reference. Pure functions of text, no processes.

An answer passes `fast_verdict` (equal strings, exact rationals), then `guards.guard` (refuses what must not reach a
computer algebra system), then `math_verify_verdict`. Only the last can be slow; megarl.rewards.pool runs it in
processes that it can kill. Text of a model is parsed, never evaluated.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from fractions import Fraction

from megarl.rewards.math.algebra import TRIGONOMETRIC, equal, forget, number
from megarl.rewards.math.choices import choice, several
from megarl.rewards.math.equations import same_equations
from megarl.rewards.math.library import objects, same_by_math_verify
from megarl.rewards.math.lists import DOTS, all_of, match_lists, split_answers
from megarl.rewards.math.normalise import HAN_UNIT, MAX_CHARACTERS, narrow, normalise, spell, unit_of
from megarl.rewards.math.prose import bare, phrase, same_phrase
from megarl.rewards.math.rational import rational, same_ratio, same_rational
from megarl.rewards.math.relations import (
    APPROXIMATELY,
    as_point,
    as_set,
    coordinates,
    is_name,
    named_parts,
    split_sides,
)

_WORD = re.compile(r"\(?([A-Za-z][A-Za-z '-]*)\)?")
_HYPHENATED = re.compile(
    r"[A-Za-z ']{4,}(?:-[A-Za-z ']{4,})+"
)  # with shorter parts it is a difference, unless set as text
_TEXT_ONLY = re.compile(r"\s*\\(?:text(?:bf|it|rm|normal)?|math(?:rm|bf|it)|mbox)\s*\{[^{}]*\}[\s.]*")
_FUNCTION = re.compile(rf"{TRIGONOMETRIC.pattern}|\\det|\(")
_IN_BASE = re.compile(r"([0-9][0-9A-F]*)_(?:([0-9])|\{([0-9]+)\})")
_DATE = re.compile(r"[0-9]{4}([-/])[01]?[0-9]\1[0-3]?[0-9]|[0-3]?[0-9]([-/])[0-3]?[0-9]\2[0-9]{4}")
_TRUTH = re.compile(r"t|f|true|false|y|n|yes|no", re.IGNORECASE)
_INEQUALITY = re.compile(
    r"[<>≤≥≠∪]|\\(?:le|ge|lt|gt|ne)(?:q|qslant)?(?![A-Za-z])|\\cup(?![A-Za-z])|\\in(?:fty)?(?![A-Za-z])|∈|setminus"
)

_NATURAL = re.compile(r"\\(?:ln|log ?_ ?(?:e|\{e\}))(?![A-Za-z])")
_LOGARITHM = re.compile(r"\\log(?![A-Za-z]| ?_)")
_NUMBERED = re.compile(r"([A-Za-z])_\{?[0-9]\}?=(.*)")
_ENCLOSED = re.compile(r"[(\[].+[)\]]")
_BRACKETED = re.compile(r"\([^()]*\)")
_HALVES = ("am", "pm")
_CLOCK = re.compile(r"([0-9]{1,2})(?::([0-9]{2}))?")

_NUMBERS_ALONE = re.compile(r"(?:[][0-9.,(){}|%+*/:÷×· -]|\\(?:times|cdot|div|d?frac)(?![A-Za-z]))+")
_OPERATION = re.compile(
    r"[])0-9}%] ?(?:[+*÷×·-]|\\(?:times|cdot|div)(?![A-Za-z])) ?[\[0-9.({\\|-]|(?<![0-9.])[0-9]+ ?\(|\) ?\("
    r"|\| ?[+-] ?\|"
)
_MODULO = re.compile(r"(?=.*(?:[*^+-]|\\times|\\cdot).*mod)(?:[0-9(){}^*+ -]|\\(?:times|cdot))+\\[pb]?mod[0-9(){} ]+")
_POWER_OF_ONE = re.compile(r"\^(?:[01](?![0-9])|\{[01]\})")
_SCIENTIFIC = re.compile(r"(?:\\times|\\cdot) ?(?:10|\{10\})\^(?:[0-9]|\{-?[0-9]+\})")  # a number's final form
_FOREIGN = re.compile(  # letters that occur in no formula
    "(?=[^\\W\\d_])[\u0400-\u1dff\u2e80-\ud7ff\uf900-\ufaff]|[\u2460-\u24ff]"
)

Rank = tuple[int, Fraction | int, Fraction | int, str]
Number = Callable[[str], tuple[Fraction, Fraction] | None]  # normalised answer -> its value; None: it has none
Value = Callable[[str, str], bool | None]  # normalised answer and reference -> equal; None: undecided


def fast_verdict(answer: str, reference: str) -> bool | None:
    """Return the verdict if strings or exact arithmetic settle it, else None.

    Rationals are compared exactly (0.333 is not 1/3). A percentage matches its number and its fraction. Letters set as
    text are a word, not a product. One side may lack a base subscript or a unit, but they may not differ.
    If the reference lists several answers (`split_answers`), all are required, in any order.
    """
    if answer.strip() == reference.strip():
        return True
    if max(len(answer), len(reference)) > MAX_CHARACTERS:
        return None
    verdict = compare(answer, reference, lambda *_: None, lambda _: None)
    return None if verdict is False and not _is_final(answer, reference) else verdict


def _is_final(answer: str, reference: str) -> bool:
    """Whether our own False is final: both sides are numbers, or math-verify must not be asked about them."""
    are_numbers = all(rational(normalise(side)) is not None for side in (answer, reference))
    is_undone_part = any(
        is_undone(part, wanted) for part in split_answers(answer) for wanted in split_answers(reference)
    )
    return are_numbers or is_undone_part or bool(_FOREIGN.search(answer + reference)) or objects(answer, reference)


def is_undone(answer: str, reference: str) -> bool:
    """Whether the reference is a number that the answer leaves to be worked out from a sum, difference or product.

    Such an answer may be the problem itself.
    """
    sides = split_sides(answer)
    if not any(map(_is_to_be_worked_out, sides)):
        return False
    wanted = (split_sides(reference) or [""])[-1]
    return all(rational(normalise(side)) is None for side in sides) and rational(normalise(wanted)) is not None


def _is_to_be_worked_out(side: str) -> bool:
    """Whether numbers alone are still to be combined. Factorials, powers and factors such as "million" don't count."""
    spelled, value = (_POWER_OF_ONE.sub("", _SCIENTIFIC.sub("", text)) for text in (spell(side), normalise(side)))
    if _MODULO.fullmatch(value):
        return True
    has_operation = _OPERATION.search(spelled) and _OPERATION.search(value) and "!" not in spelled
    return bool(has_operation and _NUMBERS_ALONE.fullmatch(value))


def compare(answer: str, reference: str, value: Value, number: Number) -> bool | None:
    """Compare two answers as intervals, points or lists, whichever they are; `_single` compares the parts of lists."""
    if answer.strip() == reference.strip():
        return True
    answer, reference = bare(narrow(answer)), bare(narrow(reference))
    if (chosen := several(answer)) and chosen == several(reference):
        return True
    if _NATURAL.search(reference):
        answer = _LOGARITHM.sub(r"\\ln", answer)

    def same(left: str, right: str) -> bool | None:
        return _single(left, right, value)

    def ranked(part: str) -> list[Rank]:
        part = spell(split_sides(part)[-1])
        return [_rank(end, number) for end in (coordinates(part) if _ENCLOSED.fullmatch(part) else [part])]

    if _INEQUALITY.search(answer) or _INEQUALITY.search(reference):
        given_set, wanted_set = as_set(answer), as_set(reference)
        if given_set and wanted_set:
            if given_set[0] and wanted_set[0] and given_set[0] != wanted_set[0]:
                return False
            return given_set[1] == wanted_set[1] or value(given_set[1], wanted_set[1])
    given, wanted = split_answers(answer), split_answers(reference)
    if len(given) == len(wanted) == 1:
        return same(given[0], wanted[0])
    if (named_parts(given) and len(wanted) == 1) or (named_parts(wanted) and not named_parts(given)):
        ordered = as_point(answer) or given, as_point(reference) or wanted
        return len(ordered[0]) == len(ordered[1]) and all_of(map(same, *ordered))
    if _is_sequence(given) and _is_sequence(wanted):
        return len(given) == len(wanted) and all_of(map(same, given, wanted))
    verdict = match_lists(_unnumbered(given), _unnumbered(wanted), same, ranked)
    if verdict is False and len(given) != len(wanted) and _INEQUALITY.search(answer + reference):
        return value(answer, reference)  # two inequalities may describe one interval
    return verdict


def _rank(part: str, number: Number) -> Rank:
    """Return a sort key that equal answers mostly share: the value of a number, else the spelling."""
    part = normalise(part)
    exact = rational(part)
    value = (exact, 0) if exact is not None else number(part)
    return (0, *value, "") if value else (1, 0, 0, _tight(part).casefold())


def _unnumbered(parts: list[str]) -> list[str]:
    """Drop the numbering of several solutions of one unknown: x_1 = 1, x_2 = 2 becomes x = 1, x = 2."""
    numbered = [_NUMBERED.fullmatch(spell(part)) for part in parts]
    if len(parts) > 1 and all(numbered) and len({match[1] for match in numbered if match}) == 1:
        return [f"{match[1]}={match[2]}" for match in numbered if match]
    return parts


def _is_sequence(parts: list[str]) -> bool:
    """Whether the order of these parts matters: truth values, or a sequence that continues in dots."""
    spelled = [spell(part) for part in parts]
    return any(map(DOTS.fullmatch, spelled)) or all(map(_TRUTH.fullmatch, spelled))


def _single(answer: str, reference: str, value: Value) -> bool | None:
    """Compare two single answers: equations, a choice's letter with or without its content, or values."""
    if answer.strip() == reference.strip():
        return True
    if is_undone(answer, reference):
        return False
    given, wanted = split_sides(answer), split_sides(reference)
    if (len(given) > 1 or len(wanted) > 1) and not (choice(answer)[0] and choice(reference)[0]):
        is_rounded = bool(APPROXIMATELY.search(answer + reference))
        return same_equations(given, wanted, lambda left, right: _plain(left, right, value), value, is_rounded)
    (letter, given_text), (wanted_letter, wanted_text) = choice(answer), choice(reference)
    if letter and wanted_letter and letter != wanted_letter:
        return False
    if letter and wanted_letter and not (given_text and wanted_text):
        return True
    if (letter and not given_text) or (wanted_letter and not wanted_text):
        return _plain(answer, reference, value)
    return _plain(given_text, wanted_text, value)


def _plain(answer: str, reference: str, value: Value) -> bool | None:
    """Compare two values, neither of them a list, a relation or a choice."""
    if answer.strip() == reference.strip():
        return True
    answer_unit, reference_unit = unit_of(answer, unit_of(reference)), unit_of(reference, unit_of(answer))
    if {answer_unit, reference_unit} in ({"°", ""}, {"°", "rad"}) and r"\pi" in spell(answer + reference):
        answer, reference = (
            rf"({normalise(side)})\cdot\frac{{\pi}}{{180}}" if unit == "°" else normalise(side)
            for side, unit in ((answer, answer_unit), (reference, reference_unit))
        )
        return value(answer, reference)
    if answer_unit and reference_unit and answer_unit != reference_unit:
        return False
    han_units = [found[1] for found in map(HAN_UNIT.search, (answer, reference)) if found]
    if len(set(han_units)) == 2:
        return False
    if answer_unit in _HALVES or reference_unit in _HALVES or (answer_unit == reference_unit == ""):
        times = [_CLOCK.fullmatch(normalise(side)) for side in (answer, reference)]
        if all(times) and (answer_unit or reference_unit):
            return len({(int(time[1]), int(time[2] or 0)) for time in times if time}) == 1
    said, wanted_said = _phrase(answer), _phrase(reference)
    if (said or wanted_said) and not (_TEXT_ONLY.fullmatch(answer) and not said):
        spoken, wanted_spoken = phrase(answer), phrase(reference)
        if spoken and wanted_spoken:
            return same_phrase(spoken, wanted_spoken, lambda a, b: _plain(a, b, value))
        if said and wanted_said:
            return same_phrase(said, wanted_said, lambda a, b: _plain(a, b, value))
        if len((said or wanted_said)[1]) > 1:  # type: ignore[index]
            return False
    answer_is_text, reference_is_text = _TEXT_ONLY.fullmatch(answer), _TEXT_ONLY.fullmatch(reference)
    answer, reference = normalise(answer, reference_unit), normalise(reference, answer_unit)
    if _tight(answer) == _tight(reference):
        return True
    if _FOREIGN.search(answer + reference):
        return False
    if (answer_unit and reference.endswith("%")) or (reference_unit and answer.endswith("%")):
        return False
    given, wanted = (_word(side, bool(answer_is_text or reference_is_text)) for side in (answer, reference))
    if wanted and (reference_is_text or _is_word(wanted[1])):
        return given is not None and _same_word(given[1], wanted[1], bool(reference_is_text or answer_is_text))
    if given and wanted and (answer_is_text or _is_word(given[1])):
        return _same_word(given[1], wanted[1], bool(answer_is_text))
    if is_name(answer) and is_name(reference) and not _FUNCTION.match(answer):
        return False
    given, wanted = _IN_BASE.fullmatch(answer), _IN_BASE.fullmatch(reference)
    if given or wanted:
        if given and wanted:
            return False
        return (given[1] if given else answer) == (wanted[1] if wanted else reference) or None
    tuples = [coordinates(side) if _BRACKETED.fullmatch(side) else [] for side in (answer, reference)]
    if min(map(len, tuples)) > 1 and not any(re.match(r"-?0[0-9]", part) for parts in tuples for part in parts):
        return len(tuples[0]) == len(tuples[1]) and all_of(_single(a, b, value) for a, b in zip(*tuples, strict=True))
    dates = _DATE.fullmatch(answer), _DATE.fullmatch(reference)
    if all(dates) or (any(dates) and re.search("[-/]0", answer + reference)):
        return False
    if max(answer.count(":"), reference.count(":")) > 1:
        return same_ratio(answer.split(":"), reference.split(":"))
    verdict = same_rational(answer, reference)
    return value(answer, reference) if verdict is None else verdict


def _phrase(text: str) -> tuple[list[str], list[str]] | None:
    """Return the words and the values of a text in turn (see `phrase`); None for a single value with its unit."""
    value = normalise(text)
    return phrase(spell(text) if r"\text" in value else value)


def _tight(text: str) -> str:
    """Remove spaces that change nothing: between a digit and a letter, and around a factorial's mark."""
    return re.sub(r"(?<=[0-9]) (?=[A-Za-z])|(?<=[a-z]) (?=[(0-9])| (?=!)|(?<=!) ", "", text)


def _word(text: str, is_text: bool) -> re.Match[str] | None:
    word = _WORD.fullmatch(text)
    return word if word and (is_text or "-" not in text or _HYPHENATED.fullmatch(word[1])) else None


def _is_word(text: str) -> bool:
    """Whether plain letters are a word or a figure's name. Two small letters are a product."""
    return len(text) > 2 or (len(text) == 2 and not text.islower())


def _same_word(answer: str, reference: str, is_text: bool) -> bool:
    answer, reference = answer.replace(" ", ""), reference.replace(" ", "")
    any_case = is_text or len(answer) > 3 or (len(answer) > 1 and _TRUTH.fullmatch(answer))
    return answer == reference or (bool(any_case) and answer.casefold() == reference.casefold())


def math_verify_verdict(answer: str, reference: str) -> bool:
    """Return the verdict of computer algebra and math-verify. May take unbounded time: run it where it can be killed.

    Raises only MemoryError, and not where math-verify itself catches one and answers "not equal".
    """
    forget()
    if compare(answer, reference, equal, number):
        return True
    return not _is_final(answer, reference) and same_by_math_verify(answer, reference)


def prepare() -> None:
    """Do the imports and set-up that the first answers would otherwise pay for."""
    for answer, reference in (
        (r"\frac{1}{2}", "x"),
        (r"\sqrt{8}\sin x^2", r"2\log_2 x"),
        (r"\begin{pmatrix}1&2\end{pmatrix}", r"\{3,4\}"),
        ("2x+y=1", "y=x"),
    ):
        math_verify_verdict(answer, reference)
