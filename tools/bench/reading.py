"""Measure how the CPU time and peak memory of reading grow with the number of rows, in each file format.

    python tools/bench/reading.py [--rows 100000 1000000]

Every measurement has a process of its own, and leaves out its imports. The small file is read repeatedly while the
large one is read once, on the same core, so that both meet the same load. `problems` is JSONL read as a run reads it:
each row becomes a problem, is hashed, and is written to the run's temporary file. Prints a Markdown table.
"""

import argparse
import csv
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pyarrow
import pyarrow.ipc
import pyarrow.parquet

FILES = ("rows.jsonl", "rows.json", "rows.csv", "rows.parquet", "rows.arrow", "rows.jsonl.gz", "rows.jsonl.zst")


def write_files(folder: Path, count: int) -> None:
    question = "A shop sells {} apples on Monday, and {} more on Tuesday. How many does it sell on both days together?"
    questions, answers = [question.format(i, i % 97) for i in range(count)], [f"{2 * i + i % 97}" for i in range(count)]
    lines = [f'{{"question": "{text}", "answer": "{answer}"}}' for text, answer in zip(questions, answers, strict=True)]
    content = "\n".join(lines).encode()
    for name in ("rows.jsonl", "rows.jsonl.gz", "rows.jsonl.zst"):
        with pyarrow.output_stream(folder / name) as stream:  # compresses by the name
            stream.write(content)
    (folder / "rows.json").write_text(f"[{','.join(lines)}]")
    with (folder / "rows.csv").open("w", newline="") as file:
        csv.writer(file).writerows([("question", "answer"), *zip(questions, answers, strict=True)])
    table = pyarrow.table({"question": questions, "answer": answers})
    pyarrow.parquet.write_table(table, folder / "rows.parquet")
    with pyarrow.ipc.new_stream(str(folder / "rows.arrow"), table.schema) as writer:
        writer.write_table(table, 1000)  # in batches, as save_to_disk writes


def status_mib(name: str) -> float:
    return int(re.findall(rf"{name}:\s*(\d+)", Path("/proc/self/status").read_text())[0]) / 1024


def measure(folder: Path, name: str, passes: int) -> tuple[int, float, float]:
    """Return the rows and the mean CPU seconds of a pass, and the peak MiB of the first above those at the start."""
    from megarl.config import DataConfig
    from megarl.data.loading import load_problems
    from megarl.data.sources import Rows

    before, start, peaks = status_mib("VmRSS"), time.process_time(), []
    for _ in range(passes):
        if name == "problems":
            count = len(load_problems(DataConfig(train=str(folder / "rows.jsonl")), "train", whole_rows=False))
        else:
            count = sum(1 for _ in Rows("DATA", str(folder / name)))
        peaks.append(status_mib("VmHWM") - before)
    return count, (time.process_time() - start) / passes, peaks[0]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, nargs=2, default=[100_000, 1_000_000])
    parser.add_argument("--only", nargs="+", choices=(*FILES, "problems"))
    parser.add_argument("--measure", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.measure:
        folder, name, passes = options.measure
        print(json.dumps(measure(Path(folder), name, int(passes))))
        return
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    print("| format | CPU seconds | ratio | peak MiB |\n|---|---|---|---|")
    with tempfile.TemporaryDirectory() as small, tempfile.TemporaryDirectory() as large:
        for folder, count in zip((small, large), options.rows, strict=True):
            write_files(Path(folder), count)
        for name in options.only or (*FILES, "problems"):
            runs = ((small, options.rows[1] // options.rows[0]), (large, 1))
            commands = [[sys.executable, __file__, "--measure", folder, name, str(passes)] for folder, passes in runs]
            processes = [subprocess.Popen(command, stdout=subprocess.PIPE) for command in commands]
            counts, seconds, peaks = zip(*(json.loads(one.communicate()[0]) for one in processes), strict=True)
            assert list(counts) == options.rows
            times = f"{seconds[0]:.2f}, {seconds[1]:.2f} | {seconds[1] / seconds[0]:.1f}"
            print(f"| {name.removeprefix('rows.')} | {times} | {peaks[0]:.1f}, {peaks[1]:.1f} |", flush=True)


if __name__ == "__main__":
    main()
