"""Study folders as finished runs leave them, in the real file formats, with numbers made up by the test."""

import json

import numpy as np

from megarl.config import dump_config

K = 4
CONFIG = """\
study: {{dir: {folder}/study, recipes: [raft, raft_pp, grpo], seeds: [0, 1, 2]}}
run: {{steps: 8, evaluate_every: 2}}
model: {{path: {model}}}
data: {{train: arithmetic, eval: arithmetic, eval_limit: 40, max_prompt_tokens: 16}}
schedule: {{prompts_per_step: 4, samples_per_prompt: 4}}
rollout: {{max_response_tokens: 24}}
eval: {{samples_per_prompt: 4}}
"""


def write_config(folder, model="megarl/data/base_model", text=CONFIG):
    folder.mkdir(exist_ok=True)
    file = folder / "study.yaml"
    file.write_text(text.format(folder=folder, model=model))
    return file


def finish(row, skill, entropy=0.1, kl=0.2, problems=40, sets=("",)):
    """The folder of a finished row; `skill`: the share of held-out problems solved in the end, the same first ones."""
    (row.folder / "samples").mkdir(parents=True, exist_ok=True)
    (row.folder / "config.yaml").write_text(dump_config(row.config))
    (row.folder / "row.json").write_text(json.dumps({"finished": True, "seconds": 60.0, "error": None}))
    steps = row.config.run.steps
    lines = []
    for step in range(steps + 1):
        metrics = {"step": step}
        if step:
            metrics |= {"samples/generated": 16, "samples/kept": 8, "tokens/generated": 160, "tokens/kept": 80.0}
            metrics |= {"reward/pass_rate": 0.5, "groups/all_correct": 0.25, "groups/all_wrong": 0.5}
            metrics |= {"groups/mixed": 0.25, "time/step": 2.0, "tokens/gradient": 100, "tokens/pass": 150}
            metrics |= {"ratio/clipped_low": 0.01, "ratio/clipped_high": 0.02 / 3}
        if step % (row.config.run.evaluate_every or steps) == 0:
            solved = round(skill * problems * step / steps)
            correct = np.arange(problems)[:, None].repeat(K, axis=1) < solved
            metrics |= {f"eval/avg@{K}": float(correct.mean()), f"eval/pass@{K}": float(correct.any(axis=1).mean())}
            metrics |= {"eval/prompts": problems, "eval/response_length": 9.0, "eval/entropy": entropy}
            metrics |= {"eval/kl_k1": kl * step, "eval/kl_sequence": 9 * kl * step}
            write_samples(row.folder / f"samples/eval_{step:06d}.jsonl", correct, sets)
        lines.append(json.dumps(metrics) + "\n")
    (row.folder / "metrics.jsonl").write_text("".join(lines))


def write_samples(file, correct, sets):
    """The problems go to the sets in equal blocks."""
    rows = [
        {
            "prompt_id": f"arithmetic/{problem}",
            **({"set": name} if (name := sets[problem * len(sets) // len(correct)]) else {}),
            "sample": i,
            "status": "correct" if right else "wrong",
            "reward": float(right),
            **{"prompt": f"{problem}=", "response": "", "answer": "1", "finish_reason": "stop", "tokens": 1},
        }
        for problem, of_problem in enumerate(correct)
        for i, right in enumerate(of_problem)
    ]
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
