"""How much of a LoRA update do bf16 engines serve, with merged weights and with adapters, and at what cost?

    python tools/bench/lora.py [MODEL] [--steps 1 3 10] [--responses 32] [--tokens 32] [--threads 2] [--out FILE.json]

A bf16 learner (rank 32, learning rate 1e-4) takes policy-gradient steps on the model's own responses, with advantages
of alternating sign. After the given steps two engines, which compute in bf16 on any CPU, get its policy and sample in
turns. transformers scores their tokens in float64, with and without the adapter. The share served is the least-squares
slope of an engine's change in log-probs on that exact change, with its standard error.
"""

import argparse
import json
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import torch
from rich.console import Console
from rich.table import Table
from safetensors.torch import load_file
from torch import Tensor
from transformers import AutoModelForCausalLM

import megarl.rollout.engines.options as engine_options
from megarl.batch import build_demonstration_batch
from megarl.config import Config, parse_config
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.learner.learner import Learner
from megarl.learner.mesh import Mesh
from megarl.learner.modules.lora import save_adapters
from megarl.learner.scatter import scatter
from megarl.models.family import read_hf_config
from megarl.rollout.engines.adapters import policy_manifest
from megarl.rollout.engines.messages import Request, Sampling
from megarl.rollout.engines.pool import RolloutPool
from megarl.run.models import with_models

MODES = ("merged", "adapters")
PROMPTS = ("Tom has 12 apples.", "A train leaves at noon.", "The sum of two numbers", "To find the area,")
TRAINED = 8  # responses of an update
Pair = tuple[list[int], np.ndarray]  # the tokens of a prompt and of a response


class Exact:
    """transformers in float64."""

    def __init__(self, folder: str) -> None:
        self._model: Any = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float64).requires_grad_(False)

    def weights(self, adapter: Path, scale: float) -> dict[str, Tensor]:
        factors, merged = load_file(adapter / "adapter_model.safetensors"), {}
        for name in (name for name in factors if ".lora_A." in name):
            a, b = factors[name].double(), factors[name.replace("_A.", "_B.")].double()
            weight = name.removeprefix("base_model.model.").replace(".lora_A", "")
            merged[weight] = self._model.get_parameter(weight) + scale * b @ a
        return merged

    def logprobs(self, weights: dict[str, Tensor], pairs: list[Pair]) -> Tensor:
        found = []
        for first in range(0, len(pairs), TRAINED):
            rows = [torch.tensor([*prompt, *response]) for prompt, response in pairs[first : first + TRAINED]]
            tokens = torch.nn.utils.rnn.pad_sequence(rows, batch_first=True)
            logits = torch.func.functional_call(self._model, weights, tokens[:, :-1], tie_weights=False).logits
            chosen = logits.log_softmax(-1).gather(2, tokens[:, 1:, None])[..., 0]
            found += [row[len(p) - 1 :][: len(r)] for row, (p, r) in zip(chosen, pairs[first:], strict=False)]
        return torch.cat(found)


def slope(served: Tensor, exact: Tensor) -> dict[str, float]:
    share = served @ exact / (exact @ exact)
    return {"share": float(share), "error": float(((served - share * exact) * exact).norm() / (exact @ exact))}


def config_of(options: argparse.Namespace, mode: str) -> Config:
    rollout = {"lora": mode, "placement": "disaggregated", "verify_every": 0, "cpu_threads": options.threads}
    values = {
        "model": {"path": options.model, "precision": "bf16"},
        "data": {"train": "arithmetic", "chat_template": False, "max_prompt_tokens": 32},
        "recipe": "reinforce",
        "optim": {"lr": 1e-4},
        "learner": {"lora": {"rank": 32}},
        "rollout": rollout | {"max_response_tokens": options.tokens, "max_sequences": max(options.responses, TRAINED)},
    }
    return with_models(parse_config(values))


