"""CPU time and peak memory of `megarl samples`, beside those of pyarrow reading the same files.

    python tools/bench/samples.py --samples 1000000 --characters 40 2000

Each command is a process of its own, whose start-up counts. They take turns, and the least time of each is shown.
"""

import argparse
import os
import random
import sys
import tempfile
from pathlib import Path

from megarl.samples.reader import run_file
from megarl.samples.table import StoredSample, as_line
from megarl.types import RewardStatus

PER_STEP, PER_PROMPT = 8000, 8
PYARROW = """
import sys, pathlib, pyarrow.json as reader
for file in sorted(pathlib.Path(sys.argv[1]).glob("samples/*.jsonl")):
    reader.read_json(file, reader.ReadOptions(use_threads=False))
"""


def write_run(folder: Path, samples: int, characters: int) -> None:
    """Write one step of made-up samples with a reward of two terms, and link the other steps' files to it."""
    rng = random.Random(0)
    words = ["".join(rng.choices("abcdefghijklmnopqrstuvwxyz0123456789\\\n", k=4)) for _ in range(5000)]
    (folder / "samples").mkdir(parents=True)
    with run_file(folder, "train", 1).path.open("w") as file:
        for index in range(PER_STEP):
            problem, sample = divmod(index, PER_PROMPT)
            is_correct = rng.random() < 0.5
            row = StoredSample(
                **{"set": "train.jsonl", "step": 1, "kind": "train", "sample": sample, "answer": str(problem)},
                **{"prompt_id": f"train.jsonl:{problem}", "row_id": f"mine-{problem}", "extracted": str(problem)},
                prompt=" ".join(random.Random(problem).choices(words, k=characters // 40 + 1)),
                response=" ".join(rng.choices(words, k=characters // 5)),
                status=RewardStatus.CORRECT if is_correct else RewardStatus.WRONG,
                reward=is_correct + 0.1,
                parts={"math": float(is_correct), "format": 1.0},
                **{"finish_reason": "stop", "ending": "answer", "tokens": characters // 4, "weight_versions": [0, 0]},
            )
            file.write(as_line(row))
    for step in range(2, samples // PER_STEP + 1):
        os.link(file.name, run_file(folder, "train", step).path)


def measured(*arguments: str) -> tuple[float, float]:
    """Return the CPU seconds and the peak MiB of a Python process."""
    quiet = [(os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0)]
    process = os.posix_spawn(sys.executable, [sys.executable, *arguments], os.environ, file_actions=quiet)
    _, status, usage = os.wait4(process, 0)
    assert status == 0, arguments
    return usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--samples", type=int, default=1_000_000)
    parser.add_argument("--characters", type=int, nargs="+", default=[40, 2000], help="of a response")
    parser.add_argument("--rounds", type=int, default=2)
    options = parser.parse_args()
    for characters in options.characters:
        with tempfile.TemporaryDirectory() as scratch:
            run, out = Path(scratch, "run"), Path(scratch, "out")
            write_run(run, options.samples, characters)
            export = ["-m", "megarl", "samples", str(run), "--out"]
            commands = {
                "pyarrow": ["-c", PYARROW, str(run)],
                "Parquet": [*export, f"{out}.parquet"],
                "JSONL": [*export, f"{out}.jsonl"],
                "Parquet, a tenth": [*export, f"{out}.parquet", "--step", f":{options.samples // PER_STEP // 10}"],
            }
            results: dict[str, list[tuple[float, float]]] = {name: [] for name in commands}
            for _ in range(options.rounds):
                for name, command in commands.items():
                    results[name].append(measured(*command))
                    for file in Path(scratch).glob("out.*"):
                        file.unlink()
            for name, runs in results.items():
                seconds, peak = min(runs)
                ratio = seconds / min(results["pyarrow"])[0]
                print(
                    f"{characters} characters, {name}: {seconds:.1f} s, {ratio:.2f} x pyarrow, {peak:.0f} MiB",
                    flush=True,
                )


if __name__ == "__main__":
    main()
