"""Numbers as spreadsheets format them: accounting negatives, and digits grouped by dots, spaces or apostrophes."""

from __future__ import annotations

import re

_CURRENCY = r"(?:R?\$|[€£¥₹]|USD|EUR|GBP|CHF|INR)"
_DIGITS = r"[0-9](?:[0-9.,'’\s]*[0-9])?"
_CELL = re.compile(
    rf"(?P<minus>[-−])?\s*(?P<before>{_CURRENCY})?\s*(?P<open>\()?\s*(?P<inside>{_CURRENCY})?\s*(?P<inner_minus>[-−])?"
    rf"(?P<digits>{_DIGITS})?\s*(?P<unit>%|(?!\$){_CURRENCY})?\s*(?(open)\))\s*(?P<after>%|(?!\$){_CURRENCY})?"
    r"(?P<trailing_minus>-)?"
)
_GROUPINGS = (  # each captures the whole part and the decimals
    re.compile(r"([1-9][0-9]{0,2}(?:\.[0-9]{3}){2,})(?:,([0-9]+))?"),
    re.compile(r"([1-9][0-9]{0,2}(?:['’\s][0-9]{3})+)(?:[.,]([0-9]+))?"),
)
_LAKHS = re.compile(r"([1-9][0-9]?(?:,[0-9]{2})+,[0-9]{3})(?:\.([0-9]+))?")  # 1,20,300 may also be a list
_FORCED_TEXT = re.compile(r"""'([0-9.]+)|="([^"]+)\"""")  # how a cell keeps its leading zeros
_ROUNDING_ERROR = re.compile(r"-?(?=[0-9.]{17})[0-9]+\.[0-9]*(?:0{8}|9{8})[0-9]{1,2}")  # 0.30000000000000004
_BRACKETED = re.compile(r"\(\s*(?:[0-9]{1,3}(?:,[0-9]{3})+|[0-9]+)(?:\.[0-9]+)?\s*\)")
_MONTH = "(?:Jan|Feb|Mar|Mrz|Apr|Ma[yi]|Ju[nl]|Aug|Sep|O[ck]t|Nov|De[cz])"
_DATE = re.compile(rf"[0-9]{{1,2}}-{_MONTH}|{_MONTH}-[0-9]{{2}}")
MAX_CHARACTERS = 48


def cell_value(text: str) -> str:
    """Return a formatted cell as the grader reads numbers; any other text, also an ambiguous cell, as it is."""
    if len(text) > MAX_CHARACTERS:
        return text
    if forced := _FORCED_TEXT.fullmatch(text):
        return forced[1] or forced[2]
    if _ROUNDING_ERROR.fullmatch(text) and repr(float(text)) == text:
        return f"{float(text):.14g}"
    if not (cell := _CELL.fullmatch(text)):
        return text
    unit = cell["before"] or cell["inside"] or cell["unit"] or cell["after"] or ""
    has_minus = bool(cell["minus"] or cell["inner_minus"] or cell["trailing_minus"])
    if not cell["digits"]:
        return "0" if unit and unit != "%" and has_minus else text  # the accounting format's zero
    if cell["open"] and (has_minus or not unit):
        return text
    number = _ungrouped(cell["digits"], is_amount=bool(unit))
    if number == cell["digits"] and not (cell["open"] or cell["trailing_minus"]):
        return text
    return f"{'-' if has_minus or cell['open'] else ''}{number}{'%' if unit == '%' else ''}"


def _ungrouped(digits: str, is_amount: bool) -> str:
    is_no_list = is_amount or ",0" in digits or "." in digits
    for pattern in (*_GROUPINGS, _LAKHS) if is_no_list else _GROUPINGS:
        if grouped := pattern.fullmatch(digits):
            return re.sub(r"\D", "", grouped[1]) + (f".{grouped[2]}" if grouped[2] else "")
    return digits


def ambiguity(text: str, has_decimal_commas: bool) -> str | None:
    """Return how a cell in a column of numbers is read and how to write it, if its author may mean something else."""
    if _BRACKETED.fullmatch(text):
        return f"is not read as a negative number; if it is one, write -{text.strip('() ')}"
    if _LAKHS.fullmatch(text) and cell_value(text) == text:
        return f"is read as a list; if it is a number, write {text.replace(',', '')}"
    if has_decimal_commas and (grouped := re.fullmatch(r"(-?[1-9][0-9]{0,2})([.,])([0-9]{3})", text)):
        whole, decimal = f"{grouped[1]}{grouped[3]}", f"{grouped[1]}.{grouped[3]}"
        reading, other = (decimal, whole) if grouped[2] == "." else (whole, decimal)
        return f"is read as {reading}, although other answers have a decimal comma; if it means {other}, write that"
    if _DATE.fullmatch(text):
        return "may be a fraction or a range that a spreadsheet turned into a date; restore it"
    return None