def measure(options: argparse.Namespace, folder: Path, held: ExitStack) -> list[dict[str, Any]]:
    configs = {mode: config_of(options, mode) for mode in MODES}
    config, path = configs["adapters"], configs["adapters"].model.path
    learner = Learner(config, config.recipe, read_hf_config(path), mesh := Mesh(config.learner))
    pools = {
        mode: held.enter_context(RolloutPool(own, folder / mode, policy_manifest(own, learner.arch)))
        for mode, own in configs.items()
    }
    prompts, exact, lora = load_tokenizer(path)(list(PROMPTS))["input_ids"], Exact(path), config.learner.lora
    assert lora

    def sync(mode: str, version: int) -> dict[str, float]:
        pool, began = pools[mode], time.perf_counter()
        with learner.shards(mode == "adapters") as shards, pool.updating(version) as update:
            pool.local_sync.run(shards, update)
        assert pool.local_sync.plan
        size = sum(transfer.size for transfers in pool.local_sync.plan.rounds for transfer in transfers)
        return {"sync_mib": size / 2**20, "sync_seconds": time.perf_counter() - began}

    def sample(mode: str, count: int, first_seed: int) -> tuple[list[Pair], Tensor]:
        requests = [Request(prompts[i % len(prompts)], first_seed + i) for i in range(count)]
        responses = pools[mode].run(pools[mode].generate(requests, Sampling(1.0, 1.0, 0, options.tokens, (), True)))
        logprobs = torch.cat([torch.from_numpy(response.logprobs) for response in responses]).double()
        return [(request.prompt_ids, one.token_ids) for request, one in zip(requests, responses, strict=True)], logprobs

    for mode in MODES:
        sync(mode, 0)
        sample(mode, 1, 0)  # the first response takes longer
    trained, rows = sample("merged", TRAINED * max(options.steps), 10**6)[0], []
    for step in range(1, max(options.steps) + 1):
        batch = build_demonstration_batch([(np.array(p), r) for p, r in trained[step - 1 :: max(options.steps)]])
        batch.advantages = 1 - 2.0 * (batch.sequence_of_token % 2)
        (share,) = learner.updates(learner.annotate(scatter(learner, batch), defer_first=True))
        learner.update(share, step - 1)
        if step not in options.steps:
            continue
        save_adapters(folder / "adapter", learner.policy.module, learner.arch, lora, mesh, path)
        weights = exact.weights(folder / "adapter", lora.scale)
        for mode in MODES:
            row: dict[str, Any] = {"step": step, "mode": mode, **sync(mode, step)}
            began = time.perf_counter()
            pairs, served = sample(mode, options.responses, 1000 * step)
            row["generation_seconds"] = time.perf_counter() - began
            base = exact.logprobs({}, pairs)
            change = exact.logprobs(weights, pairs) - base
            row |= slope(served - base, change) | {"change": float(change.abs().mean())}
            print(row, file=sys.stderr, flush=True)
            rows.append(row)
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", nargs="?", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--steps", type=int, nargs="+", default=[1, 3, 10])
    parser.add_argument("--responses", type=int, default=32)
    parser.add_argument("--tokens", type=int, default=32)
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--out", type=Path)
    options = parser.parse_args()
    torch.set_num_threads(options.threads)
    engine_options.has_bf16_products = lambda: True  # else engines on some CPUs would compute in float32
    with tempfile.TemporaryDirectory() as folder, ExitStack() as held:
        rows = measure(options, Path(folder), held)
    table = Table("step", "engine", "exact change", "share served", "sync", "generation")
    for row in rows:
        table.add_row(
            str(row["step"]),
            row["mode"],
            f"{row['change']:.4f}",
            f"{row['share']:.0%} ± {row['error']:.0%}",
            f"{row['sync_mib']:.1f} MiB, {row['sync_seconds']:.2f} s",
            f"{row['generation_seconds']:.1f} s",
        )
    Console().print(table)
    if options.out:
        options.out.write_text(json.dumps(rows, indent=1) + "\n")


if __name__ == "__main__":
    main()
