"""The options by which `megarl samples` and `megarl eval --responses` choose among a folder's samples."""

import argparse
import re
import sys

from megarl.samples import KINDS


def add_selection(parser: argparse.ArgumentParser, default_steps: str, default_kinds: str) -> None:
    text = f"a step of a run, or FIRST:LAST, of which either may be left out; default: {default_steps}"
    parser.add_argument("--step", type=_steps, metavar="N", help=text)
    text = f"only samples of these kinds: {', '.join(KINDS)}; default: {default_kinds}"
    parser.add_argument("--kind", nargs="+", choices=KINDS, metavar="KIND", help=text)


def _steps(text: str) -> range:
    if text.isdecimal():
        return range(int(text), int(text) + 1)
    if match := re.fullmatch(r"(\d*):(\d*)", text):
        return range(int(match[1] or 0), int(match[2] or sys.maxsize - 1) + 1)
    raise argparse.ArgumentTypeError(f"expected a step or FIRST:LAST, such as 100 or 50:100, not {text!r}")
