"""Score some of an evaluation's samples with the learner: its entropy, its KL, and the engines' mismatch."""

from torch import Tensor

from megarl.algorithms.loss import kl_estimate
from megarl.algorithms.mismatch import add_mismatch, mismatch_metrics
from megarl.algorithms.reductions import Sums
from megarl.batch import Batch
from megarl.batches.samples import SelectedSamples
from megarl.config import Config
from megarl.config.rollout import used_temperature
from megarl.learner.checks.differences import Differences
from megarl.learner.checks.mismatch_limits import (
    MismatchCheck,
    is_truncated,
    mismatch_limit,
    raise_on_mismatch,
)
from megarl.learner.checks.probe_samples import samples_to_score
from megarl.learner.learner import Learner
from megarl.learner.scatter import scatter
from megarl.types import Metrics, SampleGroup

PROBE_GROUPS = 64  # groups of an evaluation that the learner scores


def probe_policy(
    config: Config, learner: Learner, groups: list[SampleGroup] | None, judge: MismatchCheck = raise_on_mismatch
) -> Metrics:
    """Score some evaluation samples with the learner, call `judge` on the engines' mismatch, and return eval/* metrics.

    The metrics are the policy's entropy, its mismatch with the engines unless the evaluation uses top-p or top-k, and
    its KL to the reference if there is one: k1 and k3 per token, and kl_sequence, the log-ratio of whole responses.
    Nothing is scored or returned if the evaluation's temperature differs from the training temperature. Collective;
    only rank 0 has the groups.
    """
    if used_temperature(config.eval.temperature) != used_temperature(config.rollout.temperature):
        return {}
    kept = None if groups is None else _scorable(config, learner, evaluation_groups_to_score(groups))
    rank_batch = scatter(learner, kept)
    differences = Differences(learner)
    logprobs, entropy = learner.score(rank_batch.whole())
    differences.add(
        kept, len(rank_batch.plan), rank_batch.plan.numbers(rank_batch.rank), rank_batch.batch, logprobs, None
    )
    judge(differences.of_engines(), mismatch_limit(config, config.eval))
    sums = Sums(learner.mesh)
    is_sampled = rank_batch.batch.mask > 0
    assert rank_batch.batch.rollout_logprobs is not None
    add_mismatch(sums, logprobs, rank_batch.batch.rollout_logprobs, rank_batch.batch.mask)
    sums.add("entropy", entropy[is_sampled])
    if learner.reference is not None:
        ref_logprobs, _ = learner.score(rank_batch.whole(), reference=True)
        _add_kl(sums, rank_batch.batch, logprobs, ref_logprobs)
    mismatch = mismatch_metrics(sums.reduce())
    metrics: Metrics = {}
    if not is_truncated(config.eval):
        metrics |= {f"eval/{name}": value for name, value in mismatch.items()}
    for name in ("entropy", "kl_k1", "kl_k3", "kl_sequence"):
        if name in sums:
            metrics[f"eval/{name}"] = sums.mean(name)
    return metrics


def _scorable(config: Config, learner: Learner, groups: list[SampleGroup]) -> SelectedSamples:
    """Select the samples that the learner has room for: an evaluation may allow longer prompts than training."""
    longest = 2 * learner.micro_batch_tokens
    too_long = {
        id(sample)
        for group in groups
        for sample in group.samples
        if len(group.prompt.token_ids) > max(config.data.max_prompt_tokens, longest - len(sample.response_ids))
    }
    return samples_to_score(groups, without=too_long)


def _add_kl(sums: Sums, batch: Batch, logprobs: Tensor, ref_logprobs: Tensor) -> None:
    for estimator in ("k1", "k3"):
        sums.add(f"kl_{estimator}", kl_estimate(estimator, logprobs, ref_logprobs)[batch.mask > 0])
    log_ratios = (logprobs - ref_logprobs).double() * batch.mask
    sums.add("kl_sequence", batch.of_sequences(log_ratios))


def evaluation_groups_to_score(groups: list[SampleGroup]) -> list[SampleGroup]:
    """Return the evaluation's groups that the learner scores: the first PROBE_GROUPS, and each engine's first group."""
    chosen_groups = []
    seen_engines: set[int] = set()
    for index, group in enumerate(groups):
        engines = {sample.engine for sample in group.samples}
        if index < PROBE_GROUPS or engines - seen_engines:
            chosen_groups.append(group)
        seen_engines |= engines
    return chosen_groups
