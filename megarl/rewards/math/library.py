"""Ask math-verify about two values. May take unbounded time: run it where it can be killed.

Its parser gets text in which everything that it would drop or confuse is a variable of its own. Its alarm-based
timeouts are off: they need the main thread, and don't interrupt C code.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Any

from megarl.rewards.math.equations import split_sides
from megarl.rewards.math.normalise import GREEK, SUBSCRIPT
from megarl.rewards.math.rational import DECIMAL

_TRIGONOMETRIC = r"\\(?:sin|cos|tan|cot|sec|csc)"
_OF = rf"(?:[A-Za-z]|{GREEK})(?:{SUBSCRIPT})?"
_D = r"(?:(?<![A-Za-z\\])d|\\partial|\\text\{d\}) ?"
_TRANSPOSE = r"\^(?:\{(?:T|\\top|\\intercal)\}|(?:T|\\top|\\intercal)(?![A-Za-z]))"
_REPAIRS = (  # of what the parser misreads
    (r"(?<![A-Za-z0-9.)}\]^_])([0-9]+) ?(\\frac\{[0-9]+\}\{[0-9]+\})", r"(\1+\2)"),  # 2(6) is no mixed number
    (r"(?<=\))(?=[0-9(]|\\frac)|(?<![A-Za-z0-9_^.])([0-9.]+) ?(?=\(|\\frac|\{)", r"\1\\cdot "),
    (r"(\\(?:frac|[dt]?binom)\{[^{}]*\}\{[^{}]*\}) ?(?=\(|\\frac|[0-9{])", r"\1\\cdot "),
    (rf"({_TRIGONOMETRIC}(?:\^[0-9])?) ?({GREEK}|(?<= )[a-z]) ?(?=\()", r"(\1 \2)\\cdot "),  # sin x (y+1)
    (rf"{_D}({_OF}) ?/ ?d({_OF})(?![A-Za-z])", r"\\frac{d\1}{d\2}"),
    (rf"\\dot\{{({_OF})\}}", r"\\frac{d\1}{dt}"),
    (rf"\\ddot\{{({_OF})\}}", r"\\frac{d^2\1}{dt^2}"),
    (rf"(?<!e){_TRANSPOSE}", "^T"),
)
_NAME = re.compile(
    r"\\(?:begin|end|operatorname|math[a-z]+)\{[^{}]*\}(?:\^T)?"
    rf"|(?P<whole>\\frac\{{{_D}(?:\^2 ?)?{_OF}\}}\{{{_D}{_OF}(?:\^2)?\}}|\\text\{{[^{{}}]{{2,}}\}}|[0-9]+{SUBSCRIPT})"
    r"|(?P<figure>\\(?:(?:measured)?angle|triangle)) ?(?P<points>(?:[A-Z](?:_[0-9])? ?){1,4})"
    rf"|(?P<letter>\\(?:bar|overline|vec|overrightarrow|hat|tilde|widetilde|text)\{{[A-Za-z ]+\}}|{GREEK}|[A-Za-z])"
    rf"(?P<marks>(?:{SUBSCRIPT}|'|(?<!e)\^T|\^\\dagger|\^\{{\([0-9]\)\}})*)(?P<argument>\((?:[0-9]+|[A-Za-z])\))?"
    r"|\\(?:[A-Za-z]+|.)",
    re.DOTALL,
)
_SEGMENT = re.compile(r"(?<![A-Za-z\\])[A-Z]{2}(?![A-Za-z])")
# The parser would drop or reorder these: d/dx, a cross product, a mark on more than a name, dots, the zeros of (1,007).
_UNREADABLE = re.compile(
    r"\\frac\{(?:d|\\partial)(?:\^[0-9])?\}|['\"]|\\prime|(?<!matrix\})\^(?:T|\\dagger)|\\ldots|,0[0-9]"
)
_CROSS_PRODUCT = re.compile(r"\\times ?\\(?:vec|overrightarrow|hat|nabla|text\{[A-Za-z]\})")


def equal(answer: str, reference: str) -> bool:
    r"""Whether two normalised values or equations are equal. With \approx before the reference, either may round."""
    from math_verify import verify
    from math_verify.grader import should_treat_as_complex
    from sympy import Rational, Set, fraction, simplify, together

    from megarl.rewards.math.values import differ, same_value

    is_real = not should_treat_as_complex(f"{answer} {reference}")  # a real x and a complex x are different symbols
    try:
        if reference.startswith(r"\approx "):
            texts = answer, reference.removeprefix(r"\approx ")
            error = abs((_parse(texts[0], is_real) - _parse(texts[1], is_real)).doit().evalf(30))
            decimals = filter(None, map(DECIMAL.fullmatch, texts))
            return any(error <= Rational(10) ** (int(found[3] or 0) - len(found[2])) / 2 for found in decimals)
        if len(sides := split_sides(answer) + split_sides(reference)) == 4:  # equations may differ only by a factor
            a, b, c, d = (_parse(side, is_real) for side in sides)
            ratio = simplify(fraction(together(a - b))[0] / fraction(together(c - d))[0])
            return bool(ratio.is_number and ratio.is_finite and ratio.is_nonzero)
        target, gold = _parse(answer, is_real), _parse(reference, is_real)
        if (verdict := same_value(target, gold)) is not None:
            return verdict
        target, gold = (side.doit() if isinstance(side, Set) else side for side in (target, gold))
        return not differ(target, gold) and verify(gold, target, timeout_seconds=None, raise_on_error=True)
    except MemoryError:
        raise
    except Exception:  # the parser and sympy raise anything on what they can't read or compare
        return False


def forget() -> None:
    """Empty sympy's cache, so that no answer's time, and therefore no verdict, depends on earlier answers."""
    from sympy.core.cache import clear_cache

    clear_cache()
    _parse.cache_clear()


@lru_cache(maxsize=512)  # a list compares each part with several
def _parse(text: str, is_real: bool) -> Any:
    from latex2sympy2_extended.latex2sympy2 import ConversionConfig, NormalizationConfig, latex2sympy
    from sympy import Expr, I

    is_unreadable = _CROSS_PRODUCT.search(text)
    if re.search(_TRIGONOMETRIC, text):
        text = re.sub(r"([0-9.]+)\^\\circ", r"(\\frac{\1\\pi}{180})", text)
    rest = re.sub(r"\\[A-Za-z]+", "", text)
    if len(_SEGMENT.findall(rest)) > 1 and not re.search("[A-Za-z]", _SEGMENT.sub("", rest)):
        text = _SEGMENT.sub(lambda match: rf"\text{{{''.join(sorted(match[0]))}}}", text)  # lengths: BA is AB
    for pattern, replacement in _REPAIRS:
        text = re.sub(pattern, replacement, text)
    text = _NAME.sub(_variable, text)
    if is_unreadable or _UNREADABLE.search(text):
        raise ValueError("the parser would misread this")
    spelling = NormalizationConfig(units=False, malformed_operators=True, nits=True, boxed="last")
    case_sensitive = ConversionConfig(lowercase_symbols=False)
    meaning = latex2sympy(text, is_real=is_real, normalization_config=spelling, conversion_config=case_sensitive)
    units = [symbol for symbol in getattr(meaning, "free_symbols", ()) if symbol.name == "i"]
    return meaning.subs(units[0], I) if units and isinstance(meaning, Expr) else meaning


def _variable(match: re.Match[str]) -> str:
    """Return a variable for a name: the parser drops marks and bases, folds case and evaluates derivatives to 0."""
    name, letter = match[0], match["letter"]
    if match["figure"]:
        points = re.findall("[A-Z][_0-9]*", match["points"])
        name = match["figure"][-5:] + "".join(min(points, points[::-1]))
    elif letter and not match["marks"]:
        is_small = re.fullmatch(r"\\?[a-z]+", letter) and letter != r"\gamma"
        if is_small or (match["argument"] and letter not in "EI"):
            return name
        name = re.sub(r"\\text\{([a-z])\}", r"\1", name)
        if len(name) == 1 and name.islower():
            return f" {name} "
    elif not (letter or match["whole"]):
        return name
    name = re.sub(r"\\text|[{} ]", "", name.replace(r"\partial", "d"))
    variable = rf"\variable{{v{name.encode().hex()}}}"
    return f"{{{variable}}}" if match.string.endswith(("^", "_"), 0, match.start()) else variable
