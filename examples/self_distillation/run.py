"""Compare self-distillation with GRPO and SFT on SmolLM2-135M-Instruct, as plan.md lays down.

    python -m examples.self_distillation.run [PART ...]

The parts are pilot, untrained, and ARM_SEED, such as opsd_0; the default is all of them. A finished part is kept in
results/, and is not run again. An interrupted one continues from its checkpoint. The tables are printed at the end.
"""

import argparse
import json
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np

from examples.stories.problems import SIZES, fixed_rules, problems, reward
from megarl.data.placeholders import filled
from megarl.runtime.files import write_whole
from megarl.study.statistics import difference, interval

HERE, DATA, RUNS = Path("examples/self_distillation"), Path("data/self_distillation"), Path("runs/self_distillation")
PROMPTS = {
    "plain": "{problem}",
    "hint": "{problem} Hint: {row.solution}",
    "repeat": "{problem}\nEquation: {row.solution}\n\nQuestion: {problem}",
}
ARMS, SEEDS = ("grpo", "opsd", "sft"), (0, 1, 2)
PARTS = ["pilot", "untrained", *(f"{arm}_{seed}" for seed in SEEDS for arm in ARMS)]
COUNTS = SIZES | {"test": 120}
KEPT_METRICS = ("step", "reward/pass_rate", "groups/all_wrong", "policy/kl_k1", "optim/loss", "time/step")
LEAST_ALL_WRONG, LEAST_GAIN = 0.5, 0.2
Responses = dict[str, list[list[str | None]]]  # prompt -> the responses to each problem; None if one was truncated


def write_problems(split: str, prompt: str = "plain") -> Path:
    """Write a split's problems with their solutions, each in the words of one of PROMPTS. Return the file."""
    lines = []
    for row in problems(split, COUNTS[split]):
        solution = "{} {operation} {} = {answer}".format(*row["numbers"], **row)
        question = filled(PROMPTS[prompt], {"solution": solution}, row["question"])
        lines.append({"question": question, "answer": row["answer"], "solution": solution, "target": f" {solution}"})
    DATA.mkdir(parents=True, exist_ok=True)
    file = DATA / (f"{split}.jsonl" if prompt == "plain" else f"{split}_{prompt}.jsonl")
    write_whole(file, "".join(json.dumps(line) + "\n" for line in lines))
    return file


def megarl(command: str, *arguments: str) -> None:
    if code := subprocess.run([sys.executable, "-m", "megarl", command, str(HERE / "rl.yaml"), *arguments]).returncode:
        sys.exit(code)


def evaluate(folder: Path, split: str, prompts: list[str], *overrides: str) -> Responses:
    sets = {prompt: str(write_problems(split, prompt)) for prompt in prompts}
    megarl("eval", f"run.dir={folder}", f"data.eval={json.dumps(sets)}", *overrides)
    responses: Responses = {prompt: [] for prompt in prompts}
    for row in map(json.loads, (folder / "problems.jsonl").read_text(encoding="utf-8").splitlines()):
        if row["sample"] == 0:
            responses[row["set"]].append([])
        responses[row["set"]][-1].append(None if row["status"] == "truncated" else row["response"])
    return responses


def result_of(part: str) -> dict[str, Any] | None:
    file = HERE / "results" / f"{part}.json"
    return json.loads(file.read_text(encoding="utf-8")) if file.exists() else None


def scores(part: str, prompt: str = "plain") -> np.ndarray:
    """Return f64[responses, problems]: which of a finished part's responses are correct."""
    split = "validation" if part == "pilot" else "test"
    pairs = zip((result_of(part) or {})["responses"][prompt], problems(split, COUNTS[split]), strict=True)
    return np.array([[reward(text or "", row["answer"]) for text in texts] for texts, row in pairs], float).T


