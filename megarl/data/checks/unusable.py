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
ERROR_VALUE = re.compile(
    r"#(?:[A-ZÜ¡¿/0_]{2,12}[!?]|N/[AD]|NV|#{2,})|Err:[0-9]{3}|nan|<NA>|=[A-Z]+\(.*[A-Z]\$?[0-9].*\)"
)
TOTALS = re.compile(r"(?i)(?:(?:grand |sub-? ?)?totals?|sum|summe|gesamt(?:summe|ergebnis)?|average|合计|总计)\s*:?")


class UnusableSource(UserError):
    """Too many of a source's rows are unusable."""


def check_cells(where: str, problem: Problem) -> None:
    """Raise UnusableRow for a spreadsheet's error value, and for its row of totals."""
    for what, text in (("ground truth", problem.answer), ("problem", problem.text)):
        if text[:1] in "#En<=" and ERROR_VALUE.fullmatch(text.strip()):
            raise UnusableRow(f"{where}: the {what} is a spreadsheet's error value or formula, {text.strip()!r:.60}")
    if len(problem.text) < 20 and TOTALS.fullmatch(problem.text.strip()):
        raise UnusableRow(f"{where}: {problem.text.strip()!r} is a spreadsheet's row of totals, not a problem")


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
