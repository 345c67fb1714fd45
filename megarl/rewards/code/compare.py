"""Compare a program's output with the expected one. Only an expected decimal has a tolerance; integers are exact."""

from __future__ import annotations

import json
import math
import re
from decimal import Decimal
from typing import Any

TOLERANCE = 1e-6
INTEGER = re.compile(r"-?(?:0|[1-9][0-9]*)")  # 007 is a text
# Without a point, the exponent needs a sign: 12e4 may be hexadecimal.
DECIMAL = re.compile(r"[-+]?(?:(?:[0-9]+\.[0-9]+|\.[0-9]+)(?:[eE][-+]?[0-9]{1,4})?|[0-9]+[eE][-+][0-9]{1,4})")


def prints(output: str, expected: str, tolerance: float) -> bool:
    """Compare line by line and word by word, without blank lines."""
    if output.strip() == expected.strip():
        return True
    lines, wanted = ([line for line in text.splitlines() if line.strip()] for text in (output, expected))
    return len(lines) == len(wanted) and all(
        len(words) == len(others)
        and all(a == b or _same_number(a, b, tolerance) for a, b in zip(words, others, strict=True))
        for words, others in zip(map(str.split, lines), map(str.split, wanted), strict=True)
    )


def returns(output: str, results: list[Any], tolerance: float) -> bool:
    """Whether the JSON text is one of the right results."""
    try:
        value = json.loads(output)
        return any(_same_value(value, result, tolerance) for result in results)
    except (ValueError, RecursionError, OverflowError):
        return False


def _same_number(word: str, expected: str, tolerance: float) -> bool:
    if not all(INTEGER.fullmatch(one) or DECIMAL.fullmatch(one) for one in (word, expected)):
        return False
    if INTEGER.fullmatch(expected):
        return not INTEGER.fullmatch(word) and Decimal(word) == Decimal(expected)
    return Decimal(word) == Decimal(expected) or _is_close(float(word), float(expected), tolerance)


def _same_value(value: Any, expected: Any, tolerance: float) -> bool:
    if value == expected:
        return True
    if isinstance(value, list) and isinstance(expected, list) and len(value) == len(expected):
        return all(_same_value(one, other, tolerance) for one, other in zip(value, expected, strict=True))
    if isinstance(value, dict) and isinstance(expected, dict) and value.keys() == expected.keys():
        return all(_same_value(value[key], other, tolerance) for key, other in expected.items())
    if isinstance(expected, float) and type(value) in (int, float):
        return math.isnan(value) and math.isnan(expected) or _is_close(value, expected, tolerance)
    return False


def _is_close(value: float, expected: float, tolerance: float) -> bool:
    """The margin keeps a difference of exactly the tolerance, as between 0.333333 and 0.333334, from rounding up."""
    return abs(value - expected) < 1.000001 * tolerance * max(1.0, abs(expected))
