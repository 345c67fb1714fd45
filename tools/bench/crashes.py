"""How often the built-in model crashes its environment before and after GRPO, with crashes scored and masked.

    python tools/bench/crashes.py runs/crashes [--seeds 0 1 2]

The environment reads the answer with int(), which raises for a fraction. The same command continues after an
interruption.
"""

import argparse
import json
import subprocess
import sys
from pathlib import Path

from megarl.data.generators.arithmetic import problems
from megarl.run.metrics_file import read_metrics

ENVIRONMENT = """\
async def play(episode):
    text = await episode.generate()
    return float(int(text.split("boxed{")[-1].removesuffix("}")) == int(episode.answer))
"""
CONFIG = """\
run: {steps: 30, evaluate_every: 0, export: false}
model: {path: built-in}
data: {train: train.jsonl, eval: eval.jsonl, max_prompt_tokens: 16}
environment: {name: "integers:play"}
recipe: grpo
schedule: {prompts_per_step: 32, samples_per_prompt: 8}
optim: {lr: 3.0e-4}
rollout: {max_response_tokens: 24}
eval: {temperature: 1, samples_per_prompt: 8}
"""
ARMS = {"scored": [], "masked": ["environment.error_score=null"]}
HELD_OUT = 64


def prepare(folder: Path) -> None:
    """Write the equations whose solution is a natural number, and hold the first ones out."""
    equations = (problem for problem in problems(0, 6000, "train") if "x" in problem.question)
    answers = {problem.question: problem.answer for problem in equations if problem.answer.isdecimal()}
    lines = [json.dumps({"question": question, "answer": answer}) + "\n" for question, answer in answers.items()]
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "eval.jsonl").write_text("".join(lines[:HELD_OUT]))
    (folder / "train.jsonl").write_text("".join(lines[HELD_OUT:]))
    (folder / "integers.py").write_text(ENVIRONMENT)
    (folder / "rl.yaml").write_text(CONFIG)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    options = parser.parse_args()
    prepare(options.folder)
    print("| Crashes | Seed | Crashing episodes | Accuracy |\n|---|--:|--:|--:|")
    for arm, overrides in ARMS.items():
        for seed in options.seeds:
            settings = [f"run.dir={arm}_{seed}", f"run.seed={seed}", *overrides]
            command = [sys.executable, "-m", "megarl", "train", "rl.yaml", *settings, "--resume"]
            subprocess.run(command, cwd=options.folder, stdout=subprocess.DEVNULL, check=True)
            before, *_, after = read_metrics(options.folder / f"{arm}_{seed}")
            changes = (f"{before[name]:.3f} → {after[name]:.3f}" for name in ("eval/ending/error", "eval/avg@8"))
            print(f"| {arm} | {seed} | {' | '.join(changes)} |", flush=True)


if __name__ == "__main__":
    main()
