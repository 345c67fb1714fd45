"""Check that an engine verifies drafts, and that its log-probs are then the learner's."""

import numpy as np

from gpu.models import GPU, make_config, make_learner, random_model, score
from gpu.rates import generate
from gpu.report import Report
from megarl.batch import build_demonstration_batch
from megarl.config import Config
from megarl.learner.checks.mismatch_limits import LIMITS
from megarl.models.weights import manifest
from megarl.planner.drafts import USUAL_DRAFTS
from megarl.rollout.engines.pool import RolloutPool


def run(report: Report) -> None:
    if not GPU:
        return report.skipped("speculation", "on CPUs vLLM would sample wrongly with drafts")
    rollout = {"enforce_eager": report.toy, "max_sequences": 4, "speculative_tokens": USUAL_DRAFTS}
    with report.attempt("speculation"):
        model, response = random_model("toy", report.folder), 8 if report.toy else 256
        _speculation(report, make_config(model, "bf16", 256, response, rollout=rollout))


def _speculation(report: Report, config: Config) -> None:
    """N-gram drafts, which a vocabulary as small as the toy's always finds. They don't exercise an MTP head."""
    learner = make_learner(config)
    prompts = np.random.default_rng(0).integers(2, learner.arch.vocab_size, (4, config.data.max_prompt_tokens))
    with RolloutPool(config, report.folder / "speculation", manifest(learner.arch)) as pool:
        pool.update_weights(learner.hf_weights(), 0)
        responses = generate(pool, prompts, config.rollout.max_response_tokens)
        accepted = pool.take_metrics().get("engines/acceptance_length", 0)
    report.holds("speculation: drafts are verified", accepted >= 1, f"acceptance length {accepted:.3g}")
    batch = build_demonstration_batch([(ids, one.token_ids) for ids, one in zip(prompts, responses, strict=True)])
    difference = score(learner, batch)[batch.mask > 0].numpy() - np.concatenate([one.logprobs for one in responses])
    report.at_most("speculation: engine against learner", float(np.abs(difference).mean()), LIMITS["bf16"], "nats")
