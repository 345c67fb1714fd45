"""The veto on values. math-verify rounds to six places and subtracts floats, so 1 - 2^-99 equals 1 - 2^-100 there.

Here a difference is relative to the size of the values, and is computed with as many digits as it takes to see it.
"""

from __future__ import annotations

from typing import Any

import sympy
from sympy import Expr, FiniteSet, Float, MatrixBase, Pow, Rational, Set, Tuple, log, nan, oo, prime, zoo
from sympy.core.function import AppliedUndef

DIGITS = 60  # in which equal values agree
WORKING_DIGITS = 400  # most digits used to resolve a difference
ROUNDED_TO = 6  # decimal places in which a decimal must agree with an irrational number
REALS = frozenset("xyz")  # unknowns of either sign; every other symbol is a positive quantity
_SIGNS = ((1, 1), (1, 1), (-1, 1), (1, -1), (-1, -1))  # of real unknowns at even and odd places, at each point
_SIZES = (1, Rational(1, 7), 11)  # below and above 1, and in every order
_PIECEWISE = (sympy.floor, sympy.ceiling, sympy.Mod, sympy.Max, sympy.Min, sympy.Abs)  # a few points prove nothing


def same_value(answer: Any, reference: Any) -> bool | None:
    """Whether two expressions have the same value at several points; None if too few points give a value."""
    sides = [answer, reference]
    if not all(isinstance(side, Expr) and not isinstance(side, MatrixBase) for side in sides):
        return None
    if any(side.has(oo, -oo, AppliedUndef) for side in sides):
        return None
    decimals = answer.atoms(Float) | reference.atoms(Float)
    sides = [side.xreplace({number: Rational(str(number)) for number in decimals}).doit() for side in sides]
    if any(side.has(nan, zoo) for side in sides):
        return False
    symbols = sorted(sides[0].free_symbols | sides[1].free_symbols, key=str)
    if not symbols:
        may_round = bool(decimals) and not all(side.is_Rational for side in sides)
        return (may_round and _is_rounded(sides[0], sides[1])) or _same_number(sides[0], sides[1])
    positive = [power.base for side in sides for power in side.atoms(Pow) if not power.exp.is_integer]
    positive += [logarithm.args[0] for side in sides for logarithm in side.atoms(log)]
    agreed = 0
    for turn, signs in enumerate(_SIGNS):
        point = {}
        for place, symbol in enumerate(symbols):
            base, sign = prime(1 + place + 3 * turn), signs[place % 2] if symbol.name in REALS else 1
            point[symbol] = sign * Rational(7 * base + turn + place, 2 * base + 5) * _SIZES[(turn + place) % 3]
        if all(argument.subs(point).evalf(15).is_nonnegative for argument in positive if argument.free_symbols):
            if (verdict := _same_number(sides[0].subs(point), sides[1].subs(point))) is False:
                return False
            agreed += bool(verdict)
    return True if agreed > 1 and not any(side.has(*_PIECEWISE) for side in sides) else None


def differ(answer: Any, reference: Any) -> bool:
    """Whether the answer or a part of it (element, entry, end of interval) surely has no equal in the reference."""
    sides = (answer, reference)
    if all(isinstance(side, MatrixBase) for side in sides):
        return answer.shape != reference.shape or any(map(differ, answer, reference))
    if all(isinstance(side, Tuple | FiniteSet) for side in sides):
        return any(all(differ(part, other) for other in reference.args) for part in answer.args)
    if all(isinstance(side, Set) for side in sides):
        return differ(*(side.doit().boundary for side in sides))
    return same_value(answer, reference) is False


def _same_number(answer: Any, reference: Any) -> bool | None:
    if answer == reference or (answer.is_Rational and reference.is_Rational):
        return None if answer.has(nan, zoo) else answer == reference
    a, b, difference = (abs(x.evalf(15, maxn=WORKING_DIGITS)) for x in (answer, reference, answer - reference))
    if not all(size.is_comparable for size in (a, b)) or not (difference.is_Float or difference.is_Rational):
        return None
    return bool(difference <= max(a, b) * Rational(1, 10**DIGITS))


def _is_rounded(answer: Any, reference: Any) -> bool:
    """Whether two numbers agree to six places. A rational one needs four digits: 1.0 doesn't round 1 - e^-50."""
    if any(x.is_Rational and len(str(abs(x.p) * 10**40 // x.q).strip("0")) < 4 for x in (answer, reference)):
        return False
    error, size = abs((answer - reference).evalf(15, maxn=WORKING_DIGITS)), abs(reference.evalf(15))
    return bool(error.is_Float and error <= min(1, size) * 10**-ROUNDED_TO * 0.5)
