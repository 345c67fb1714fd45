"""Engines with FP8, expert or decode context parallelism and route capture, against the learner around an update.

Each sync follows a sleep, as in a run: it finds nothing of the engine's earlier weights.
"""

import re
from typing import Any

import numpy as np
import torch

from gpu.models import GPU, make_config, make_learner, random_model
from gpu.report import Report
from megarl.batch import Credit
from megarl.batches.batching import RankBatch
from megarl.batches.samples import SelectedSamples
from megarl.config.decode_context import check_decode_context
from megarl.learner.checks.mismatch_limits import LIMITS
from megarl.learner.learner import Learner
from megarl.learner.modules.routing import Routes
from megarl.learner.scatter import scatter
from megarl.models.family import architecture, read_hf_config
from megarl.models.weights import manifest
from megarl.rollout.engines.messages import Request, Sampling
from megarl.rollout.engines.options import check_engine_options
from megarl.rollout.engines.pool import RolloutPool
from megarl.types import Prompt, Sample, SampleGroup, UserError

CASES: dict[str, dict[str, Any]] = {
    "route capture": {"routing_replay": True},
    "FP8 weights": {"quantization": "fp8_per_block", "enforce_eager": False},  # graphs must read the new scales
    "FP8 weights, TP=2": {"quantization": "fp8_per_tensor", "tensor_parallel_size": 2},  # scales are all-reduced
    "FP8 KV cache": {"kv_cache_dtype": "fp8"},
    "EP=2": {"expert_parallel": True, "tensor_parallel_size": 2},
    "DCP=2": {"decode_context_parallel_size": 2, "tensor_parallel_size": 2, "enforce_eager": False},
}
MODELS = {"DCP=2": "toy, one key-value head"}
PROMPTS, GROUP, PROMPT, RESPONSE = 4, 4, 40, 8  # a prompt fills blocks of the prefix cache, which its group then shares


def run(report: Report) -> None:
    precision = "bf16" if GPU else "fp32"
    for name, settings in CASES.items():
        model = random_model(MODELS.get(name, "toy, experts"), report.folder)
        rollout = {"enforce_eager": True, "max_sequences": PROMPTS * GROUP} | settings
        sections = {"rollout": rollout, "recipe": {"name": "grpo", "mismatch": "token_tis"}, "optim": {"lr": 3e-2}}
        own = "bf16" if "quantization" in settings else precision
        config = make_config(model, own, PROMPT, RESPONSE, **sections)
        try:
            check_engine_options(config, GPU)
            check_decode_context(config, architecture(read_hf_config(model)), GPU)
        except UserError as refusal:
            report.skipped(name, str(refusal))
            continue
        if GPU and config.rollout.tensor_parallel_size > torch.cuda.device_count():
            report.skipped(name, "needs 2 GPUs")
            continue
        with report.attempt(name):
            _check(report, name, config, LIMITS["fp8" if config.rollout.fp8_setting else precision])


def _check(report: Report, name: str, config: Any, limit: float) -> None:
    learner, logs = make_learner(config), report.folder / "engine_options" / re.sub(r"\W+", "_", name)
    with RolloutPool(config, logs, manifest(learner.arch)) as pool:
        pool.wait_ready()
        for version, when in enumerate(("before an update", "after an update")):
            pool.sleep()
            pool.update_weights(learner.hf_weights(), version)
            pool.wake()
            rank_batch = scatter(learner, _sample(pool, learner.arch.vocab_size))
            assert rank_batch.batch.rollout_logprobs is not None
            scored, response = learner.score(rank_batch.whole())[0], rank_batch.batch.mask > 0
            difference = float((scored - rank_batch.batch.rollout_logprobs)[response].abs().mean())
            report.at_most(f"{name}: engine against learner, {when}", difference, limit, "nats")
            if config.rollout.routing_replay:
                report.at_most(f"{name}: routes that differ, {when}", _other_routes(learner, rank_batch), 0.05)
            if version == 0:
                learner.update(learner.updates(rank_batch)[0], 0)
                moved = float((learner.score(rank_batch.whole())[0] - scored)[response].abs().mean())
                report.holds(f"{name}: stale weights would exceed the limit", moved > limit, f"{moved:.2g} nats")


def _sample(pool: RolloutPool, vocabulary: int) -> SelectedSamples:
    tokens = np.random.default_rng(0).integers(2, vocabulary, (PROMPTS, PROMPT))
    requests = [Request(ids.tolist(), seed, step=0) for seed, ids in enumerate(tokens.repeat(GROUP, 0))]
    groups = [SampleGroup(Prompt(str(i), "", ids, "", ""), []) for i, ids in enumerate(tokens)]
    for i, one in enumerate(pool.run(pool.generate(requests, Sampling(1.0, 1.0, 0, RESPONSE), GROUP))):
        sample = Sample(i, one.token_ids, one.logprobs, "", one.finish_reason, one.weight_versions, routes=one.routes)
        groups[i // GROUP].samples.append(sample)
    return SelectedSamples(groups, Credit(torch.ones(len(requests), dtype=torch.bool), torch.ones(len(requests))))


def _other_routes(learner: Learner, rank_batch: RankBatch) -> float:
    """Return the share of (token, layer) pairs for which the learner, left alone, chooses other experts."""
    by_engine, rank_batch.batch.routes = rank_batch.batch.routes, None
    recorded = Routes(learner.policy.module, learner.mesh, len(rank_batch.batch.tokens))
    learner.score(rank_batch.whole(), routes=recorded)
    rank_batch.batch.routes, own = by_engine, recorded.of_tokens
    assert by_engine is not None and own is not None
    return float((by_engine.sort().values != own.sort().values).any(-1)[own[..., 0] >= 0].float().mean())
