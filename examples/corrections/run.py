"""Train the arms of plan.md, whose engine samples from a quantized policy, and print their table.

    python examples/corrections/run.py [--runs N]

It trains only what docs/results/corrections.json lacks. vLLM can't quantize on CPUs, so this script rounds the weights
on their way to the engine, by a patch of megarl's internals.
"""

import argparse
import json
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

import numpy as np

from megarl.config import load_config
from megarl.study.statistics import difference, interval

RESULTS, RUNS = Path("docs/results/corrections.json"), Path("runs/corrections")
SEEDS, STEPS, BITS, LAST_STEPS, EVALUATED_SAMPLES = (1, 2, 3), 80, 3, 10, 8
TIS, CENTERING = "recipe.mismatch=token_tis", "recipe.score_centering=true"
ARMS = {  # name -> (title, overrides)
    "on_policy": ("On-policy", []),
    "none": ("3 bits, no correction", []),
    "token_tis": ("3 bits, `token_tis`", [TIS]),
    "centering": ("3 bits, score centering", [CENTERING]),
    "both": ("3 bits, both", [TIS, CENTERING]),
}
SETTINGS = f"""recipe=grpo run.steps={STEPS} run.evaluate_every={STEPS} run.export=false schedule.prompts_per_step=32
    eval.samples_per_prompt={EVALUATED_SAMPLES} learner.world_size=1 learner.tensor_model_parallel_size=1
    rollout.max_logprob_difference=100""".split()
Result = dict[str, Any]


def train_arm(arm: str, seed: int) -> None:
    """Train in this process. The last sync, for the final evaluation, sends the policy's own weights."""
    from torch import Tensor

    from megarl.learner import learner_models
    from megarl.train import Trainer, train

    is_quantized = arm != "on_policy"
    update = Trainer.update

    def values_to_send(model: Any) -> Callable[[Tensor], Tensor]:
        matrices = {weight for layer in model.layers for weight in layer.parameters() if weight.dim() == 2}
        return lambda weight: rounded(weight.data) if is_quantized and weight in matrices else weight.data

    def rounded(weight: Tensor) -> Tensor:
        scale = weight.abs().amax(1, keepdim=True) / (2 ** (BITS - 1) - 1)
        return (weight / scale).round() * scale

    def noting_the_end(trainer: Trainer, step: int, *arguments: Any) -> Any:
        nonlocal is_quantized
        is_quantized &= step + 1 < STEPS
        return update(trainer, step, *arguments)

    overrides = [*SETTINGS, *ARMS[arm][1], f"run.seed={seed}", f"run.dir={RUNS / f'{arm}_{seed}'}"]
    with patch.object(learner_models, "merged", values_to_send), patch.object(Trainer, "update", noting_the_end):
        train(load_config("quickstart", overrides))


def rows_of(file: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in file.read_text().splitlines()]


def result_of(arm: str, seed: int) -> Result:
    """Train an arm in a new process; return its correct samples of each held-out problem, and its training curves."""
    folder = RUNS / f"{arm}_{seed}"
    shutil.rmtree(folder, ignore_errors=True)
    subprocess.run([sys.executable, __file__, "--train", arm, str(seed)], check=True)
    correct = Counter[str]()
    for row in rows_of(folder / f"samples/eval_{STEPS:06d}.jsonl"):
        correct[row["prompt_id"]] += row["status"] == "correct"
    steps = [row for row in rows_of(folder / "metrics.jsonl") if row["step"]]
    curves = {name: [round(row[name], 4) for row in steps] for name in ("reward/pass_rate", "mismatch/mean")}
    return {"correct": [correct[problem] for problem in sorted(correct)], **curves}


def table(results: dict[str, Result]) -> str:
    scores = {arm: np.array([results[f"{arm}_{s}"]["correct"] for s in SEEDS]) / EVALUATED_SAMPLES for arm in ARMS}
    lines = [
        "| Sampler and correction | avg@8 | Seeds | Minus no correction | Sampler's pass rate | Mismatch |",
        "|---|--:|--:|--:|--:|--:|",
    ]
    for arm, (title, _) in ARMS.items():
        cells = [title, interval(scores[arm]).shown("{:.3f}"), ", ".join(f"{x:.3f}" for x in scores[arm].mean(1))]
        cells.append("" if arm == "none" else difference(scores[arm], scores["none"], paired=True).shown("{:+.3f}"))
        for name in ("reward/pass_rate", "mismatch/mean"):
            cells.append(f"{fmean(x for seed in SEEDS for x in results[f'{arm}_{seed}'][name][-LAST_STEPS:]):.3f}")
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, help="stop after so many runs")
    parser.add_argument("--train", nargs=2, metavar=("ARM", "SEED"), help="only train this run")
    options = parser.parse_args()
    if options.train:
        return train_arm(options.train[0], int(options.train[1]))
    results = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    missing = [(arm, seed) for seed in SEEDS for arm in ARMS if f"{arm}_{seed}" not in results]
    for arm, seed in missing[: options.runs]:
        results[f"{arm}_{seed}"] = result_of(arm, seed)
        RESULTS.write_text(json.dumps(results) + "\n")
    if len(results) == len(SEEDS) * len(ARMS):
        print(table(results))


if __name__ == "__main__":
    main()
