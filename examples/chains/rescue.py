"""Do reference solutions rescue all-wrong prompts? Train three arms with three seeds, and print their table.

    python examples/chains/rescue.py

It trains only what rescue.json lacks, and continues after an interruption. SFT learns, in one epoch with about as many
updates and the same learning rate, exactly the solutions that the hook has added in the run with its seed.
"""

import json
import os
import subprocess
import sys
from pathlib import Path
from statistics import fmean, stdev

ROOT = Path(__file__).resolve().parents[2]
CONFIG, RESULTS, RUNS = "examples/chains/rescue.yaml", ROOT / "examples/chains/rescue.json", Path("runs/rescue")
SEEDS, UPDATES, SETS = (300, 301, 302), 48 * 4, ("usual", "hard")
HOOK = ("recipe.group_hook=examples.own_algorithm.luffy:reference", "recipe.arguments.all_wrong_only=true")
ARMS = {
    "base": "Base model",
    "plain": "Reinforce-Rej",
    "rescued": "Reinforce-Rej with reference solutions",
    "sft": "SFT on those solutions",
}
Scores = dict[str, float]  # test set -> avg@4


def megarl(command: str, arm: str, seed: int, *settings: str) -> Path:
    folder = RUNS / f"{arm}_{seed}"
    arguments = [command, CONFIG, f"run.dir={folder}", f"run.seed={seed}", *settings]
    subprocess.run(
        [sys.executable, "-m", "megarl", *arguments, *([] if command == "eval" else ["--resume"])], check=True
    )
    return folder


def rows_of(file: Path) -> list[dict]:
    return [json.loads(line) for line in file.read_text().splitlines()]


def evaluated(arm: str, seed: int, *settings: str) -> Scores:
    sets = json.loads((megarl("eval", arm, seed, *settings) / "eval.json").read_text())["sets"]
    return {name: sets[name]["avg@4"]["value"] for name in SETS}


def train_sft(seed: int) -> Path:
    added = [row for file in sorted(RUNS.glob(f"rescued_{seed}/samples/added_*")) for row in rows_of(file)]
    solutions = RUNS / f"solutions_{seed}.jsonl"
    solutions.write_text("".join(json.dumps({"question": r["prompt"], "answer": r["response"]}) + "\n" for r in added))
    batch = len(added) // UPDATES
    sizes = f"run.steps={len(added) // batch}", f"schedule.prompts_per_step={batch}", "schedule.minibatch_prompts=null"
    return megarl("sft", "sft", seed, f"data.train={solutions}", "data.eval=null", "run.export=true", *sizes)


def scores_of(arm: str, seed: int) -> Scores:
    if arm == "sft":
        return evaluated("sft_eval", seed, f"model.path={train_sft(seed) / 'hf'}")
    if arm != "base":
        megarl("train", arm, seed, *(HOOK if arm == "rescued" else ()))
    rows = rows_of(RUNS / f"{'plain' if arm == 'base' else arm}_{seed}/metrics.jsonl")
    return {name: rows[0 if arm == "base" else -1][f"eval/{name}/avg@4"] for name in SETS}


def table(results: dict[str, Scores]) -> str:
    """Return each arm's avg@4 in percent: the mean and the standard deviation over seeds."""
    lines = ["| Training | Usual problems | Hard problems |", "|---|---|---|"]
    for arm, title in ARMS.items():
        columns = ([100 * results[f"{arm}_{seed}"][name] for seed in SEEDS] for name in SETS)
        lines.append(f"| {title} | {' | '.join(f'{fmean(column):.1f} ± {stdev(column):.1f}' for column in columns)} |")
    return "\n".join(lines)


if __name__ == "__main__":
    os.chdir(ROOT)
    subprocess.run([sys.executable, "examples/chains/task.py", "problems", "data/chains"], check=True)
    stored = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    for seed in SEEDS:
        for arm in ("rescued", "sft", "plain", "base"):
            if f"{arm}_{seed}" not in stored:
                stored[f"{arm}_{seed}"] = scores_of(arm, seed)
                RESULTS.write_text(json.dumps(stored, indent=1) + "\n")
    print(table(stored))
