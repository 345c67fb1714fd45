"""How much of a LoRA update does the merged bf16 export keep, and how much noise does its rounding add?

    python tools/bench/lora_export.py [MODEL] [--steps 1 10 100] [--problems 32] [--out FILE.json]

A bf16 learner (rank 32, learning rate 1e-5) takes SFT updates, each on one worked sum, and exports after the given
steps. transformers scores other worked sums in fp32: with the base model, with adapter/ added exactly, with hf/, and
with the exact merge rounded to the nearest. The share is the least-squares slope of a model's change in log-probs on
the adapter's. The noise is the RMS of what that slope leaves.
"""

import argparse
import json
import random
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import load_file
from torch import Tensor
from transformers import AutoModelForCausalLM

from megarl.batch import build_demonstration_batch
from megarl.config import parse_config
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.learner.learner import Learner
from megarl.learner.mesh import Mesh
from megarl.learner.scatter import scatter
from megarl.models.family import read_hf_config
from megarl.models.storage.hugging_face import HuggingFaceFiles
from megarl.recipes.published import SFT
from megarl.run.models import with_models

NAMES = ("Tom", "Mia", "A farmer", "The teacher", "Omar", "Our neighbour", "Lena", "A baker")
THINGS = ("apples", "books", "coins", "stamps", "eggs", "pencils", "tickets", "marbles")


def worked_sum(seed: int) -> tuple[str, str]:
    draw = random.Random(seed)
    name, things, a, b = draw.choice(NAMES), draw.choice(THINGS), draw.randrange(10, 50), draw.randrange(10, 50)
    return f"{name} has {a} {things} and gets {b} more.", f" Together these are {a} + {b} = {a + b} {things}."


def rms(values: Tensor) -> float:
    return float(values.square().mean().sqrt())


def measure(options: argparse.Namespace, folder: Path) -> list[dict[str, float]]:
    values = {
        "model": {"path": options.model, "precision": "bf16"},
        "data": {"train": "arithmetic", "chat_template": False},
    }
    config = with_models(parse_config(values | {"optim": {"lr": 1e-5}, "learner": {"lora": {"rank": 32, "alpha": 32}}}))
    path = config.model.path
    learner, tokenizer = Learner(config, SFT, read_hf_config(path), Mesh(config.learner)), load_tokenizer(path)
    held_out = [tokenizer([*worked_sum(10**6 + i)])["input_ids"] for i in range(options.problems)]
    tokens = torch.nn.utils.rnn.pad_sequence([torch.tensor(p + r) for p, r in held_out], batch_first=True)
    is_response = torch.zeros_like(tokens, dtype=torch.bool)
    for row, (prompt, response) in zip(is_response, held_out, strict=True):
        row[len(prompt) : len(prompt) + len(response)] = True
    model: Any = AutoModelForCausalLM.from_pretrained(path, dtype=torch.bfloat16).requires_grad_(False)

    def logprobs(weights: dict[str, Tensor]) -> Tensor:
        logits = torch.func.functional_call(model, weights, tokens[:, :-1], tie_weights=False).logits
        return logits[is_response[:, 1:]].double().log_softmax(-1).gather(1, tokens[is_response][:, None])[:, 0]

    in_bf16 = logprobs({})
    model = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32).requires_grad_(False)
    base, rows = logprobs({}), []
    for step in range(1, max(options.steps) + 1):
        prompt, response = tokenizer([*worked_sum(step)])["input_ids"]
        (update,) = learner.updates(
            scatter(learner, build_demonstration_batch([(np.array(prompt), np.array(response))]))
        )
        learner.update(update, step - 1)
        if step not in options.steps:
            continue
        learner.export(folder / "hf")
        factors, exact = load_file(folder / "adapter/adapter_model.safetensors"), {}
        for name in (name for name in factors if ".lora_A." in name):
            weight = name.removeprefix("base_model.model.").replace(".lora_A", "")
            exact[weight] = (
                model.get_parameter(weight) + factors[name.replace("_A.", "_B.")].float() @ factors[name].float()
            )
        change, exported = logprobs(exact) - base, HuggingFaceFiles(folder / "hf")
        result = {"step": step, "tokens": len(base), "change": rms(change), "bf16_forward_noise": rms(in_bf16 - base)}
        for label, rounded in (("export", exported), ("nearest", exact)):
            kept = logprobs({name: rounded[name].bfloat16().float() for name in exact}) - base
            share = float(kept @ change / (change @ change))
            result |= {f"{label}_share": share, f"{label}_noise": rms(kept - share * change)}
        print(result, flush=True)
        rows.append(result)
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", nargs="?", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--steps", type=int, nargs="+", default=[1, 10, 100])
    parser.add_argument("--problems", type=int, default=32)
    parser.add_argument("--out", type=Path)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        rows = measure(options, Path(folder))
    if options.out:
        options.out.write_text(json.dumps(rows, indent=1) + "\n")


if __name__ == "__main__":
    main()
