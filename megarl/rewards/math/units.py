r"""The unit behind a value: `5\text{ cm}^2`, `5 m/s`, `5^\circ\text{C}`, `8:00 a.m.`, `5 apples`."""

from __future__ import annotations

import re
from collections import Counter
from functools import lru_cache

# Names of each unit, the canonical one first. Other text after a number is a unit too, equal to its plural.
_SYNONYMS = (
    "mm millimeter millimetre, cm centimeter centimetre, m meter metre, km kilometer kilometre, in inch inche, "
    "ft foot feet, yd yard, mi mile, mg milligram, g gram, kg kilogram, lb pound, oz ounce, s sec second, min minute, "
    "h hr hour, day, week, month, year yr, mi/h mph, km/h kph kmh, $ dollar usd, € euro, £, cent, ° degree deg, "
    "°C °c celsius, °F °f fahrenheit, l L liter litre, ml mL milliliter millilitre, N newton, J joule, W watt, V volt, "
    "Hz hz hertz, Pa pa pascal, K kelvin, rad radian, mol mole, am, pm, A, eV, T, Ω ohm"
)
_PREFIXES = ("f", "p", "n", "u", "µ", "μ", "m", "c", "k", "M", "G", "T")
_PREFIXED = tuple("mgslLNJWVAKCTFHBΩ") + ("Hz", "Pa", "eV", "mol")
_UNIT_OF = {
    prefix + unit: prefix.replace("μ", "µ").replace("u", "µ") + unit for prefix in _PREFIXES for unit in _PREFIXED
}
_UNIT_OF |= {name: names.split()[0] for names in _SYNONYMS.split(", ") for name in names.split()} | {"unit": ""}
_POWER_WORDS = {"square": 2, "sq": 2, "cubic": 3}
_SCALES = {"hundred": 2, "thousand": 3, "million": 6, "billion": 9, "trillion": 12}  # powers of ten
_SCALES |= {"quadrillion": 15, "lakh": 5, "crore": 7}

# After a number, these words change it or make a statement, so they are no unit.
_FRACTION = r"hal(?:f|ves)|(?:third|quarter|(?:four|fif|six|seven|eigh|nin|ten|hundred|thousand|million)th)s?"
_NO_UNIT = re.compile(
    rf"\b(?:{_FRACTION}"
    r"|squared|cubed|factorial|sqrt|root|arc(?:sin|cos|tan|cot|csc)|(?:sin|cos|tan|log|exp)h?|plus|minus|over|mod|modulo|below|negative"
    r"|than|is|are|not|no|if|or|and|for|with|where|when|only|base|to|but)\b|[万亿百千]$|[万亿或不]|以[上下]",
    re.IGNORECASE,
)

# Names that may be a unit without being set as text.
_WRITTEN_OUT = (
    r"(?:mm|cm|km|met(?:er|re)s?|(?:centi|kilo|milli)met(?:er|re)s?|inch(?:es)?|foot|feet|ft|yards?|miles?|mph|(?:kilo)?grams?"
    r"|kg|pounds?|lbs?|ounces?|seconds?|sec|minutes?|min|hours?|hrs?|days?|weeks?|months?|years?|dollars?|cents?|degrees?"
    r"|lit(?:er|re)s?|units?)"
)
_EXPONENT = r"\^(?:-?[0-9]|\{-?[0-9]\})"
_IN_TEXT = rf"\\text\{{[^{{}}]*\}}(?:{_EXPONENT})?"
_SYMBOL = rf"(?:[A-Za-z]{{1,3}}|\\text\{{[^{{}}]*\}})(?:{_EXPONENT})?"
_TAIL = re.compile(
    rf"(?P<text>(?:/|\^\\circ ?)?{_IN_TEXT}(?:(?:/|\\cdot ?|\*)?{_IN_TEXT})*)$"
    rf"| ?(?P<known>(?:(?:square|cubic|sq\.?) )?{_WRITTEN_OUT}(?:(?:/| per )(?:{_WRITTEN_OUT}|s|h))?(?:{_EXPONENT})?)$"
    r"|(?P<han>[一-鿿]+)$|(?P<celsius>\^\\circ ?[CF])$"
    r"| (?P<meridiem>[AaPp]\.?[Mm]\.?)$"
    rf"|(?P<greek>(?<=[0-9])(?: ?[kMGm]?\\Omega|\\mu ?(?:[msglLFHCVAWN]|\\Omega|\\text\{{[^{{}}]*\}}))(?![A-Za-z]))$"
    rf"| (?P<symbols>{_SYMBOL}(?:(?:/|\\cdot ?|\*| ){_SYMBOL})*)$"
    r"| (?P<words>(?=.*[A-Za-z]{4})[A-Za-z]{3,}(?:[ /][A-Za-z]{2,})*)$"
)
_DEGREES = re.compile(r"(-?(?:[0-9.,]+|[0-9]*\\frac\{[^{}]*\}\{[^{}]*\}|\([^()]*\)|[A-Za-z]|\\[a-z]+))\^\\circ")
_FEET_OR_INCHES = re.compile(
    r"(-?(?:[0-9.,]+|[0-9]*\\frac\{[^{}]*\}\{[^{}]*\}))(['\"])"
)  # or minutes or seconds of arc
_SCIENTIFIC = re.compile(r"(.*10\^\{-?[0-9]+\})([A-Za-z].*)")  # spelling has removed the space after the brace
_SCALED = re.compile(rf"(?<=[0-9]) ?(\\text\{{)?({'|'.join(_SCALES)}|dozen)s?(?![A-Za-z])(?: of)?", re.IGNORECASE)
_VALUE_END = re.compile(r"(?:[0-9)\]}%]|\\pi)$")
_UNKNOWN = re.compile(r"(?<![A-Za-z\\])[A-Za-z]")
_WORD = re.compile(r"(?P<word>[A-Za-z°$€£'µμΩ一-鿿]+) ?(?:\^\{?(?P<power>-?[0-9])\}?)?")
_PLURAL = re.compile(r"(?:i?e?s|ie|e|y)$")


