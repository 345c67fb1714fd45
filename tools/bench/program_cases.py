"""The commands that commands.py measures as whole programs, imports included, since they start ranks or workers.

All run the quick start's model, so they show what megarl adds to a model's own work. A tiny size of 0 means no warm-up.
"""

import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import yaml
from command_cases import ONE_RANK, Case, Work, rows, run_keys
from function_cases import size_only, sized
from transformers import Qwen3Config

from megarl.config.shipped import BUILT_IN_MODEL, copy_config
from megarl.runtime.phases import VARIABLE

SHORT = [*ONE_RANK, "data.eval_limit=8", "run.export=false"]
GENERATE = """
import json, sys
from math_verify import parse, verify
from transformers import AutoModelForCausalLM, AutoTokenizer
tokenizer = AutoTokenizer.from_pretrained(sys.argv[1], padding_side="left")
model, rows = AutoModelForCausalLM.from_pretrained(sys.argv[1]), [*map(json.loads, open(sys.argv[2]))]
for start in range(0, len(rows), 64):
    batch = rows[start : start + 64]
    prompts = tokenizer([row["question"] for row in batch], padding=True, return_tensors="pt")
    sampled = model.generate(**prompts, do_sample=True, top_k=0, num_return_sequences=8, max_new_tokens=24)
    for i, text in enumerate(tokenizer.batch_decode(sampled[:, prompts["input_ids"].shape[1] :], True)):
        verify(parse(batch[i // 8]["answer"]), parse(text))
"""
VERIFY = """
import json, pathlib, sys
from math_verify import parse, verify
for file in pathlib.Path(sys.argv[1]).glob("samples/step_*.jsonl"):
    for row in map(json.loads, file.open()):
        verify(parse(row["answer"]), parse(row["response"]))
"""


def python(*arguments: object) -> Work:
    variables = os.environ | {"HF_HUB_OFFLINE": "1"}
    return partial(subprocess.run, [sys.executable, *map(str, arguments)], env=variables, check=True)


megarl = partial(python, "-m", "megarl")


def planned(gpus: int) -> Work:
    heads = {"num_attention_heads": 64, "num_key_value_heads": 8, "head_dim": 128}
    sizes = {"hidden_size": 5120, "intermediate_size": 25600, "num_hidden_layers": 64, "vocab_size": 151936}
    Qwen3Config(architectures=["Qwen3ForCausalLM"], **heads, **sizes).save_pretrained("model")
    return megarl("plan", "qwen3_32b", "model.path=./model", "--gpus", gpus)


def sums(folder: Path, count: int) -> None:
    lines = (f'{{"question": "{i // 40}+{i % 40}=", "answer": "{i // 40 + i % 40}"}}\n' for i in range(count))
    (folder / "sums.jsonl").write_text("".join(lines))


def evaluated(folder: Path) -> Work:
    return megarl("eval", "quickstart", f"data.eval={folder}/sums.jsonl", "eval.samples_per_prompt=8")


def killed_run(folder: Path, steps: int) -> None:
    """Write a run whose journal has this many steps: one that ends by itself leaves nothing to replay."""
    command = [sys.executable, "-m", "megarl", "train", "quickstart", *SHORT, f"run.dir={folder}/run"]
    subprocess.run(command, env=os.environ | {VARIABLE: f"rank 0 rollout {steps + 1}"}, capture_output=True)
    assert len([*folder.glob("run/samples/step_*.jsonl")]) == steps


def regraded(folder: Path) -> Work:
    return megarl("eval", "quickstart", "--responses", folder / "run", "--kind", "train", "--step", "1:")


def studied(steps: int) -> Work:
    study = {"dir": "study", "recipes": ["grpo"], "seeds": [0]}
    quickstart = yaml.safe_load(copy_config("quickstart").read_text())
    del quickstart["recipe"], quickstart["run"]["dir"]
    Path("study.yaml").write_text(yaml.safe_dump(quickstart | {"study": study}))
    return megarl("study", "study.yaml", *SHORT, f"run.steps={steps}")


def with_prompts(command: list[str], prompts: int) -> Work:
    return megarl(*command, "quickstart", *SHORT, f"schedule.prompts_per_step={prompts}")


ROWS, RUN, PROMPTS = (
    (rows, "rows", 0, 8600),
    (killed_run, "steps of 512 samples", 0, 2),
    (size_only, "prompts a step", 0, 8),
)
CASES = [
    Case("`plan`, Qwen3-32B", size_only, "GPUs", 0, 32, sized(planned)),
    Case("`init MODEL DATA`", *ROWS, lambda folder: megarl("init", folder / "hf", folder / "rows.jsonl")),
    Case("`doctor CONFIG`", *ROWS, lambda folder: megarl("doctor", "quickstart", *run_keys(folder))),
    Case(
        "`eval`",
        *(sums, "problems, 8 samples each", 0, 128),
        evaluated,
        "`generate` and math-verify",
        lambda folder: python("-c", GENERATE, BUILT_IN_MODEL, folder / "sums.jsonl"),
    ),
    Case("`eval --responses`", *RUN, regraded, "math-verify", lambda folder: python("-c", VERIFY, folder / "run")),
    Case("`replay`", *RUN, lambda folder: megarl("replay", folder / "run")),
    Case(
        "`diff`",
        *(size_only, "prompts", 0, 4),
        sized(lambda prompts: megarl("diff", BUILT_IN_MODEL, *(f"--prompt={i}+7=" for i in range(prompts)))),
    ),
    Case("`study`, one run", size_only, "steps", 0, 2, sized(studied)),
    Case("`rehearse`", *PROMPTS, sized(partial(with_prompts, ["rehearse"]))),
    Case("`prove-resume`", *PROMPTS, sized(partial(with_prompts, ["prove-resume", "--steps=2"]))),
]
