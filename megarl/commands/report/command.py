"""megarl report: show what run folders hold, as one page for a browser."""

import argparse
import importlib.util
import sys
from pathlib import Path

from megarl.commands.help import HelpFormatter
from megarl.commands.report.runs import Run, read_run
from megarl.runtime.files import path, write_whole, writing
from megarl.runtime.storage.outputs import check_own
from megarl.runtime.storage.records import SIGNATURES
from megarl.types import UserError

EXAMPLES = """\
examples:
  megarl report runs/x
  megarl report runs/x runs/y --out xy.html
  megarl report study/*/seed_0
"""


def main(arguments: list[str], program: str) -> None:
    parser = argparse.ArgumentParser(
        prog=program,
        description="One HTML file of runs: results, alarms, curves, settings and samples.",
        epilog=EXAMPLES,
        formatter_class=HelpFormatter,
    )
    parser.add_argument(
        "runs", nargs="+", type=path, metavar="RUN", help="a run, a checkpoint or an evaluation; several are compared"
    )
    parser.add_argument("--out", type=path, metavar="FILE.html", help="default: report.html in the first of them")
    options = parser.parse_intermixed_args(arguments)
    if options.out and options.out.is_file() and options.out.suffix.lower() not in (".html", ".htm"):
        raise UserError(f"--out {options.out} would replace a file that is not HTML; name one that ends in .html")
    if importlib.util.find_spec("plotly") is None:
        raise UserError("the charts of a report need plotly; pip install plotly")
    from megarl.commands.report.page import page

    runs = _read(list(dict.fromkeys(options.runs)))
    file = options.out or runs[0].folder / "report.html"
    check_own(file, SIGNATURES["report.html"], "move it away, or name another with --out")
    text = page(runs)
    with writing(file, "or name another with --out"):
        write_whole(file.resolve(), text)
    for run in runs:
        for remark in run.remarks:
            print(f"megarl: {remark}", file=sys.stderr)
    print(f"report: {file} ({len(text) / 1e6:.0f} MB, opens in any browser without a network)")


def _read(folders: list[Path]) -> list[Run]:
    """Read the folders that hold something to show; print why others don't. Raises UserError if none does."""
    runs, refused = [], []
    for folder in folders:
        try:
            runs.append(read_run(folder))
        except UserError as error:
            refused.append(str(error))
    if not runs:
        raise UserError("\n".join(refused))
    for reason in refused:
        print(f"megarl: left out: {reason}", file=sys.stderr)
    return runs