def split_unit(text: str, expected: str = "") -> tuple[str, str]:
    r"""Split a text into its value and its unit's canonical spelling, such as cm^2 or mi/h, or "" if it has no unit.

    Text set as such is a unit after a number. Bare letters are one only if they can't be a product: words, known
    abbreviations, quotients such as m/s, and spellings of the unit `expected`. Million and the like become factors.
    """
    text = _SCALED.sub(_factor, text).replace(r"\text{}", "")
    if degrees := _DEGREES.fullmatch(text):
        return degrees[1], "°"
    if marked := _FEET_OR_INCHES.fullmatch(text):
        return marked[1], marked[2]
    if expected and (scientific := _SCIENTIFIC.fullmatch(text)) and unit_named(scientific[2]) == expected:
        return scientific[1], expected
    tail = _TAIL.search(text)
    if not tail or not tail.start():
        return text, ""
    value, unit = text[: tail.start()], unit_named(tail[0])
    is_known = unit is not None and "_" not in unit
    if unit is None or not (is_known or (_VALUE_END.search(value) and not _UNKNOWN.search(value))):
        return text, ""
    if tail["symbols"] and not (
        _VALUE_END.search(value) and (unit == expected or (is_known and ("/" in unit or _is_long(tail[0]))))
    ):
        return text, ""
    return value, unit


@lru_cache(maxsize=4096)
def is_measure(text: str) -> bool:
    """Whether the text is a known unit, or a factor such as million."""
    return is_scale(text) or "_" not in (unit_named(text) or "_")


def is_scale(word: str) -> bool:
    return word.casefold().removesuffix("s") in (*_SCALES, "dozen", *"万亿百千")


def bracketed_unit(match: re.Match[str]) -> str:
    """Set the brackets of `6 (kg)` or `6 (T-shirts)` as a unit's text; those of `6(m)` and `2 (a-b)` are a factor."""
    text = re.sub(r"(?<=[a-z])([23])$", r"^\1", match[2] or match[3] or match[4])
    letters = max(map(len, re.findall("[A-Za-z]+", text)), default=0) + bool(match[1] or not match[4])
    is_word = letters > 3 and re.fullmatch(r"[A-Za-z .'/-]+", text)
    if is_word and re.match(_FRACTION, text):
        return ""  # 9 (quarters) counts coins
    if text == "%" or is_word or (is_measure(text) and (letters > 1 or match[1])):
        return re.sub(r"(\^[0-9])\}$", r"}\1", rf"\text{{{text}}}")
    return match[0]


def _is_long(symbols: str) -> bool:
    """Whether this is one symbol of several letters, such as nm or eV, which nobody writes for a product."""
    return bool(re.fullmatch(r" ?[A-Za-z]{2,}", symbols))


def _factor(scale: re.Match[str]) -> str:
    word = scale[2].casefold()
    return rf"\cdot {12 if word == 'dozen' else 10 ** _SCALES[word]}{scale[1] or ''}"


def unit_named(text: str) -> str | None:
    """Return a unit's canonical spelling, with an underscore before unknown names; None if the text is no unit."""
    text = re.sub(r"\\mu ?(?:\\text\{ ?([^{}]*)\}|(?=[A-Za-zΩ]))", r" µ\1", text.replace(r"\Omega", "Ω"))
    text = re.sub(r"\^\\circ ?", " °", re.sub(r"\\text\{([^{}]*)\}", r" \1 ", text)).replace(r"\cdot", " ")
    text = re.sub(r"\b([ap]) m\b", r"\1m", re.sub(r"[*. ]+|(?<=[A-Za-z])-(?=[A-Za-z])", " ", text), flags=re.IGNORECASE)
    text = re.sub(r"(?<=[A-Za-z]) squared\b", "^2", re.sub(r"(?<=[A-Za-z]) cubed\b", "^3", text))
    if _NO_UNIT.search(text):
        return None
    factors: Counter[str] = Counter()
    for position, part in enumerate(re.sub(r"\bper\b", "/", text).split("/")):
        words = [(match["word"], int(match["power"] or 1)) for match in _WORD.finditer(part)]
        if _WORD.sub("", part).strip():
            return None
        if words and (power := _POWER_WORDS.get(words[0][0].casefold())):
            words = [(word, power) for word, _ in words[1:]]
        known = [_known(word) for word, _ in words]
        if None in known:
            known = ["_" + "_".join(_PLURAL.sub("", word.casefold()) if len(word) > 3 else word for word, _ in words)]
            words = words[-1:]
        for name, (_, power) in zip(known, words, strict=True):
            for place, unit in enumerate((name or "").split("/")):
                factors[unit] += -power if bool(position) != bool(place) else power
    if factors.keys() & {"°C", "°F"}:
        del factors["°"]
    above = [_power(unit, power) for unit, power in sorted(factors.items()) if unit and power > 0]
    below = [_power(unit, -power) for unit, power in sorted(factors.items()) if unit and power < 0]
    return "/".join("*".join(units) for units in ([above, below] if below else [above]))


def _power(unit: str, power: int) -> str:
    return f"{unit}^{power}" if power > 1 else unit


def _known(word: str) -> str | None:
    for name in (word, word.casefold()) if len(word) > 1 else (word,):
        for singular in (name, name.removesuffix("s")):
            if singular in _UNIT_OF:
                return _UNIT_OF[singular]
    return None
