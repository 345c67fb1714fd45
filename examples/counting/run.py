"""Teach SmolVLM-256M to count circles with GRPO, and print its greedy held-out accuracy beside two baselines.

    python examples/counting/run.py

The same command continues after an interruption.
"""

import argparse
import json
import os
import random
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
from pictures import COUNTS, count_in, draw

from megarl.config import load_config
from megarl.runtime.files import write_whole
from megarl.study.statistics import t_quantile

CONFIG, FOLDER = Path("examples/counting/rl.yaml"), Path("runs/counting")
SIZES = {"test": 80, "train": 56}
QUESTION = "How many circles are there? Answer with a number."


def write_data(folder: Path) -> None:
    """Each count is equally frequent. shuffled.jsonl is the held-out set, with its pictures in a random order."""
    (folder / "pictures").mkdir(parents=True, exist_ok=True)
    files: dict[str, list[dict[str, str]]] = {}
    for split, size in SIZES.items():
        rng, files[split] = random.Random(split), []
        for i in range(size):
            count, image = COUNTS[i % len(COUNTS)], f"pictures/{split}_{i}.png"
            draw(count, rng).save(folder / image)
            files[split].append({"question": QUESTION, "answer": str(count), "image": image})
    others = random.Random("shuffled").sample(files["test"], SIZES["test"])
    files["shuffled"] = [row | {"image": other["image"]} for row, other in zip(files["test"], others, strict=True)]
    for name, rows in files.items():
        write_whole(folder / f"{name}.jsonl", "".join(json.dumps(row) + "\n" for row in rows))


def megarl(*arguments: object) -> None:
    if code := subprocess.run([sys.executable, "-m", "megarl", *map(str, arguments)]).returncode:
        sys.exit(code)


def rows_of(file: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in file.read_text().splitlines()]


def with_interval(values: np.ndarray, form: str) -> str:
    half = t_quantile(len(values) - 1) * values.std(ddof=1) / len(values) ** 0.5
    return f"{values.mean():{form}} [{values.mean() - half:{form}}, {values.mean() + half:{form}}]"


def table(results: dict[str, Any]) -> str:
    answers = results["answers"]
    ((constant, _),) = Counter(answers).most_common(1)
    counts = {name: [*map(count_in, said)] for name, said in results["responses"].items()}
    counts["best constant answer"] = [constant] * len(answers)
    right = {name: np.equal(said, answers).astype(float) for name, said in counts.items()}
    rows = {name: with_interval(values, ".3f") for name, values in right.items()}
    rows["after minus before"] = with_interval(right["after"] - right["before"], "+.3f")
    return "\n".join(["| | Greedy held-out accuracy |", "|---|--:|", *(f"| {a} | {b} |" for a, b in rows.items())])


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    os.chdir(Path(__file__).resolve().parents[2])
    if not (FOLDER / "shuffled.jsonl").exists():  # it is written last
        write_data(FOLDER)
    megarl("train", CONFIG, "--resume")
    shuffled = [f"run.dir={FOLDER}/shuffled", f"data.eval={FOLDER}/shuffled.jsonl"]
    megarl("eval", CONFIG, f"model.path={FOLDER}/run/hf", *shuffled)
    steps = {"before": 0, "after": load_config(CONFIG).run.steps}
    sampled = {name: rows_of(FOLDER / f"run/samples/eval_{step:06d}.jsonl") for name, step in steps.items()}
    sampled["after, pictures shuffled"] = rows_of(FOLDER / "shuffled/problems.jsonl")
    results = {
        "answers": [int(row["answer"]) for row in rows_of(FOLDER / "test.jsonl")],
        "responses": {name: [row["response"] for row in rows] for name, rows in sampled.items()},
    }
    write_whole(FOLDER / "results.json", json.dumps(results) + "\n")
    print(f"With 95% intervals over pictures:\n\n{table(results)}")


if __name__ == "__main__":
    main()
