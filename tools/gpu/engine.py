"""Run vLLM and the learner on one device: compare their log-probs around an update, and time weight syncs by phase."""

import time
from typing import Any

import numpy as np
import torch
from torch import Tensor

from gpu.models import GPU, make_config, make_learner, only_update, random_model, score
from gpu.report import Report
from megarl.batch import build_demonstration_batch
from megarl.learner.checks.mismatch_limits import LIMITS
from megarl.models.family import architecture, read_hf_config
from megarl.models.weights import manifest
from megarl.rollout.engines.messages import Request, Sampling
from megarl.rollout.engines.pool import RolloutPool


def run(report: Report) -> None:
    with report.attempt("colocated"):
        _check(report, "colocated", "")
    if GPU and torch.cuda.device_count() < 2:
        report.skipped("weight sync over NCCL", "needs two GPUs")
        return
    with report.attempt("disaggregated"):
        _check(report, "disaggregated", "disaggregated: ")


def _check(report: Report, placement: str, prefix: str) -> None:
    """Colocated weights go by CUDA IPC to an engine that has slept at level 2; disaggregated ones over NCCL. A dry run
    has shared memory and gloo instead."""
    precision = "bf16" if GPU else "fp32"
    size, count, prompt, response = ("toy", 8, 12, 8) if report.toy else ("0.5B", 256, 64, 256)
    rollout = {"max_response_tokens": response, "bucket_mib": 1 if report.toy else 256, "enforce_eager": True}
    options = {"rollout": rollout | {"placement": placement}, "optim": {"lr": 1e-2 if report.toy else 1e-3}}
    config = make_config(random_model(size, report.folder), precision, prompt, response, **options)
    names = manifest(architecture(read_hf_config(config.model.path)))
    began, said = time.monotonic(), list[str]()
    with RolloutPool(config, report.folder / f"engine_{placement}", names, said.append) as pool:
        pool.wait_ready()
        report.timing(f"{prefix}engine ready", time.monotonic() - began, "s")
        learner = make_learner(config)
        for version, when in enumerate((f"{prefix}before an update", f"{prefix}after an update")):
            if config.engines_sleep:
                pool.sleep()
            started = time.monotonic()
            with learner.shards() as shards, pool.updating(version) as update:
                pool.local_sync.run(shards, update)
            report.timing(f"weights {when}: in all", time.monotonic() - started, "s")
            for part, seconds in pool.clock.take().items():
                report.timing(f"weights {when}: {part}", seconds, "s")
            report.holds(f"weights {when}: no fallback or repeat", not said, "; ".join(said))
            pool.wake()
            batch, by_engine, rate = _sample(pool, learner.arch.vocab_size, count, prompt, response)
            pool.verify()
            by_learner = score(learner, batch)[batch.mask > 0]
            report.timing(f"generation {when}", rate, "tokens/s")
            difference = (by_learner - by_engine).abs()
            report.at_most(f"engine against learner, mean, {when}", float(difference.mean()), LIMITS[precision], "nats")
            report.number(f"engine against learner, largest, {when}", float(difference.max()), "nats")
            if version == 0:
                learner.update(only_update(learner, batch), 0)
                moved = float((score(learner, batch)[batch.mask > 0] - by_learner).abs().mean())
                # Else agreement after the update would prove nothing.
                report.holds(
                    f"{prefix}the update moves what they agree on",
                    moved > 5 * float(difference.mean()),
                    f"{moved:.2g} nats",
                )


def _sample(pool: RolloutPool, vocabulary: int, count: int, prompt: int, response: int) -> tuple[Any, Tensor, float]:
    """Return (batch of prompts and responses, the engine's log-probs of the responses, tokens per second)."""
    generator = np.random.default_rng(0)
    requests = [Request(generator.integers(2, vocabulary, prompt).tolist(), seed=i) for i in range(count)]
    began = time.monotonic()
    answers = pool.run(pool.generate(requests, Sampling(temperature=1.0, top_p=1.0, top_k=0, max_tokens=response)))
    took = time.monotonic() - began
    pairs = [(np.array(r.prompt_ids), a.token_ids) for r, a in zip(requests, answers, strict=True)]
    logprobs = torch.from_numpy(np.concatenate([answer.logprobs for answer in answers]))
    return build_demonstration_batch(pairs), logprobs, len(logprobs) / took
