"""Train SmolLM2-135M-Instruct on word problems by RL, and report its greedy held-out accuracy beside two baselines.

    python examples/stories/run.py [--seeds 0,1,2] [section.key=value ...]

The overrides apply to rl.yaml; paths are relative to the checkout. The same command continues after an interruption.
Each model's responses go to results.json in run.dir.
"""

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
from problems import SIZES, STORIES, fixed_rules, problems, reward, write_problems

from megarl.config import load_config
from megarl.runtime.files import write_whole
from megarl.study.statistics import difference, interval

CONFIG, HELD_OUT = "examples/stories/rl.yaml", ("test", "unseen")
BEFORE, PROMPTED, TRAINED = "before training", "three examples in the prompt", "after training"
Responses = dict[str, list[str | None]]  # set -> the response to each of its problems; None if it was truncated


def with_examples(template: str) -> str:
    """Return the prompt template after a solved training problem of each operation."""
    solved = [
        "{} {} {operation} {} = {answer}\n\n".format(template.format(problem=row["question"]), *row["numbers"], **row)
        for row in problems("train", 2 * len(STORIES))[len(STORIES) :]  # their asides stand at different places
    ]
    return "".join(solved) + template


def megarl(*arguments: str) -> None:
    if code := subprocess.run([sys.executable, "-m", "megarl", *arguments]).returncode:
        sys.exit(code)


def responses_in(file: Path) -> Responses:
    """Read the samples of a run's evaluation, or of `megarl eval`."""
    samples = [json.loads(line) for line in file.read_text(encoding="utf-8").splitlines()]
    return {
        name: [None if one["status"] == "truncated" else one["response"] for one in samples if one["set"] == name]
        for name in HELD_OUT
    }


def table(results: dict[str, Any], split: str) -> str:
    """Return the accuracy on one set, in all and by operation, and the gain of training over each baseline."""
    rows = problems(split, SIZES[split])

    def scores(*models: Responses) -> np.ndarray:
        pairs = [zip(model[split], rows, strict=True) for model in models]
        return np.array([[reward(text or "", row["answer"]) for text, row in own] for own in pairs], float)

    rules, trained = fixed_rules(rows), scores(*results[TRAINED].values())
    best = max(rules, key=lambda name: sum(rules[name]))
    baselines = {name: scores(results[name]) for name in (BEFORE, PROMPTED)}
    baselines[f"best fixed rule: `{best}`"] = np.array([rules[best]], float)
    lines = [f"| `{split}` | All | {' | '.join(f'`{sign}`' for sign in STORIES)} | Gain of training over it |"]
    lines.append("|---|" + "--:|" * (len(STORIES) + 2))
    seeds = {f"seed {seed}": trained[i : i + 1] for i, seed in enumerate(results[TRAINED])}
    for name, found in (baselines | {TRAINED: trained} | seeds).items():
        parts = [f"{found[:, [row['operation'] == sign for row in rows]].mean():.2f}" for sign in STORIES]
        whole = interval(found).shown("{:.3f}") if name == TRAINED else f"{found.mean():.3f}"
        gain = difference(trained, found).shown("{:+.3f}") if name in baselines else ""
        lines.append(f"| {name} | {whole} | {' | '.join(parts)} | {gain} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=lambda text: [*map(int, text.split(","))], default=[0, 1, 2])
    parser.add_argument("overrides", nargs="*", metavar="section.key=value")
    options = parser.parse_args()
    os.chdir(Path(__file__).resolve().parents[2])
    write_problems(Path("data/stories"))
    config, arguments = load_config(CONFIG, options.overrides), [CONFIG, *options.overrides]
    folder, results = Path(config.run.dir), dict[str, Any]({TRAINED: {}})
    for seed in options.seeds:
        megarl("train", *arguments, f"run.dir={folder}/seed_{seed}", f"run.seed={seed}", "--resume")
        samples = folder / f"seed_{seed}/samples"
        results[BEFORE] = responses_in(samples / "eval_000000.jsonl")  # greedy, and so the same for all seeds
        results[TRAINED][str(seed)] = responses_in(samples / f"eval_{config.run.steps:06d}.jsonl")
    template = with_examples(config.data.prompt_template)
    longer = [f"data.prompt_template={template}", f"data.max_prompt_tokens={5 * config.data.max_prompt_tokens}"]
    megarl("eval", *arguments, f"run.dir={folder}/examples", *longer)
    results[PROMPTED] = responses_in(folder / "examples/problems.jsonl")
    write_whole(folder / "results.json", json.dumps(results) + "\n")
    print("\n\n".join(table(results, split) for split in HELD_OUT))


if __name__ == "__main__":
    main()
