"""megarl init MODEL DATA: write a config for them, with comments on what has to be decided."""

from __future__ import annotations

import json
from dataclasses import replace
from os.path import expanduser
from pathlib import Path

from megarl.config import Config, load_config
from megarl.data.benchmarks import TRAINING_SETS
from megarl.data.columns import Row, has, names_of, value_of
from megarl.data.sources import Rows, is_file_name
from megarl.data.tokenizer import load_tokenizer
from megarl.models.family import Architecture, architecture, read_hf_config
from megarl.models.storage.find_model import model_folder
from megarl.planner.flops import GPUS, Gpu, gpu_named
from megarl.planner.search import _ranked, layouts
from megarl.rewards.extraction import is_solution
from megarl.runtime.machine import unusable_gpus, usable_gpus
from megarl.types import UserError

PROMPTS = ("question", "problem", "prompt", "instruction", "query", "input")
ANSWERS = ("answer", "final_answer", "ground_truth", "reward_model.ground_truth", "expected_answer", "solution")
PARTS = ("options", "choices", "context", "passage", "input")  # columns that hold further parts of a problem
STEPS_BEFORE = "#### (.*)"  # GSM8K's answers: the part that counts comes after the steps
TEXT = """\
# {out}: for the model {model} and the problems of {data}, on {machine}.
#   megarl doctor {out}          what won't work on this machine
#   megarl train {out}           every key: megarl's docs/configuration.md
run:
  dir: {run}
  steps: 200
  evaluate_every: 20
model:
  path: {model}
  precision: {precision}
data:
  train: {data}
{columns}  eval: null                   # held-out problems: another such file, or gsm8k, math500, aime25
  chat_template: {chat}
  prompt_template: '{{problem}} Think step by step and put the answer in \\boxed{{}}.'
recipe: reinforce_rej          # megarl recipes lists them
schedule:
  prompts_per_step: {prompts}        # problems a step
  samples_per_prompt: 8        # responses to each
rollout:
  max_response_tokens: {response}    # longer ones are cut off, and count as wrong
optim:
  lr: 1.0e-6
reward:
  name: math                   # compares the content of \\boxed{{}} with the answer
"""


def write_config(model: str, data: str, out: Path, gpus: int | None = None, subset: str | None = None) -> str:
    """Write a config to `out`, which must not exist yet. Return what was found, and what to do next. Raises UserError.

    `gpus`: the number of GPUs that the config is for; None: this machine's. `subset`: of a hub data set.
    """
    if out.exists() or out.is_symlink() or not out.parent.is_dir():
        why = "is here already" if out.parent.is_dir() else f"can't be written: there is no folder {out.parent}"
        raise UserError(f"{out} {why}; name another with --out")
    if gpus is not None and gpus < 0:
        raise UserError(f"--gpus {gpus}: expected 0 or more")
    data = expanduser(data)
    folder = model_folder(expanduser(model), "", weights=False)
    hf_config, is_here = read_hf_config(folder), gpus is None
    gpus = usable_gpus() if gpus is None else gpus
    machine = f"{gpus} GPU{'s' * (gpus > 1)}" if gpus else "CPU cores"
    arch = architecture(hf_config)
    is_known = data in TRAINING_SETS and not is_file_name(data)
    keys, found = ({}, "its columns are known") if is_known else _columns(data, subset)
    longest = min(arch.max_position_embeddings // 2, 2048 if gpus else 256)
    text = TEXT.format(
        out=out,
        model=json.dumps(model),
        data=json.dumps(data),
        machine=machine,
        run=json.dumps(f"runs/{out.stem}", ensure_ascii=False),
        precision="bf16" if gpus else "fp32",
        columns="".join(f"  {key}: {value}\n" for key, value in keys.items()),
        chat=str(bool(load_tokenizer(folder).chat_template)).lower(),
        prompts=128 if gpus else 16,
        response=longest,
    )
    out.write_text(text, encoding="utf-8")
    try:
        config = load_config(out, [])
        if gpus:
            out.write_text(_planned(text, config, arch, gpus, *_gpu(is_here)), encoding="utf-8")
            load_config(out, [])
    except UserError:
        out.unlink()
        raise
    why = "torch can't use the GPUs here, as megarl doctor says" if unusable_gpus() else "there is no GPU here"
    where = f" ({why}; --gpus 8 is for a machine with eight)" if is_here and not gpus else ""
    return f"{out}, for {machine}{where}: {found}. Look it through, then megarl doctor {out} and megarl train {out}"


def _gpu(is_here: bool) -> tuple[str, Gpu]:
    """Return the GPU to plan for: an H100 for another machine; an unknown one counts as an A100 with its memory."""
    if not is_here:
        return "H100", GPUS["h100"]
    import torch

    device = torch.cuda.get_device_properties(0)
    return device.name, replace(gpu_named(device.name) or GPUS["a100"], gib=device.total_memory / 2**30)


def _planned(text: str, config: Config, arch: Architecture, gpus: int, name: str, gpu: Gpu) -> str:
    """Return the config's text with the planner's first layout. Raises UserError if none fits."""
    fitting = _ranked([layout for layout in layouts(config, arch, gpus, gpu) if layout.refusal is None])
    if not fitting:
        raise UserError(f"{config.model.path} doesn't fit {gpus} x {name}; plan for more GPUs with --gpus")
    lines = {
        "learner": f"learner:                       # megarl plan's layout for {gpus} x {name}\n",
        "rollout": "rollout:\n",
    }
    for key, value in fitting[0].settings.items():
        section, _, field = key.partition(".")
        lines[section] += f"  {field}: {value}\n"
    return text.replace("\nrollout:\n", f"\n{lines['learner']}{lines['rollout']}", 1)


def _columns(data: str, subset: str | None) -> tuple[dict[str, str], str]:
    """Return the settings that name the columns of the data, and a description of what was found."""
    first = next(iter(Rows("DATA", data, subset)), None)
    if first is None:
        raise UserError(f"{data} has no rows")
    _, row = first
    prompt, answer = _column(data, row, PROMPTS, "problem"), _column(data, row, ANSWERS, "answer")
    if part := next((name for name in PARTS if name != prompt and has(row, name) and value_of(row, name)), None):
        raise UserError(
            f"{data}: column {part} seems to be a part of the problem, of which {prompt} is another; write both into "
            "one column"
        )
    keys = {"subset": json.dumps(subset)} if subset else {}
    keys |= {"prompt_key": prompt, "answer_key": answer}
    shown = str(value_of(row, answer))
    if "\n####" in shown:
        keys["answer_pattern"] = f"'{STEPS_BEFORE}'"
    elif is_solution(shown):
        raise UserError(
            f"{data}: column {answer} holds worked solutions, not answers alone; run megarl prepare-data on it first"
        )
    return keys, f"problems are in column {prompt}, answers in {answer} (the first ends with {shown[-40:]!r})"


def _column(data: str, row: Row, names: tuple[str, ...], what: str) -> str:
    if found := next((name for name in names if has(row, name)), None):
        return found
    raise UserError(
        f"{data}: which column is the {what}? It has {', '.join(names_of(row))}; name one {names[0]}, or copy a config "
        "with megarl init quickstart and set data.prompt_key and data.answer_key"
    )
