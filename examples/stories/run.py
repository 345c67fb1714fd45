"""Train SmolLM2-135M-Instruct on word problems by RL, and report its greedy held-out accuracy before and after.

    python examples/stories/run.py [section.key=value ...]

The overrides apply to rl.yaml; paths are relative to the checkout. The same command continues after an interruption.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import sys
from pathlib import Path
from typing import Any

import numpy as np
from problems import SIZES, problems

from megarl import cli
from megarl.config import load_config
from megarl.runtime.files import write_whole
from megarl.study.statistics import interval

CONFIG = "examples/stories/rl.yaml"
EQUATION = re.compile(r"\d.*= *\$?-?\d+(\.\d+)?\D*$", re.S)  # numbers on the left, and one on the right
Sample = dict[str, Any]  # a line of a run's samples/eval_*.jsonl


def write_problems(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for split, count in SIZES.items():
        if not (file := folder / f"{split}.jsonl").exists():
            write_whole(file, "".join(json.dumps(row) + "\n" for row in problems(split, count)))


def is_in_format(sample: Sample) -> bool:
    """Whether the response is a finished equation, which can be wrong only in its operation, numbers or result."""
    return sample["finish_reason"] != "length" and bool(EQUATION.search(sample["response"]))


def table(before: list[Sample], after: list[Sample]) -> str:
    """Return the gain on each set, and its two parts: on problems whose first response was out of format, which is
    all credited to format, and on the others."""
    lines = ["| Set | Problems | Before | After | Gain | From format | From the rest |", "|---|" + "--:|" * 6]
    last = {(sample["set"], sample["prompt_id"]): sample for sample in after}
    for name in dict.fromkeys(sample["set"] for sample in before):
        first = [sample for sample in before if sample["set"] == name]
        was = np.array([sample["status"] == "correct" for sample in first], float)
        now = np.array([last[name, sample["prompt_id"]]["status"] == "correct" for sample in first], float)
        gain, in_format = now - was, np.array([is_in_format(sample) for sample in first])
        parts = [interval(part[None]).shown("{:+.3f}") for part in (gain, gain * ~in_format, gain * in_format)]
        lines.append(f"| {name} | {len(first)} | {was.mean():.3f} | {now.mean():.3f} | {' | '.join(parts)} |")
    return "\n".join(lines)


def read(run: Path, step: int) -> list[Sample]:
    text = (run / f"samples/eval_{step:06d}.jsonl").read_text(encoding="utf-8")
    return [json.loads(line) for line in text.splitlines()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("overrides", nargs="*", metavar="section.key=value")
    overrides = parser.parse_args().overrides
    os.chdir(Path(__file__).resolve().parents[2])
    write_problems(Path("data/stories"))
    cli.main(["train", CONFIG, *overrides, "--resume"])
    run = load_config(CONFIG, overrides).run
    try:
        print(table(read(Path(run.dir), 0), read(Path(run.dir), run.steps)))
    except FileNotFoundError as error:
        sys.exit(f"{error.filename} is not there yet; the same command continues the run")


if __name__ == "__main__":
    main()
