"""`reward.name=math_verify`: the library's own `parse` and `verify`, for scores comparable with published ones.

Its alarm-based timeouts are off, because they don't interrupt C code; the worker's CPU budget replaces them.
"""

from __future__ import annotations

import re

from megarl.rewards.math.reference import reference_answer
from megarl.rewards.reasoning import with_think_tags

_DELIMITED = re.compile(r"(?<!\\)\$.*(?<!\\)\$|(?<!\\)\\[(\[]|\\boxed", re.DOTALL)
_INTEGER = re.compile(r"-?(?:0|[1-9][0-9]{0,30})")


def fast_verdict(response: str, reference: str) -> bool | None:
    """Return True if the response is just the reference, an integer, boxed or not; else leave it to the library."""
    return (
        True if _INTEGER.fullmatch(reference) and response.strip() in (reference, rf"\boxed{{{reference}}}") else None
    )


def verdict(response: str, reference: str) -> bool:
    r"""Return math-verify's verdict on a whole response. May take unbounded time: run it where it can be killed.

    A bare formula as the reference is boxed first; the library would read a bare `2\sqrt{3}` as 2.
    """
    from math_verify import parse, verify

    is_bare = not _DELIMITED.search(reference) and reference_answer(reference) == reference.strip()
    gold = parse(rf"\boxed{{{reference}}}" if is_bare else reference, parsing_timeout=None)
    return bool(verify(gold, parse(with_think_tags(response), parsing_timeout=None), timeout_seconds=None))


def verl_verdict(response: str, reference: str) -> bool:
    """Like `verdict`, with the arguments of verl's `reward_score.math_verify`, which arXiv 2504.11343 trained with.

    Every reference is boxed, and read only as LaTeX.
    """
    from math_verify import ExprExtractionConfig, LatexExtractionConfig, parse, verify

    gold = parse(rf"\boxed{{{reference}}}", [LatexExtractionConfig()], parsing_timeout=None)
    given = parse(with_think_tags(response), [ExprExtractionConfig(), LatexExtractionConfig()], parsing_timeout=None)
    # Each has an expression and then its text. The library still compares the texts after a timeout; a worker can't.
    return bool(verify(gold[::-1], given[::-1], timeout_seconds=None))


def prepare() -> None:
    """Do the imports and set-up that the first answers would otherwise pay for."""
    verdict(r"The answer is $\sqrt{8}\sin x^2$.", r"\frac{1}{2}\log_2 x")
