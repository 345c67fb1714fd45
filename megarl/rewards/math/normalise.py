"""Bring answers that differ only in typesetting to one spelling, and remove their units."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache
from math import factorial
from unicodedata import normalize

from megarl.rewards.math.lists import DOTS, is_balanced
from megarl.rewards.math.units import bracketed_unit, split_unit, unit_named

MAX_CHARACTERS = 512  # a longer answer counts only if equal as a string
MAX_WRAPPINGS = 2  # around a whole answer, such as \underline{{5}}

GREEK = (
    r"\\(?:var)?(?:alpha|beta|gamma|delta|epsilon|zeta|eta|theta|iota|kappa|lambda|mu|nu|xi|rho|sigma|tau|upsilon|phi"
    r"|chi|psi|omega|Gamma|Delta|Theta|Lambda|Xi|Sigma|Phi|Psi|Omega|ell)(?![A-Za-z])"
)
SUBSCRIPT = r"_(?:\{(?:[^{}]|\{[^{}]*\})*\}|\\[A-Za-z]+|[0-9A-Za-z])"

_COMMANDS = "times div cdot cdot pm approx le ge ne infty cup cap in emptyset pi theta alpha beta lambda langle rangle"
_CHARACTERS = {c: rf"\{name} " for c, name in zip("×÷·⋅±≈≤≥≠∞∪∩∈∅πθαβλ⟨⟩", _COMMANDS.split(), strict=True)}
_CHARACTERS |= {"−–": "-", "ℝ": r"\mathbb{R}", "°": r"^\circ ", "’′": "'", "”″": '"'}
_FULL_WIDTH = {code: code - 0xFEE0 for code in range(0xFF01, 0xFF5F)} | {ord("﹣"): "-"}
_FILLED = re.compile(r"([(\[]\s*)\{([^{}]*)\}(\s*(?:\\right)?\s*[)\]])")
_UNICODE = str.maketrans({character: latex for characters, latex in _CHARACTERS.items() for character in characters})
_UNICODE |= {ord(c): r"\frac{{{}}}{{{}}}".format(*normalize("NFKC", c).split("⁄")) for c in "½⅓⅔¼¾⅕⅖⅗⅘⅙⅚⅛⅜⅝⅞"}
_SUPERSCRIPTS = re.compile(r"(?<=[A-Za-z0-9)\]}])[⁰¹²³⁴⁵⁶⁷⁸⁹⁻]+")
_SUPERSCRIPT = str.maketrans("⁰¹²³⁴⁵⁶⁷⁸⁹⁻", "0123456789-")

_SYMBOL = rf"(?:\\pi(?![A-Za-z])|{GREEK})"
_BASES = re.findall(
    r"\w+", "two three four five six seven eight nine ten eleven twelve thirteen fourteen fifteen sixteen"
)
_BASE = rf"[0-9]+|{'|'.join(_BASES)}"
_NUMBER = r"-?[0-9][0-9.,/:]*"


def _flat_units(match: re.Match[str]) -> str:
    r"""Move exponents out of text: \text{m s^{-1}} becomes \text{m s}^{-1}."""
    outside = re.sub(r"(\^\{-?[0-9]\})", r"}\1\\text{", match[1])
    return re.sub(r"\\text\{ *\}", "", rf"\text{{{outside}}}")


def _in_base(match: re.Match[str]) -> str:
    return f"{match[1]}_{{{_BASES.index(match[2]) + 2 if match[2] in _BASES else match[2]}}}"


def _primes(match: re.Match[str]) -> str:
    return "'" * len(re.findall(r"\\prime|'", match[0]))


# Applied in this order. Spaces survive only between letters and digits, where dropping them would change the meaning.
_SPELLING: tuple[tuple[re.Pattern[str], str | Callable[[re.Match[str]], str]], ...] = tuple(
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        (r"(?i)^ ?(?:negative|minus) (?=[0-9.$€£\\])", "-"),
        (r"√\s*(?:\(([^()]*)\)|([0-9.]+|[A-Za-z]))", r"\\sqrt{\1\2}"),
        (r"∛\s*(?:\(([^()]*)\)|([0-9.]+|[A-Za-z]))", r"\\sqrt[3]{\1\2}"),
        (r"\^\s*\{\s*\\circ\s*\}", r"^\\circ"),
        (r"\^\s*(?:\{((?:\s*(?:\\prime(?![A-Za-z])|'))+)\s*\}|(\\prime(?![A-Za-z])))", _primes),
        (DOTS.pattern, r"\\ldots "),
        (r"(?:\\\\|\\newline)\s*$", ""),
        (r"(?<=[0-9])''", '"'),
        (r"(?<=[0-9]),\\!\s*(?=[0-9]{3})", ""),
        (r"\\\$|[$€£¥₹]|(?<!\\)\\[()\[\]!]|\\(?:display|text|script)style(?![A-Za-z])", ""),
        (r"\\\\\[-?[0-9.]+ ?(?:mm|cm|pt|ex|em|in)\]", r"\\\\"),
        (r"\\degree(?![A-Za-z])", r"^\\circ"),
        (r"(?<=[0-9]) ?[xX] ?(?=10 ?\^)", r"\\times "),
        (r"\^ ?-([0-9]+)(?![0-9.])", r"^{-\1}"),
        (r"¢", r"\\text{ cents}"),
        (
            r"^(?:\\text\s*\{|[({])?([0-9A-F]+)[})]?"
            rf"(?=\s*_|.*base)(?:[\s_({{}}]|\\[ ,]|\\(?:text|mathrm)|in\b|base)+({_BASE})[\s)}}]*$",
            _in_base,
        ),
        (r"(?<=[0-9])(?:\^\{?)?(?:\\(?:text|mathrm)\{)?(?:st|nd|rd|th)\}*$", ""),
        (r"(?i)(?:\\text\{ ?infinity ?\}|(?<![A-Za-z\\])inf(?:inity)?\b)", r"\\infty "),
        (r"\\sqrt ?\[([^\[\]]*)\] ?([0-9A-Za-z])", r"\\sqrt[\1]{\2}"),
        (r"\\lg(?![A-Za-z])", r"\\log_{10}"),
        (r"\\log_ ?\{?e\}?(?![A-Za-z])", r"\\ln "),
        (r"(\\log_ ?(?:\{[^{}]*\}|[0-9a-z])) ?([0-9]+)(?= ?\\(?:cdot|times))", r"\1(\2)"),
        (r"(?<!\\)\\[,;: ]|\\q?quad|~|\s", " "),
        (r"\\(?:left|right)(?![A-Za-z])\s*\.?|\\[Bb]igg?[lr]?(?![A-Za-z])", ""),
        (r"\\[dtc]frac(?![A-Za-z])", r"\\frac"),
        (r"\\(?:text(?:bf|it|rm|sf|tt|normal)?|math(?:rm|bf|it|sf|tt)|emph|mbox)\s*\{", r"\\text{"),
        (r"\\text\{([ei])\}", r"\1"),
        (r"^(?:\\text\{)? ?Rs\.? ?\}? ?(?=[0-9])", ""),
        (r"\\text\{([^{}]*\^\{-?[0-9]\}(?:[^{}]|\^\{-?[0-9]\})*)\}", _flat_units),
        (r"\\(?:mathbb|Bbb) ?([A-Z])", r"\\mathbb{\1}"),
        (r"\\varnothing(?![A-Za-z])", r"\\emptyset"),
        (r"\\(l|r)angle(?![A-Za-z])", lambda match: "(" if match[1] == "l" else ")"),
        (r"\\(le|ge|ne)q(?:q|slant)?(?![A-Za-z])", r"\\\1 "),
        (r"\\lt(?![A-Za-z])|\\gt(?![A-Za-z])", lambda match: "<" if match[0] == r"\lt" else ">"),
        (r"<=|>=|(?<![0-9])!=", lambda match: {"<": r"\le ", ">": r"\ge ", "!": r"\ne "}[match[0][0]]),
        (r"\{,\}(?=[0-9]{1,2}(?![0-9])|[0-9]{4})|(?<=(?<![0-9])0)\{,\}", "."),
        (r"\{ ?, ?\}", ","),
        (r"\\?%", "%"),
        (r" +", " "),
        (
            r"(?<=[0-9}])( ?)(?:\\text\{ ?\(([^(){}]+)\)[ .]*\}|[(\[](?:\\text\{([^{}]+)\}|([^(){}]+))[)\]])[ .]*$",
            bracketed_unit,
        ),
        (rf"^ ?\\text\{{ ?({_NUMBER}) ?([A-Za-z][^{{}}0-9]*)\}}[ .]*$", r"\1\\text{\2}"),
        (r"^ ?\\text\{([^{}]*)\}[ .]*$", r"\1"),
        (r"(?<![A-Za-z0-9]) | (?![A-Za-z0-9])", ""),
        (r"^(?:\\(?:approx|therefore|Rightarrow|Longrightarrow|implies)(?![A-Za-z])|[=∴⇒]) ?", ""),
        (r"^\\\{\\\}$", r"\\emptyset"),
        (rf"\\(frac|sqrt) ?({_SYMBOL}) ?", r"\\\1{\2}"),
        (r"\\frac ?([0-9])|\\frac ([A-Za-z])", r"\\frac{\1\2}"),
        (rf"(\\frac\{{[^{{}}]*\}}) ?({_SYMBOL})", r"\1{\2}"),
        (r"(\\frac\{[^{}]*\}) ?([0-9A-Za-z])", r"\1{\2}"),
        (r"\\sqrt ?([0-9])|\\sqrt ([A-Za-z])", r"\\sqrt{\1\2}"),
        (r"\\sqrt\[([0-9]*[13579])\]\{-((?:[^{}+-]|\{[^{}]*\})+)\}", r"(-\\sqrt[\1]{\2})"),
        (r"([\^_])\{([0-9A-Za-z])\}(?![0-9A-Za-z])", r"\1\2"),
        (r"(?<=.)\.$|(?<=[0-9])\(\)$", ""),
        (r"^([+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+))[eE]([+-]?[0-9]{1,4})(?=$| ?\\text\{| [A-Za-z])", r"\1\\times10^{\2}"),
        (r"(?<=[0-9]) ?(?:\\text\{ ?(?:percent|pct|\\?%) ?\}|percent(?:age)?|pct)$", "%"),
    )
)
_LOOKS = re.compile(
    r"\\[hv]?phantom ?\{[^{}]*\}|\\(?:textcolor|color|colorbox) ?\{[^{}]*\}"
    r"|\\(?:bf|it|rm|sf|tt|large|Large|LARGE|huge|Huge|small|normalsize|boldmath|bfseries)(?![A-Za-z])"
)
_CHOOSE = re.compile(r"\{\s*([^{}]*?)\s*\\choose(?![A-Za-z])\s*([^{}]*?)\s*\}")
_BOLD = re.compile(r"\s*\*\*([^*]+)\*\*\s*")
_FACTORIAL = re.compile(r"(?<![\^0-9.,])(1[0-9]|20|[0-9])!(?!!)")
_CURRENCY = re.compile(r"\\\$|[€£]")
_ONLY_TEXT = re.compile(r"[\s$]*\\(?:text|math)[a-z]*\s*\{[^{}]*\}[\s$.]*")
_THOUSANDS = re.compile(r"-?[0-9]{1,3}(?:[, ][0-9]{3})+(?:\.[0-9]+)?%?")
_WRAPPED = re.compile(
    r"[\s$]*(?:\\(?:underline|boldsymbol|bm|text(?:bf|it|rm)?|math(?:rm|bf|it))\s*)?\{(.*)\}[\s$.]*", re.DOTALL
)


def narrow(answer: str) -> str:
    """Convert full-width characters to ASCII and drop braces that fill a bracket, before an answer is split."""
    answer = answer if r"\begin" in answer else re.sub(r"\\\\(?=[A-Za-z]{2})", r"\\", answer)  # escaped twice
    return _FILLED.sub(r"\1\2\3", answer.translate(_FULL_WIDTH))


@lru_cache(maxsize=1024)
def normalise(answer: str, unit: str = "") -> str:
    """Remove what differs only in typesetting: spacing, delimiters, units, `1,234`, a final period.

    Bare letters that spell the unit `unit` are removed too, such as the m of `5 m`, which is otherwise a variable.
    """
    answer = split_unit(spell(answer), unit)[0].removeprefix("+")
    answer = _FACTORIAL.sub(lambda match: _computed(match, whole=match[0] == answer), answer)
    if _THOUSANDS.fullmatch(answer):
        answer = answer.replace(",", "").replace(" ", "")
    return answer


def _computed(factorial_: re.Match[str], whole: bool) -> str:
    value = str(factorial(int(factorial_[1])))
    return value if whole else f"({value})"


@lru_cache(maxsize=1024)
def unit_of(answer: str, expected: str = "") -> str:
    """Return the canonical spelling of the answer's unit, such as cm^2 or mi/h; empty if it has none."""
    unit = split_unit(spell(answer), expected)[1]
    if currency := _CURRENCY.search(answer):
        per = unit[unit.find("/") :] if "/" in unit else ""
        return f"{unit_named(currency[0].removeprefix(chr(92)))}{per}"
    return unit


