"""Time megarl's commands at a usual size and at ten times that, each beside what a user would write instead.

    python tools/bench/commands.py [--only convert prepare-data] [--times 1 10] [--rounds 3] [--out build/commands.json]

Each measurement is a new process. It first does the work at a tiny size, so neither imports nor the memory of a tiny
input count. The two sides take turns, and the table has the medians. Inputs are made up, and lie in the page cache.
The commands of program_cases.py are whole programs instead: their imports count, and they run once.
"""

import argparse
import gc
import json
import multiprocessing
import os
import re
import sys
import tempfile
import time
from contextlib import chdir, redirect_stdout
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import Any

import command_cases
import function_cases
import program_cases
from command_cases import Case, Side

from megarl.runtime.memory import give_back

CASES = [*command_cases.CASES, *function_cases.CASES, *program_cases.CASES]
FORK = multiprocessing.get_context("fork")
SAMPLE_SECONDS = 0.01
HEADER = (
    "| Work | Size | CPU | Wall | Memory | Instead | Its CPU | Ratio | Growth |\n|---|--:|--:|--:|--:|---|--:|--:|--:|"
)


def anonymous_mib(process: int) -> float:
    found = re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{process}/status").read_text())
    return int(found[1]) / 1024 if found else 0.0


def work_in_child(side: Side, inputs: list[Path], parent: Connection) -> None:
    """Send the resident memory before the work on the last input, and then its times."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    for folder in inputs:
        with tempfile.TemporaryDirectory(dir=folder.parent) as scratch, chdir(scratch):
            work = side(folder)
            if folder == inputs[-1]:
                give_back()
                parent.send(anonymous_mib(os.getpid()))
            began, cpu = time.perf_counter(), sum(os.times()[2:4]) + time.process_time()
            work()
            times = {"cpu": sum(os.times()[2:4]) + time.process_time() - cpu, "wall": time.perf_counter() - began}
    parent.send(times)


def measured(side: Side, inputs: list[Path]) -> dict[str, float]:
    """Return the CPU seconds, workers included, the wall seconds, and the rise of the process's anonymous memory."""
    ours, theirs = FORK.Pipe()
    child = FORK.Process(target=work_in_child, args=(side, inputs, theirs))
    child.start()
    theirs.close()
    peak = before = ours.recv()
    while not ours.poll(SAMPLE_SECONDS):
        peak = max(peak, anonymous_mib(child.pid))
    times = ours.recv()
    child.join()
    return times | {"mib": peak - before}


def made(case: Case, size: int, scratch: Path) -> Path:
    """Return the folder of an input, which cases with the same maker share."""
    folder = scratch / f"{case.make.__name__}_{size}"
    if not folder.exists():
        folder.mkdir()
        child = FORK.Process(target=case.make, args=(folder, size))
        with open(os.devnull, "w") as nowhere, redirect_stdout(nowhere):
            child.start()
        child.join()
        assert child.exitcode == 0, f"{case.make.__name__} has failed"
    return folder


def compare(case: Case, size: int, scratch: Path, rounds: int) -> dict[str, Any]:
    inputs = [made(case, size, scratch) for size in (case.tiny, size) if size]
    sides = {"megarl": case.ours} | ({"instead": case.theirs} if case.theirs else {})
    turns = [{name: measured(side, inputs) for name, side in sides.items()} for _ in range(rounds if case.tiny else 1)]
    medians = {name: {key: median(turn[name][key] for turn in turns) for key in turns[0][name]} for name in sides}
    about = {"work": case.name, "size": size, "unit": case.unit, "library": case.library, "is_program": not case.tiny}
    return about | medians | {"turns": turns}


def line_of(result: dict[str, Any], first: dict[str, Any]) -> str:
    """Return a row of the table. Its growth is the CPU time over that of `first`, the same work at the first size."""
    ours, theirs = result["megarl"], result.get("instead")
    cells = [result["work"], f"{result['size']:,} {result['unit']}", f"{ours['cpu']:.3g} s", f"{ours['wall']:.3g} s"]
    cells.append("" if result["is_program"] else f"{ours['mib']:,.0f} MiB")
    if theirs:
        cells += [result["library"], f"{theirs['cpu']:.3g} s", f"{ours['cpu'] / theirs['cpu']:.2f}"]
    else:
        cells += ["no library does it", "", ""]
    cells.append("" if result is first else f"{ours['cpu'] / first['megarl']['cpu']:.1f}")
    return f"| {' | '.join(cells)} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", default=[""], help="the cases whose names contain one of these")
    parser.add_argument("--times", nargs="+", type=float, default=[1, 10], help="multiples of the usual size")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--out", type=Path, help="a JSON file for all figures")
    options = parser.parse_args()
    cases = [case for case in CASES if any(part in case.name for part in options.only)]
    if not cases:
        parser.error(f"--only matches none of: {'; '.join(case.name for case in CASES)}")
    print(HEADER, flush=True)
    gc.freeze()  # as megarl's own processes do after their imports
    results = []
    with tempfile.TemporaryDirectory() as scratch:
        for case in cases:
            of_case = []
            for times in options.times:
                size = max(round(case.usual * times), case.tiny + 1)
                of_case.append(compare(case, size, Path(scratch), options.rounds))
                print(line_of(of_case[-1], of_case[0]), flush=True)
            results += of_case
    if options.out:
        options.out.parent.mkdir(parents=True, exist_ok=True)
        options.out.write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    main()
