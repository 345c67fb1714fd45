"""Measure how reading and checking rows with images grows with the rows, and with the images' bytes.

    python tools/bench/images.py MODEL [--rows 10000 100000] [--sides 16 1024] [--large-rows 100 400]

MODEL is a folder with a tokenizer and an image processor. A pass does what a run does before its first step: it reads
the rows, decodes and hashes every image, checks the prompts and counts their tokens. All images differ. `files` are
paths in JSONL; `parquet` has their bytes, which go into an empty cache.

Every measurement has a process of its own, and leaves out its imports. The small set is read repeatedly while the
large one is read once, on the same core, so that both meet the same load. Prints two Markdown tables.
"""

from __future__ import annotations

import argparse
import io
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import PIL.Image
import pyarrow
import pyarrow.parquet

FORMS = {"files": "rows.jsonl", "parquet": "rows.parquet"}
GROUP_ROWS = 100  # of Parquet, as the datasets library writes images


def write_set(folder: Path, count: int, side: int) -> int:
    """Return the bytes of all images: one PNG of noise, each with its number behind the last chunk."""
    noise = np.random.default_rng(0).integers(256, size=(side, side, 3), dtype=np.uint8)
    PIL.Image.fromarray(noise).save(file := io.BytesIO(), "PNG")
    schema = pyarrow.schema({"question": pyarrow.string(), "answer": pyarrow.string(), "image": pyarrow.binary()})
    with (
        (folder / FORMS["files"]).open("w") as lines,
        pyarrow.parquet.ParquetWriter(folder / FORMS["parquet"], schema, write_batch_size=1) as table,
    ):
        for first in range(0, count, GROUP_ROWS):
            (folder / str(first)).mkdir()
            rows = []
            for i in range(first, min(first + GROUP_ROWS, count)):
                row = {"question": f"How many circles are in picture {i}?", "answer": str(i % 7)}
                (folder / f"{first}/{i}.png").write_bytes(content := file.getvalue() + b"%d" % i)
                lines.write(json.dumps(row | {"image": f"{first}/{i}.png"}) + "\n")
                rows.append(row | {"image": content})
            table.write_table(pyarrow.Table.from_pylist(rows, schema))
    return count * len(file.getvalue())


def status_mib(name: str) -> float:
    return int(re.findall(rf"{name}:\s*(\d+)", Path("/proc/self/status").read_text())[0]) / 1024


def measure(model: str, source: Path, passes: int) -> tuple[int, float, float]:
    """Return the rows and the mean CPU seconds of a pass, and the peak MiB of the first above those at the start."""
    from megarl.config import DataConfig
    from megarl.data.image_processor import image_processor
    from megarl.data.prompt_checks import check_prompts
    from megarl.data.prompts import load_problems, load_prompts
    from megarl.data.tokenizer import load_tokenizer

    tokenizer, seconds, peaks = load_tokenizer(model), 0.0, []
    settings = {"do_image_splitting": False} if "idefics3" in Path(model, "config.json").read_text() else {}
    image_processor(model, settings)
    Path("/proc/self/clear_refs").write_text("5")  # forget the peak so far
    before = status_mib("VmRSS")
    for _ in range(passes):
        with tempfile.TemporaryDirectory() as cache:
            own = {"images": True, "image_cache": cache, "image_processor": settings, "max_prompt_tokens": 4096}
            data, start = DataConfig(train=str(source), chat_template=True, **own), time.process_time()
            problems = load_problems(data, "train", whole_rows=False)
            check_prompts(data, problems, tokenizer, len(tokenizer))
            count = len(load_prompts(data, "train", tokenizer, problems).prompts)
            seconds += time.process_time() - start
            peaks.append(status_mib("VmHWM") - before)
    return count, seconds / passes, peaks[0]


def measured(model: str, runs: list[tuple[Path, int]]) -> list[tuple[int, float, float]]:
    commands = [[sys.executable, __file__, model, "--measure", str(source), str(passes)] for source, passes in runs]
    processes = [subprocess.Popen(command, stdout=subprocess.PIPE) for command in commands]
    return [json.loads(process.communicate()[0]) for process in processes]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model")
    parser.add_argument("--rows", type=int, nargs=2, default=[10_000, 100_000])
    parser.add_argument("--sides", type=int, nargs=2, default=[16, 1024], help="in pixels, of small and large images")
    parser.add_argument("--large-rows", type=int, nargs="+", default=[100, 400], help="for the table of memory")
    parser.add_argument("--only", nargs="+", choices=("time", "memory"), default=["time", "memory"])
    parser.add_argument("--measure", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.measure:
        print(json.dumps(measure(options.model, Path(options.measure[0]), int(options.measure[1]))))
        return
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    if "time" in options.only:
        print("| form | CPU seconds | ratio | peak MiB |\n|---|---|---|---|")
        with tempfile.TemporaryDirectory() as few, tempfile.TemporaryDirectory() as many:
            for folder, count in zip((few, many), options.rows, strict=True):
                write_set(Path(folder), count, options.sides[0])
            for form, name in FORMS.items():
                runs = [(Path(few, name), options.rows[1] // options.rows[0]), (Path(many, name), 1)]
                counts, seconds, peaks = zip(*measured(options.model, runs), strict=True)
                assert list(counts) == options.rows
                times = f"{seconds[0]:.2f}, {seconds[1]:.2f} | {seconds[1] / seconds[0]:.1f}"
                print(f"| {form} | {times} | {peaks[0]:.0f}, {peaks[1]:.0f} |", flush=True)
    if "memory" in options.only:
        print(f"\n| rows | side | MiB of images | peak MiB: {', '.join(FORMS)} |\n|---|---|---|---|")
        small, large = options.sides
        for count, side in [(options.large_rows[-1], small), *((count, large) for count in options.large_rows)]:
            with tempfile.TemporaryDirectory() as folder:
                size = write_set(Path(folder), count, side)
                found = measured(options.model, [(Path(folder, name), 1) for name in FORMS.values()])
            shown = ", ".join(f"{peak:.0f}" for *_, peak in found)
            print(f"| {count} | {side} | {size / 2**20:.1f} | {shown} |", flush=True)


if __name__ == "__main__":
    main()
