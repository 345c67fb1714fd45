"""Train the runs of plan.md that have no stored result, and print its table.

python -m examples.skipping.study [--report]
"""

import argparse
import json
import os
import time
from itertools import product
from pathlib import Path

import numpy as np
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from examples.chains import task
from megarl.commands.api import launch

HERE, RUNS = Path("examples/skipping"), Path("runs/skipping")
SETTINGS = {"half_unsolvable": (2048, 192), "ordinary": (0, 96)}  # name -> unsolvable prompts, steps
SOLVABLE, SEEDS, RULES, TARGET = 2048, range(400, 405), ("uniform", "skipping"), 0.70
Curve = dict[str, list[float]]  # generated "tokens" and "accuracy" at each evaluation; "mixed" of each step


@torch.no_grad()
def expected_accuracy(folder: Path, problems: list[tuple[str, str]]) -> float:
    """Return the mean probability of sampling a problem's only correct response at temperature 1."""
    model, tokenizer = AutoModelForCausalLM.from_pretrained(folder), AutoTokenizer.from_pretrained(folder)
    texts = [f"{question}\\boxed{{{answer}}}{tokenizer.eos_token}" for question, answer in problems]
    batch = tokenizer(texts, padding=True, padding_side="right", return_tensors="pt")
    start = len(tokenizer(problems[0][0]).input_ids)  # all prompts are equally long
    logprobs = model(batch.input_ids).logits[:, start - 1 : -1].log_softmax(-1)
    of_response = logprobs.gather(-1, batch.input_ids[:, start:, None])[..., 0] * batch.attention_mask[:, start:]
    return round(float(of_response.sum(1).exp().mean()), 4)


def result_file(setting: str, rule: str, seed: int) -> Path:
    return HERE / "results" / f"{setting}_{rule}_{seed}.json"


def train(setting: str, rule: str, seed: int) -> None:
    began, (unsolvable, steps), file = time.monotonic(), SETTINGS[setting], result_file(setting, rule, seed)
    pairs = task.problems("train", task.SIZES["train"])[: SOLVABLE + unsolvable]
    pairs[SOLVABLE:] = [(question, f"-{answer}") for question, answer in pairs[SOLVABLE:]]
    data = RUNS / f"{setting}.jsonl"
    task.write(data, ({"question": question, "answer": answer} for question, answer in pairs))
    overrides = [f"run.dir={RUNS / file.stem}", f"run.seed={seed}", f"run.steps={steps}", f"data.train={data}"]
    if rule == "skipping":
        overrides.append("recipe.skip_zero_variance=true")
    run = launch(HERE / "chains.yaml", overrides, resume=True)
    models = [Path("examples/chains/base_model"), *sorted(run.folder.glob("exports/*/hf"))]
    problems = task.problems("regime", task.SIZES["regime"])
    tokens = np.cumsum([0, *(row["tokens/generated"] for row in run.metrics)])
    result = {
        "tokens": tokens[:: steps // (len(models) - 1)].tolist(),
        "accuracy": [expected_accuracy(model, problems) for model in models],
        "mixed": [round(row["groups/mixed"], 3) for row in run.metrics],
        "seconds": round(time.monotonic() - began),
    }
    file.parent.mkdir(exist_ok=True)
    file.write_text(json.dumps(result) + "\n")


def tokens_to_target(curve: Curve) -> float:
    """Interpolate between the first evaluation that reaches the target and the one before it; NaN if none does."""
    for i, accuracy in enumerate(curve["accuracy"]):
        if accuracy >= TARGET:
            return float(np.interp(TARGET, curve["accuracy"][i - 1 : i + 1], curve["tokens"][i - 1 : i + 1]))
    return np.nan


def compare(uniform: Curve, skipping: Curve) -> list[float]:
    """Return a seed's saving, both final accuracies at equal tokens, and both shares of mixed groups."""
    saving = np.nan_to_num(np.fmin(tokens_to_target(uniform), uniform["tokens"][-1]) / tokens_to_target(skipping))
    budget = min(uniform["tokens"][-1], skipping["tokens"][-1])
    finals = [np.interp(budget, curve["tokens"], curve["accuracy"]) for curve in (uniform, skipping)]
    return [*map(float, (saving, *finals, np.mean(uniform["mixed"]), np.mean(skipping["mixed"])))]


def table() -> str:
    lines = [
        "| Setting | Seeds | Mixed groups | Saving (range) | Final accuracy | Difference (range) |",
        "|---|--:|--:|--:|--:|--:|",
    ]
    for setting in SETTINGS:
        pairs = [[result_file(setting, rule, seed) for rule in RULES] for seed in SEEDS]
        rows = [
            compare(*(json.loads(file.read_text()) for file in pair)) for pair in pairs if all(map(Path.exists, pair))
        ]
        if rows:
            savings, uniform, skipping, mixed_before, mixed_after = np.array(rows).T
            gains = skipping - uniform
            lines.append(
                f"| {setting.replace('_', ' ')} | {len(rows)} | {mixed_before.mean():.0%} → {mixed_after.mean():.0%} "
                f"| {savings.mean():.2f} ({savings.min():.2f} to {savings.max():.2f}) "
                f"| {uniform.mean():.3f} → {skipping.mean():.3f} "
                f"| {gains.mean():+.3f} ({gains.min():+.3f} to {gains.max():+.3f}) |"
            )
    return "\n".join(lines)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--report", action="store_true", help="train nothing")
    options = parser.parse_args()
    os.chdir(Path(__file__).resolve().parents[2])
    for setting, seed, rule in product(SETTINGS, SEEDS, RULES):
        if not options.report and not result_file(setting, rule, seed).exists():
            train(setting, rule, seed)
    print(table())
