"""Read the values in a text whole: each number or formula with its sign, fraction, scale and unit.

This only finds where a value begins and ends. What it means is left to the grader's one reader, `normalise`, so a value
is graded alike alone and in a sentence. Words that change a value, as in "at least 5", become a part of it.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

from megarl.rewards.math.units import is_measure, is_scale

TAIL = 4096  # characters at the end of a text in which its answer is looked for
LONGEST = 256  # characters of a formula

DELIMITED = re.compile(
    rf"(?<![\\$])\$\$([^$]{{1,{LONGEST}}})\$\$"
    rf"|(?<!\\)\\\[((?:[^\\]|\\(?!\])){{1,{LONGEST}}})\\\]"
    rf"|(?<![\\0-9$])\$((?:\\\$|[^\n$]){{1,{LONGEST}}})(?<!\\)(?:(?<! )\$(?![0-9])|(?<= )\$(?![\w\\({{]))"
    rf"|(?<!\\)\\\(((?:[^\\\n]|\\(?!\))){{1,{LONGEST}}})\\\)"
)
_PROSE = re.compile(
    r"\\(?:text[a-z]*|math[a-z]*|mbox|operatorname|begin|end) ?\{[^{}]*\}|\\[A-Za-z]+"
    r"|\b(?i:and|or|sqrt|pi|(?:arc)?(?:sin|cos|tan|cot)|log|ln|exp|mod|yes|no|true|false)\b"
    r"|(?P<word>[^\W\d_½⅓⅔¼¾⅕⅖⅗⅘⅙⅚⅛⅜⅝⅞²³]{2,}|[一-鿿])"
)

# A formula without delimiters, in a text whose prose is masked.
_GROUP = r"[(\[][^()\[\]\n\0=]{1,80}[)\]]|\{[^{}\n\0]{1,80}\}"
_SPACED = (
    r"(?<=[0-9]) (?=[0-9]{3}(?![0-9])|[0-9]+/[0-9]|[½⅓⅔¼¾⅕⅖⅗⅘⅙⅚⅛⅜⅝⅞%°]|\\(?:[dt]?frac|text|mathrm|%|pi\b|sqrt|pmod))"
)
_TERM = rf"(?:{_GROUP}|\\[,;! ]|[^\s\0,;=:()≈~。，：；]|[,:](?=[0-9])|{_SPACED}|(?<=±) |(?<=\\pm) )+"
_OPERATOR = r"[-−+*/^×÷·±<>≤≥]|[<>]=|x(?= 10)|\\(?:times|cdot|pm|[lg]eq?|cup)"
_BARE = re.compile(rf"{_TERM}(?: (?:{_OPERATOR}) {_TERM})*")
_MATHEMATICS = re.compile(r"[0-9½⅓⅔¼¾⅕⅖⅗⅘⅙⅚⅛⅜⅝⅞π√∞^]|\\(?:pi|infty|sqrt|[dt]?frac|emptyset)(?![a-z])")
_OPENING = re.compile(r"""(?:[*"'“‘`#•&]|[-–] )*""")
_CLOSING = """*.`“”‘’?-–—/&\\"""

_SIGN = re.compile(r"(?i)(?:\b(?:negative|minus) |(?<![\w)$])[-−]|(?:(?<=\bis )|(?<=\bwas ))[-−] )$")
_NUMBER_WORD = "(?:a|an|one|two|three|four|five|six|seven|eight|nine)"
_PARTS = r"(?:hal(?:f|ves)|(?:third|quarter|(?:four|fif|six|seven|eigh|nin|ten|hundred|thousand)th)s?)"
_QUALIFIER = re.compile(
    r"(?i)\b(?:at (?:least|most)|up to|(?:no )?(?:more|less|fewer|greater|smaller|larger|higher|lower) than|between"
    rf"|twice|double|(?:{_NUMBER_WORD}[ -])?{_PARTS} of|(?:square |cube )?root of|(?:multiple|power|negative)s? of) $"
    r"|(?:(?<=\bis )|(?<=\bare )|(?<=\bwas ))(?:over|under|above|below) $"
)
_CHANGE = re.compile(
    rf"(?i) (?:and {_NUMBER_WORD}[ -]{_PARTS}|(?!quarter){_PARTS}|squared|cubed|factorial|or (?:more|less|fewer)"
    r"|(?:degrees? )?below(?: zero)?(?! the)|(?:more|less|fewer) than (?!a [a-z])[a-z]\b|[mb]l?n|tn)(?![A-Za-z])"
)
_CONTINUATION = re.compile(r"(?i) (?:out of|to|plus|minus|times|over|point|divided by|to the power of) ")
_WORD = re.compile(r"(?: ?°? ?|/|-)(?:[ap]\.m\b\.?|[A-Za-zµμΩ]+)(?:\^\{?-?[0-9]\}?|[²³])?|[万亿百千]")
_PLURAL = re.compile(
    r" (?!(?:this|thus|was|has|does|its|his|plus|minus|less|unless|equals|remains|\w+ss)\b)[a-z]{2,}s\b"
)
_ORDINAL = re.compile(r"(?i)(?:st|nd|rd|th)\b")
_ITEM = re.compile(r"\(?[0-9]+\) +\S|[0-9]+\. +[A-Z*]")
_COUNT = re.compile(r"[0-9]{1,3}(?:,[0-9]{3})*|10+")
_MOST_WORDS = 6  # of a scale and a unit


@dataclass(frozen=True)
class Value:
    """A value, and its place in the text."""

    start: int
    end: int
    number: str  # without its unit
    unit: str = ""  # a known one, as it is written
    noun: str = ""  # what it counts, which `text` leaves out
    is_qualified: bool = False  # words make it a bound, or a part of a calculation
    is_label: bool = False  # an ordinal, or the number of a list's item

    @property
    def text(self) -> str:
        """The value as an answer. Its unit is set as text, so that no letter of it is a variable.

        After LaTeX, a lone letter stays as it is: it may be one.
        """
        if len(self.unit) == 1 and self.number.endswith("}"):
            return f"{self.number} {self.unit}"
        if self.unit.startswith("°"):
            return self.number + self.unit
        return rf"{self.number}\text{{ {self.unit}}}" if self.unit else self.number

    @property
    def with_noun(self) -> str:
        return rf"{self.number}\text{{ {self.noun}}}" if self.noun else self.text


def masked(text: str) -> str:
    """Return the text with a NUL for each letter of its prose."""
    return _PROSE.sub(lambda match: "\0" * len(match[0]) if match["word"] else match[0], text)


def without_formulas(text: str) -> str:
    """Return the text with NULs for its delimited formulas. Punctuation that ends one stays, followed by a space."""

    def blank(match: re.Match[str]) -> str:
        last = "".join(match.groups("")).rstrip()[-1:]
        return "\0" * (len(match[0]) - 2) + (f"{last} " if last in (".", ",") else "\0\0")

    return DELIMITED.sub(blank, text)


def values_in(text: str) -> list[Value]:
    """Return the values of a text in their order."""
    values: list[Value] = []
    for formula in formulas_in(text):
        if values and formula.start < values[-1].end:  # as the 2 of m^2
            continue
        value = _with_words_after(_with_words_before(formula, text), text)
        if values and (joined := _joined(values[-1], value, text)):
            values[-1] = joined
        else:
            values.append(value)
    return values


def formulas_in(text: str) -> list[Value]:
    """Return the numbers and formulas, with or without delimiters."""
    formulas = [
        Value(*match.span(), "".join(match.groups("")).strip().rstrip("*.,")) for match in DELIMITED.finditer(text)
    ]
    prose = masked(DELIMITED.sub(lambda match: "\n" * len(match[0]), text))
    for match in _BARE.finditer(prose):
        opening = _OPENING.match(match[0])
        start = match.start() + (opening.end() if opening else 0)
        number = prose[start : match.end()].rstrip(_CLOSING)
        number = number.removesuffix('"') if start > match.start() else number
        is_in_word = start > 0 and prose[start - 1] == "\0" and text[start - 1].isascii()
        if _MATHEMATICS.search(number) and not is_in_word and number.count("{") == number.count("}"):
            end = start + len(number)
            formulas.append(Value(start, end, number, is_label=_is_label(text, start, end)))
    return sorted(formulas, key=lambda formula: formula.start)


def _is_label(text: str, start: int, end: int) -> bool:
    """Whether a number is an ordinal, or begins an item of a list, as in "(1) Al" and "2) Bo"."""
    begins_line = start == 0 or text[start - 1] == "\n"
    return bool(_ORDINAL.match(text, end) or (begins_line and _ITEM.match(text, start)))


def _with_words_before(value: Value, text: str) -> Value:
    """Add a sign that stands outside of the formula, and a qualifier."""
    if sign := _SIGN.search(text, max(value.start - 10, 0), value.start):
        is_sum = sign[0].lower() == "minus " and re.search(r"[0-9$)] $", text[max(sign.start() - 2, 0) : sign.start()])
        value = value if is_sum else replace(value, start=sign.start(), number=sign[0] + value.number)
    if qualifier := _QUALIFIER.search(text, max(value.start - 30, 0), value.start):
        return replace(value, start=qualifier.start(), number=qualifier[0] + value.number, is_qualified=True)
    return value


def _with_words_after(value: Value, text: str) -> Value:
    """Add a percent sign, a scale, a unit and the words that change a value; or else the noun that it counts."""
    if percent := re.compile(r" ?(?:\\?%|percent\b|per cent\b)").match(text, value.end):
        value = replace(value, end=percent.end(), number=f"{value.number}%")
    while (word := _WORD.match(text, value.end)) and is_scale(word[0].strip(" -")):
        value = replace(value, end=word.end(), number=f"{value.number} {word[0].strip(' -')}")
    number_end = value.end
    if unit := _unit_at(text, value.end):
        value = replace(value, end=value.end + len(unit), unit=unit.strip(" -"))
    if change := _CHANGE.match(text, value.end):
        number = value.number + text[number_end : change.end()]
        return Value(value.start, change.end(), number, is_qualified=True)
    noun = None if unit else _PLURAL.match(text, value.end)
    return replace(value, end=noun.end(), noun=noun[0].strip()) if noun else value


def _unit_at(text: str, start: int) -> str:
    """Return the longest known unit that begins at this place; empty if there is none."""
    end, longest = start, ""
    for _ in range(_MOST_WORDS):
        word = _WORD.match(text, end)
        if word is None:
            break
        end, name = word.end(), word[0].strip()
        if name == "in" and re.match(r" \S", text[end : end + 2]):  # the preposition
            break
        candidate = text[start:end]
        is_whole = name not in ("per", "square", "sq", "cubic") and not text.startswith(("'", "’"), end)
        if is_whole and is_measure(candidate.strip(" -").replace("²", "^2").replace("³", "^3")):
            longest = candidate
    return longest


def _is_count(value: Value) -> bool:
    """Whether a value could be a side of "1 in 6": a whole number of nothing in particular, and no year."""
    return not (value.unit or value.noun or value.is_label) and bool(_COUNT.fullmatch(value.number))


def _joined(first: Value, second: Value, text: str) -> Value | None:
    """Return the one value that two neighbours make, as "3 hours 20 minutes" and "3 out of 8" do; else None."""
    gap = text[first.end : second.start]
    is_compound = bool(first.unit and second.unit) and first.unit != second.unit and gap in (" ", " and ")
    is_fraction = gap in (" ", " and ") and first.number.isdigit() and re.fullmatch(r"[0-9]+/[0-9]+", second.number)
    if is_fraction:
        return replace(second, start=first.start, number=f"{first.number} {second.number}")
    is_range = first.number.startswith("between ") and gap == " and "
    is_change = gap == " to " and text.endswith("from ", 0, first.start)  # "from 5 to 7" has two values
    is_odds = gap == " in " and _is_count(first) and _is_count(second)
    if is_compound or is_range or is_odds or (_CONTINUATION.fullmatch(gap) and not is_change):
        return Value(first.start, second.end, text[first.start : second.end], is_qualified=True)
    return None