@lru_cache(maxsize=1024)  # asked for by several steps about the same answer
def spell(answer: str) -> str:
    """Bring texts that differ only in typesetting to one spelling, but keep units."""
    answer = _CHOOSE.sub(r"\\binom{\1}{\2}", _LOOKS.sub("", answer))
    if bold := _BOLD.fullmatch(answer):
        answer = bold[1]
    for _ in range(MAX_WRAPPINGS):
        wrapped = _WRAPPED.fullmatch(answer)
        if wrapped and is_balanced(wrapped[1]) and not _ONLY_TEXT.fullmatch(answer):
            answer = wrapped[1]
    answer = _SUPERSCRIPTS.sub(lambda match: f"^{{{match[0].translate(_SUPERSCRIPT)}}}", answer).translate(_UNICODE)
    for pattern, replacement in _SPELLING:
        answer = pattern.sub(replacement, answer)
    return _ungrouped(answer)


def _ungrouped(text: str) -> str:
    """Remove the commas that group thousands inside an expression; in brackets only from numbers with ,000."""
    if "," not in text or _THOUSANDS.fullmatch(text):
        return text
    parts, depth, start = [], 0, 0
    for match in re.finditer(r"[(\[]|[)\]]|(?<![0-9.,_^])[0-9]{1,3}(?:,[0-9]{3})+(?![0-9,])", text):
        if match[0] in "([":
            depth += 1
        elif match[0] in ")]":
            depth -= 1
        elif depth == 0 or (",000" in match[0] and not re.fullmatch(r"[(\[]-?[0-9,]+[)\]]", text)):
            parts.append(text[start : match.start()] + match[0].replace(",", ""))
            start = match.end()
    return "".join(parts) + text[start:]
