"""Rows that no response could answer: which they are, how they are counted, and when they refuse their source."""

import re
from collections import Counter

from megarl.data.benchmarks import UnusableRow
from megarl.data.problems import Problem, Unusable
from megarl.runtime.messages.log import CORRECTED
from megarl.runtime.messages.terminal import warn
from megarl.types import UserError

FILE = "unusable_rows.jsonl"  # in the folder of a run or an evaluation
MOST_SHARE = 1 / 3  # of a source's rows; more suggest a wrong column or reward
FEW_SHARE = 0.05  # of a source's rows or an evaluation set; to lose or misread more is harmful
FIRST_ROWS = 1000  # if all of these lack a column, the rest isn't read
FEWEST_ROWS = 100  # of a source that is read only in part, from which their share counts
SHOWN_REASONS = 3
# What spreadsheets and pandas write for a value that they couldn't compute, and formulas that were saved as text.
ERROR_VALUE = re.compile(r"#(?:[A-ZÜ¡¿/0_]{2,12}[!?]|N/[AD]|NV|#{2,})|Err:[0-9]{3}|nan|<NA>")
FORMULA = re.compile(r"=[A-Z]+\(.*[A-Z]\$?[0-9].*\)")
TOTALS = re.compile(r"(?i)(?:(?:grand |sub-? ?)?totals?|sum|summe|gesamt(?:summe|ergebnis)?|average|合计|总计)\s*:?")
_AMOUNT = re.compile(r"\W*[0-9][0-9\W]*")


class UnusableSource(UserError):
    """Too many of a source's rows are unusable."""


def check_computed(where: str, problem: Problem, takes_formulas: bool, remedy: str) -> None:
    """Raise UnusableRow for a spreadsheet's error value or formula. The message ends with the `remedy`."""
    for what, text in (("ground truth", problem.answer.strip()), ("problem", problem.text.strip())):
        if text[:1] in "#En<" and ERROR_VALUE.fullmatch(text):
            raise UnusableRow(f"{where}: the {what} is a spreadsheet's error value, {text!r}{remedy}")
    if not takes_formulas and FORMULA.fullmatch(formula := problem.answer.strip()):
        raise UnusableRow(f"{where}: the ground truth is a spreadsheet's formula, {formula!r:.60}{remedy}")


def check_totals(where: str, problem: Problem, remedy: str) -> None:
    """Raise UnusableRow if all of a prompt is a word such as `Total`, and its ground truth is a number."""
    if len(problem.text) >= 20 or problem.fields or problem.images or not _AMOUNT.fullmatch(problem.answer):
        return
    if TOTALS.fullmatch(text := problem.text.strip()):
        raise UnusableRow(f"{where}: {text!r} is a spreadsheet's row of totals, not a problem{remedy}")


def report(rows: list[Unusable], kept: int, setting: str, fix: str, is_whole: bool = True) -> None:
    """Warn of a source's unusable rows. Raises UserError, advising the `fix`, if they are too many."""
    if not rows:
        return
    kinds = [re.sub(r"'.*|[0-9]+", "", row.reason.replace("can't", "")) for row in rows]
    examples = [(rows[kinds.index(kind)], count) for kind, count in Counter(kinds).most_common(SHOWN_REASONS)]
    total, first = len(rows) + kept, examples[0][0]
    if not kept or len(rows) > MOST_SHARE * total and (is_whole or total >= FEWEST_ROWS):
        advice = (
            f"; {len(rows)} of {total} rows of {setting} are unusable: {fix}, or drop them with megarl prepare-data"
        )
        raise UnusableSource(_message(first) + (advice if total > 1 else ""))
    reasons = "; ".join(f"{count} like {_message(row)}" for row, count in examples)
    warn(
        CORRECTED,
        f"{setting}: dropped {len(rows)} of {total} rows as unusable, listed in run.dir/{FILE}: {reasons}",
        setting.partition("=")[0],
    )


def recorded(source: str, where: str, error: UserError) -> Unusable:
    return Unusable(source, where, str(error).removeprefix(where).removeprefix(":").strip())


def _message(row: Unusable) -> str:
    return f"{row.row}{' ' if row.reason.startswith('has ') else ': '}{row.reason}"
