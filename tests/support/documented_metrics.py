"""The metrics that docs/metrics.md lists, and those that a run wrote."""

import re
from pathlib import Path

from small_runs import rows_of

PAGE = Path(__file__).parents[2] / "docs/metrics.md"
PLACEHOLDERS = {"K": r"\d+", "N": r"\d+", "PHASE": r"\w+", "NAME": ".+", "SET": ".+"}


def documented():
    """name -> its pattern, for each name in the first column of the page's tables; a/{b,c} is a/b and a/c."""
    cells = [line.split("|")[1] for line in PAGE.read_text().splitlines() if line.startswith("| `")]
    written = [re.fullmatch(r"([^{]*)\{?([^}]*)\}?", name) for cell in cells for name in cell.split("`")[1::2]]
    names = [found[1] + end for found in written for end in found[2].split(",")]
    return {name: re.compile(re.sub("[A-Z]+", lambda word: PLACEHOLDERS[word[0]], name)) for name in names}


def written_by(*runs):
    return {name for run in runs for row in rows_of(run / "metrics.jsonl") for name in row}


def undocumented(*runs):
    patterns = documented().values()
    return sorted(name for name in written_by(*runs) if not any(pattern.fullmatch(name) for pattern in patterns))


def unwritten(*runs):
    names = written_by(*runs)
    return sorted(name for name, pattern in documented().items() if not any(map(pattern.fullmatch, names)))
