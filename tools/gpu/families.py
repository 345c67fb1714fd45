"""A toy of every model family: float32 against transformers, bf16 against float32, and engines with unusual kernels."""

from pathlib import Path

import torch

from gpu.gradients import Case, Outcome, compare, passes
from gpu.long_engine import sample
from gpu.models import FAMILY_TOYS, GPU, make_batch, make_config, make_learner, random_model, score
from gpu.packing import LENGTHS
from gpu.report import Report
from megarl.batch import build_demonstration_batch
from megarl.learner.checks.mismatch_limits import LIMITS
from megarl.learner.conversion.compare import read_by_transformers
from megarl.models.architecture import Architecture
from megarl.models.family import architecture, read_hf_config
from megarl.types import UserError

PROMPT = 4


def run(report: Report) -> None:
    for size, family in FAMILY_TOYS.items():
        with report.attempt(family):
            folder = random_model(size, report.folder)
            exact = _outcome(folder, "fp32")
            report.at_most(
                f"{family}: fp32 against transformers", _against_transformers(folder, exact), LIMITS["fp32"], "nats"
            )
            compare(report, f"{family}: bf16 against fp32", Case(size, "bf16"), exact, _outcome(folder, "bf16"))
    if not GPU:
        report.skipped("engines", "their kernels for recurrent layers and large heads need a GPU")
        return
    for size, family in FAMILY_TOYS.items():
        with report.attempt(what := f"{family}: engine against learner"):
            folder = random_model(size, report.folder)
            arch = architecture(read_hf_config(folder))
            if refusal := _refusal_of_vllm(arch):
                report.skipped(what, refusal)
            elif arch.recurrent or not arch.fits_transformer_engine:
                report.at_most(what, _engine_against_learner(report, folder), LIMITS["bf16"], "nats")


def _refusal_of_vllm(arch: Architecture) -> str | None:
    try:
        arch.check_vllm()
    except UserError as error:
        return str(error)
    return None


def _outcome(folder: Path, precision: str) -> Outcome:
    learner = make_learner(make_config(folder, precision, 16, max(LENGTHS)), shard_optimizer=False)
    return passes(learner, make_batch(LENGTHS, PROMPT, learner.arch.vocab_size))


def _against_transformers(folder: Path, found: Outcome) -> float:
    batch = make_batch(LENGTHS, PROMPT, architecture(read_hf_config(folder)).vocab_size)
    readings = read_by_transformers(folder, torch.float32, batch.tokens.split(LENGTHS))
    return float((torch.cat([reading.logprobs[PROMPT - 1 :] for reading in readings]) - found.logprobs).abs().mean())


def _engine_against_learner(report: Report, folder: Path) -> float:
    prompt, response = (6, 3) if report.toy else (100, 64)
    config = make_config(folder, "bf16", prompt, response)
    prompts = torch.arange(2, 2 + 2 * prompt).view(2, -1)
    responses = sample(report, config, [*prompts])
    batch = build_demonstration_batch(
        [(ids.numpy(), one.token_ids) for ids, one in zip(prompts, responses, strict=True)]
    )
    by_engine = torch.cat([torch.from_numpy(one.logprobs) for one in responses])
    return float((score(make_learner(config), batch)[batch.mask > 0] - by_engine).abs().mean())
