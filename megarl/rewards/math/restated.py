r"""Find answers that repeat the problem: `513^2-487^2` equals 26000, but it was to be worked out."""

from __future__ import annotations

import re

from megarl.rewards.math.equations import split_sides
from megarl.rewards.math.normalise import normalise, spell
from megarl.rewards.math.prose import choice
from megarl.rewards.math.rational import rational
from megarl.rewards.math.reference import reference_answer

_FORMULA = re.compile(r"\$\$?([^$]+)\$|\\\((.+?)\\\)|\\\[(.+?)\\\]", re.DOTALL)
_OPERATION = re.compile(
    r"[0-9A-Za-z)}\]!] ?[-+*/^] ?[0-9A-Za-z({\\]"
    r"|\\(?:frac|sqrt|binom|times|cdot|div|l[no]g?|(?:arc)?(?:sin|cos|tan|cot)|sec|csc)(?![A-Za-z])"
)
_ARGUMENT = re.compile(r"(\\(?!frac)[A-Za-z]+|[\^_])\{([^{}]*)\}")
_FRACTION = re.compile(r"\\frac\{([^{}]*)\}\{([^{}]*)\}")
_NUMBERS_ALONE = re.compile(r"(?:[][0-9.,(){}|%+*/:÷×· -]|\\(?:times|cdot|div|d?frac)(?![A-Za-z]))+")
_ARITHMETIC = re.compile(
    r"[])0-9}%] ?(?:[+*÷×·-]|\\(?:times|cdot|div)(?![A-Za-z])) ?[\[0-9.({\\|-]|(?<![0-9.])[0-9]+ ?\(|\) ?\("
    r"|\| ?[+-] ?\|"
)
_MODULO = re.compile(r"(?=.*(?:[*^+-]|\\times|\\cdot).*mod)(?:[0-9(){}^*+ -]|\\(?:times|cdot))+\\[pb]?mod[0-9(){} ]+")
_FINAL_FORM = re.compile(r"(?:\\times|\\cdot) ?(?:10|\{10\})\^(?:[0-9]|\{-?[0-9]+\})|\^(?:[01](?![0-9])|\{[01]\})")


def is_undone(answer: str, reference: str) -> bool:
    """Whether the reference is a number that the answer leaves to be worked out from a sum, difference or product."""
    sides = split_sides(answer)
    if rational(normalise(split_sides(reference)[-1])) is None:
        return False
    return all(rational(normalise(side)) is None for side in sides) and any(map(_is_to_be_worked_out, sides))


def _is_to_be_worked_out(side: str) -> bool:
    """Whether numbers alone are still to be combined. Factorials, powers and factors such as "million" don't count."""
    spelled, value = (_FINAL_FORM.sub("", text) for text in (spell(side), normalise(side)))
    has_operation = _ARITHMETIC.search(spelled) and _ARITHMETIC.search(value) and "!" not in spelled
    return bool(_MODULO.fullmatch(value) or (has_operation and _NUMBERS_ALONE.fullmatch(value)))


def restates(answer: str, problem: str, reference: str) -> bool:
    """Whether an answer that equals the reference is a formula of the problem, with something left to work out."""
    last, reference = normalise(split_sides(answer)[-1]), reference_answer(reference)
    if not _OPERATION.search(last) or rational(last) is not None:
        return False
    if choice(answer)[0] or _marks(last) in {_marks(normalise(side)) for side in [reference, *split_sides(reference)]}:
        return False
    formulas = ("".join(found) for found in _FORMULA.findall(problem))
    return any(normalise(side) == last for formula in formulas for side in split_sides(formula))


def _marks(text: str) -> str:
    r"""Remove what only groups: \frac{1}{x} becomes 1/x, and (n-1) becomes n-1."""
    before = None
    while text != before:  # from the inside out
        before, text = text, _FRACTION.sub(r"\1/\2", _ARGUMENT.sub(r"\1\2", text))
    return re.sub(r"[][(){} ]", "", text)
