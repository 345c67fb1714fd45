r"""The countdown reward: reach a target with given numbers, each used exactly once, by + - * / and brackets.

The reference is `numbers = target`, such as `3, 5, 7, 8 = 24`. The answer is the last `<answer>...</answer>` or, where
there is none, the last `\boxed{...}`; it may end with `= target`. Arithmetic is exact, and done by the parser itself.
"""

from __future__ import annotations

import re
from collections import Counter
from fractions import Fraction

from megarl.rewards.boxes import boxed_answer

MAX_CHARACTERS = 256
MAX_NESTING = 32
MAX_DIGITS = 12  # of a number in the answer

_OPERATORS = (("×", "*"), ("·", "*"), ("÷", "/"), ("−", "-"))
_LATEX = (
    (re.compile(r"\\(?:times|cdot)(?![A-Za-z])"), "*"),
    (re.compile(r"\\div(?![A-Za-z])"), "/"),
    (re.compile(r"\\(?:left|right)(?![A-Za-z])|[$]|\\[()\[\],;: ]"), ""),
    (re.compile(r"\\[dt]?frac\s*\{([^{}]*)\}\s*\{([^{}]*)\}"), r"((\1)/(\2))"),
)
_TOKENS = re.compile(rf"\s*([0-9]{{1,{MAX_DIGITS}}}(?![0-9])|[-+*/()])")


def extract_answer(text: str) -> str | None:
    """Return the content of the last answer tags, or of a box in them; without tags, that of the last box."""
    end = text.rfind("</answer>")
    start = text.rfind("<answer>", 0, end) if end >= 0 else -1
    tagged = text[start + len("<answer>") : end].strip() if start >= 0 else ""
    return boxed_answer(tagged or text) or tagged or None


def verdict(answer: str, reference: str) -> bool:
    """Whether the expression uses each of the numbers exactly once and equals the target."""
    numbers, target = parse_reference(reference)
    for name, symbol in _OPERATORS:
        answer = answer.replace(name, symbol)
    for pattern, replacement in _LATEX:
        while (replaced := pattern.sub(replacement, answer)) != answer:  # fractions may be nested
            answer = replaced
    expression, equals, result = answer.partition("=")
    try:
        value, used = _Parser(expression).parse()
        return used == Counter(numbers) and value == target and (not equals or _number(result.strip()) == target)
    except (ValueError, ZeroDivisionError):
        return False


def fast_verdict(answer: str, reference: str) -> bool | None:
    """Return the verdict, or None if the guard refuses the answer."""
    return verdict(answer, reference) if guard(answer) is None else None


def guard(answer: str) -> str | None:
    return f"longer than {MAX_CHARACTERS} characters" if len(answer) > MAX_CHARACTERS else None


def parse_reference(reference: str) -> tuple[list[int], int]:
    """Return the numbers and the target of a reference such as `3, 5, 7, 8 = 24`. Raises ValueError."""
    numbers, equals, target = reference.partition("=")
    if not re.fullmatch(r"\s*[0-9]+(?:[\s,]+[0-9]+)*\s*", numbers) or not re.fullmatch(r"\s*-?[0-9]+\s*", target):
        raise ValueError(f"a countdown reference is like '3, 5, 7, 8 = 24', not {reference!r}")
    return [int(number) for number in re.findall("[0-9]+", numbers)], int(target)


def _number(text: str) -> Fraction:
    """Return the value of a plain number, but not of `1e9999999`, which Fraction would write out. Raises ValueError."""
    if not re.fullmatch(r"-?[0-9]+(?:\.[0-9]*|/[0-9]+)?", text):
        raise ValueError("no number behind the equals sign")
    return Fraction(text.removesuffix("."))


class _Parser:
    """Recursive-descent parser of sums, products and brackets that counts the numbers in the expression."""

    def __init__(self, text: str) -> None:
        self.tokens: list[str] = []
        position, text = 0, text.strip()
        while position < len(text):
            token = _TOKENS.match(text, position)
            if token is None:
                raise ValueError(f"unexpected {text[position]!r}")
            self.tokens.append(token[1])
            position = token.end()
        self.used: Counter[int] = Counter()
        self.depth = 0

    def parse(self) -> tuple[Fraction, Counter[int]]:
        value = self._sum()
        if self.tokens:
            raise ValueError("unfinished")
        return value, self.used

    def _take(self, *symbols: str) -> str | None:
        return self.tokens.pop(0) if self.tokens and self.tokens[0] in symbols else None

    def _sum(self) -> Fraction:
        value = self._product()
        while symbol := self._take("+", "-"):
            value = value + self._product() if symbol == "+" else value - self._product()
        return value

    def _product(self) -> Fraction:
        value = self._factor()
        while symbol := self._take("*", "/"):
            value = value * self._factor() if symbol == "*" else value / self._factor()
        return value

    def _factor(self) -> Fraction:
        if self._take("-"):
            return -self._number_or_bracket()
        return self._number_or_bracket()

    def _number_or_bracket(self) -> Fraction:
        if self._take("("):
            self.depth += 1
            if self.depth > MAX_NESTING:
                raise ValueError("nested too deep")
            value = self._sum()
            self.depth -= 1
            if not self._take(")"):
                raise ValueError("a bracket is not closed")
            return value
        if not self.tokens or not self.tokens[0].isdigit():
            raise ValueError("a number is missing")
        number = int(self.tokens.pop(0))
        self.used[number] += 1
        return Fraction(number)