def teacher_prompt() -> str:
    """Return the name of the prompt that the pilot has chosen. Exit if the pilot has ended the study."""
    best = max(("hint", "repeat"), key=lambda prompt: scores("pilot", prompt).mean())
    plain = scores("pilot")
    if (plain.max(0) == 0).mean() < LEAST_ALL_WRONG or scores("pilot", best).mean() < plain.mean() + LEAST_GAIN:
        sys.exit(f"{pilot_table()}\n\nthe pilot fails the conditions of plan.md, so the study ends here")
    return best


def run_part(part: str) -> dict[str, Any]:
    folder = RUNS / part
    if part == "pilot":
        sampling = "eval.temperature=0.7", "eval.samples_per_prompt=4"
        return {"responses": evaluate(folder, "validation", [*PROMPTS], *sampling)}
    chosen = teacher_prompt()
    if part == "untrained":
        return {"responses": evaluate(folder, "test", ["plain", chosen])}
    arm, seed = part.split("_")
    command, *overrides = {
        "grpo": ["train"],
        "opsd": ["train", "recipe=opsd", f"recipe.teacher_prompt={PROMPTS[chosen]}"],
        "sft": ["sft", "data.answer_key=target"],
    }[arm]
    megarl(command, *overrides, f"run.dir={folder}", f"run.seed={seed}", "--resume")
    rows = map(json.loads, (folder / "metrics.jsonl").read_text(encoding="utf-8").splitlines())
    steps = [{name: row[name] for name in KEPT_METRICS if name in row} for row in rows]
    return {"responses": evaluate(RUNS / f"{part}_test", "test", ["plain"], f"model.path={folder}/hf"), "steps": steps}


def pilot_table() -> str:
    lines = ["| Prompt | Accuracy | All-wrong groups |", "|---|--:|--:|"]
    for prompt in PROMPTS:
        correct = scores("pilot", prompt)
        lines.append(f"| `{prompt}` | {correct.mean():.3f} | {(correct.max(0) == 0).mean():.2f} |")
    return "\n".join(lines)


def main_table() -> str:
    """Return the accuracy of the baselines and of each arm's finished seeds, and the differences of plan.md."""
    untrained, rules = scores("untrained"), fixed_rules(problems("test", COUNTS["test"]))
    rule = max(rules, key=lambda name: sum(rules[name]))
    lines = ["| | Accuracy | Seeds | Gain over the untrained model | `opsd` minus it |", "|---|--:|--:|--:|--:|"]
    lines.append(f"| untrained | {untrained.mean():.3f} | | | |")
    lines.append(f"| untrained, solution in the prompt | {scores('untrained', teacher_prompt()).mean():.3f} | | | |")
    lines.append(f"| best fixed rule: `{rule}` | {np.mean(rules[rule]):.3f} | | | |")
    finished = {arm: [f"{arm}_{seed}" for seed in SEEDS if result_of(f"{arm}_{seed}")] for arm in ARMS}
    arms = {arm: np.concatenate([*map(scores, parts)]) for arm, parts in finished.items() if parts}
    for arm, correct in arms.items():
        seeds = ", ".join(f"{accuracy:.3f}" for accuracy in correct.mean(1))
        gain = difference(correct, untrained).shown("{:+.3f}")
        lead = difference(arms["opsd"], correct).shown("{:+.3f}") if "opsd" in arms and arm != "opsd" else ""
        lines.append(f"| `{arm}` | {interval(correct).shown('{:.3f}')} | {seeds} | {gain} | {lead} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART")
    asked = parser.parse_args().parts or PARTS
    if unknown := {*asked} - {*PARTS}:
        parser.error(f"{', '.join(sorted(unknown))} is unknown; the parts are {', '.join(PARTS)}")
    write_problems("train")
    (HERE / "results").mkdir(exist_ok=True)
    for part in PARTS:
        if part in ("pilot", *asked) and not result_of(part):
            start = time.monotonic()
            result = run_part(part) | {"seconds": round(time.monotonic() - start)}
            write_whole(HERE / "results" / f"{part}.json", json.dumps(result) + "\n")
    print(pilot_table())
    if result_of("untrained"):
        print(f"\n{main_table()}")


if __name__ == "__main__":
    main()
