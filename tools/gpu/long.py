"""One sequence of 16,384 tokens through the learner, with and without context parallelism, against transformers.

A fault in RoPE or in the positions grows along a sequence, and short ones hide it in the noise of bf16.
"""

from pathlib import Path

import torch
from torch import Tensor

from gpu.models import make_batch, make_config, make_learner, random_model, score
from gpu.ranks import RANK, RANKS, fits, laid_out, together
from gpu.report import Report
from megarl.learner.conversion.compare import ROUNDINGS, read_by_transformers
from megarl.models.family import architecture, read_hf_config

MODEL = "toy, long"
TOKENS, TOY_TOKENS = 16384, 2048
ENDS = {"early": slice(256), "late": slice(-256, None)}
LAYOUTS = {"bf16": {}, "CP=2, bf16": {"context_parallel_size": 2}}


def run(report: Report) -> None:
    tokens, expected = TOY_TOKENS if report.toy else TOKENS, None
    for name, layout in LAYOUTS.items():
        if not fits(layout):
            report.skipped(name, f"doesn't fit {RANKS} ranks")
            continue
        with laid_out(layout) as mesh, together(report, name):
            folder = mesh.broadcast(random_model(MODEL, report.folder) if RANK == 0 else None)
            config = make_config(folder, "bf16", 1, tokens - 1, learner=layout | {"micro_batch_tokens": tokens})
            batch = make_batch([tokens], 1, architecture(read_hf_config(folder)).vocab_size)
            found = score(make_learner(config, on=mesh), batch)[1:]
            if RANK == 0:
                expected = expected or by_transformers(folder, batch.tokens)
                for end, places in ENDS.items():
                    report_error(report, f"{name}: {end} tokens", *(x[places] for x in (found, *expected)))


def by_transformers(folder: Path, tokens: Tensor) -> tuple[Tensor, Tensor]:
    """Return the log-probs of all tokens but the first, in float32 and in bf16."""
    (exact,), (rounded,) = (read_by_transformers(folder, dtype, [tokens]) for dtype in (torch.float32, torch.bfloat16))
    return exact.logprobs, rounded.logprobs


def report_error(report: Report, what: str, found: Tensor, exact: Tensor, rounded: Tensor) -> None:
    """The limit comes from transformers' own error in bf16 at the same positions."""
    limit = ROUNDINGS * float((rounded - exact).abs().mean())
    report.at_most(what, float((found - exact).abs().mean()), limit, "nats")
