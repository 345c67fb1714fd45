"""Time the output head's forward and backward pass, and the host's work for sampling masks, on one CPU thread.

    python tools/bench/head.py [REVISION]

Compares with `linear_logprob` of a git revision (default: HEAD), in interleaved runs; prints medians.
"""

import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import ModuleType
from unittest.mock import patch

import torch
from torch import Tensor

from megarl.ops import sampling_masks
from megarl.ops.epilogue import policy_epilogue
from megarl.ops.linear_loss import linear_loss
from megarl.ops.rules import Rule
from megarl.ops.tuning import TILES

SHAPE = (1024, 576, 49152)  # tokens, and SmolLM2-135M's hidden size and vocabulary
PAIRS = 5


def ops_of(revision: str) -> dict[str, ModuleType]:
    """Return the modules of the head as they were at a revision."""
    modules = {name: ModuleType(name) for name in ("reference", "tuning", "sampling_masks", "linear")}
    with patch.dict(sys.modules, {f"megarl.ops.{name}": module for name, module in modules.items()}):
        for name, module in modules.items():
            command = ["git", "show", f"{revision}:megarl/ops/{name}.py"]
            exec(subprocess.check_output(command, cwd=Path(__file__).parent), vars(module))
    vars(modules["linear"])["implementation"] = lambda _: modules["reference"]
    return modules


def compare(what: str, before: Callable[[], object], now: Callable[[], object]) -> None:
    seconds: dict[Callable[[], object], list[float]] = {before: [], now: []}
    for pair in range(PAIRS):
        for run in (before, now)[:: (-1) ** pair]:
            began = time.perf_counter()
            run()
            seconds[run].append(time.perf_counter() - began)
    ratios = sorted(a / b for a, b in zip(*seconds.values(), strict=True))
    old, new, ratio = map(statistics.median, (*seconds.values(), ratios))
    print(f"{what}: {old:.3f} s -> {new:.3f} s, {ratio:.2f} times as fast ({ratios[0]:.2f} to {ratios[-1]:.2f})")


def head(linear: ModuleType, tokens: int, width: int, vocabulary: int) -> None:
    weight = (torch.randn(vocabulary, width) * 3 / width**0.5).requires_grad_()
    vars(weight)["main_grad"] = torch.zeros_like(weight)
    given = torch.randn(tokens, width, requires_grad=True), weight, torch.randint(vocabulary, (tokens,))
    advantages, weights, rule = torch.randn(tokens), torch.full((tokens,), 1 / tokens), Rule("token", "ppo")

    def loss(logprobs: Tensor, entropy: Tensor, rows: slice) -> Tensor:
        return policy_epilogue(rule, logprobs, logprobs - logprobs.detach(), advantages[rows], weights[rows]).sum()

    compare(
        f"head, {tokens} x {width} x {vocabulary}",
        lambda: loss(*linear.linear_logprob(*given), slice(None)).backward(),
        lambda: linear_loss(*given, loss)[2].backward(),
    )


def masks(before: ModuleType, kept: int, tokens: int = 8192, vocabulary: int = 151936) -> None:
    entries = torch.arange(tokens).repeat_interleave(kept), torch.randint(vocabulary, (tokens * kept,))

    def sort(module: ModuleType) -> None:
        own = module.Entries(entries, torch.ones(tokens, dtype=torch.bool), 0, vocabulary)
        own.tile_lookup(*TILES["NVIDIA H100"]["forward"], torch.device("cpu"))

    compare(f"sorting {tokens} masks of {kept} ids into tiles", partial(sort, before), partial(sort, sampling_masks))


if __name__ == "__main__":
    torch.set_num_threads(1)
    torch.manual_seed(0)
    earlier = ops_of(sys.argv[1] if sys.argv[1:] else "HEAD")
    for ids in (8, 512):
        masks(earlier["sampling_masks"], ids)
    head(earlier["linear"], *SHAPE)
