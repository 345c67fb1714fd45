r"""Find answers that repeat the problem: `513^2-487^2` equals 26000, but it was to be worked out."""

from __future__ import annotations

import re

from megarl.rewards.math.choices import choice
from megarl.rewards.math.normalise import normalise
from megarl.rewards.math.rational import rational
from megarl.rewards.math.relations import split_sides

_FORMULA = re.compile(r"\$\$?([^$]+)\$|\\\((.+?)\\\)|\\\[(.+?)\\\]", re.DOTALL)
_OPERATION = re.compile(
    r"[0-9A-Za-z)}\]!] ?[-+*/^] ?[0-9A-Za-z({\\]"
    r"|\\(?:frac|sqrt|binom|times|cdot|div|l[no]g?|(?:arc)?(?:sin|cos|tan|cot)|sec|csc)(?![A-Za-z])"
)
_ARGUMENT = re.compile(r"(\\(?!frac)[A-Za-z]+|[\^_])\{([^{}]*)\}")
_FRACTION = re.compile(r"\\frac\{([^{}]*)\}\{([^{}]*)\}")


def restates(answer: str, problem: str, reference: str) -> bool:
    """Whether an answer that equals the reference is a formula of the problem, with something left to work out."""
    last = normalise((split_sides(answer) or [""])[-1])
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
