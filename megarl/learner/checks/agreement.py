"""Check in every step that each engine computes the learner's policy: compare log-probs of the same tokens.

The same passes give the entropies that sampler_check.py needs.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Set
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from megarl.algorithms.loss import kl_estimate
from megarl.algorithms.mismatch import add_mismatch, mismatch_metrics
from megarl.algorithms.reductions import Ranks, Sums
from megarl.batch import Batch, Credit
from megarl.batches.batching import Plan, RankBatch, Update
from megarl.batches.samples import SelectedSamples
from megarl.config import Config
from megarl.config.rollout import used_temperature
from megarl.learner.checks.mismatch_limits import (
    Mismatch,
    MismatchCheck,
    MismatchError,
    is_truncated,
    mismatch_limit,
    raise_on_mismatch,
)
from megarl.learner.checks.sampler_check import Draws, surprisal_cap
from megarl.learner.learner import Learner
from megarl.learner.scatter import scatter
from megarl.types import Metrics, Rollout, Sample, SampleGroup

PROBE_GROUPS = 64  # groups of an evaluation that the learner scores
PROBE_TOKENS = 256  # each engine is judged on at least this many tokens, if it generated so many in the step
SPARE_SAMPLES = 2  # of each full hundred of an engine's: so many more are scored for the check of the sampler


def step_mismatch_metrics(
    config: Config, ranks: Ranks, step: int, sampled: RankBatch, learned: RankBatch, updates: list[Update]
) -> Metrics:
    """Return a step's mismatch/* metrics, which compare the engines' log-probs with the learner's. Collective.

    `sampled` and `learned` are the rank's batch before and after `Learner.annotate`. If the learner computed old
    log-probs, the metrics cover all samples, including those that the recipe rejects for their mismatch. Otherwise
    they cover the first mini-batch. If older weights sampled some tokens, mismatch/lag_<k> is the mean |log-prob
    difference| of those that were sampled k versions earlier.
    """
    batch, logprobs = sampled.batch, learned.batch.old_logprobs
    if not _learner_computes_old_logprobs(config):
        if not updates:
            return {}
        batch, logprobs = updates[0].minibatch.batch, updates[0].logprobs
    assert logprobs is not None and batch.rollout_logprobs is not None and batch.weight_versions is not None
    sums = Sums(ranks)
    add_mismatch(sums, logprobs, batch.rollout_logprobs, batch.drawn_mask)
    max_staleness = config.schedule.max_staleness
    lags = range(max_staleness + 1) if max_staleness else ()
    for lag in lags:
        has_lag = (batch.drawn_mask > 0) & (step - batch.weight_versions == lag)
        sums.add(f"lag_{lag}", (logprobs - batch.rollout_logprobs)[has_lag].abs())
    metrics = mismatch_metrics(sums.reduce())
    mean_by_lag = {lag: sums.mean(f"lag_{lag}") for lag in lags if f"lag_{lag}" in sums}
    if mean_by_lag.keys() <= {0}:  # no token is stale
        return metrics
    return metrics | {f"mismatch/lag_{lag}": mean for lag, mean in mean_by_lag.items()}


def _learner_computes_old_logprobs(config: Config) -> bool:
    """Return whether the learner computes old log-probs for all samples of a step, instead of none or the engine's."""
    return config.recipe.old_policy != "rollout" and config.recipe.uses_old_logprobs(config.updates_per_step)


class _SampleDifference(NamedTuple):
    """How far one sample's rollout log-probs are from the learner's."""

    engine: int
    prompt_id: int  # id() of the Prompt
    total: float  # the sum of |log-prob difference| over the sampled tokens
    tokens: int


class Differences:
    """Collects the |log-prob differences| of samples, and averages them by engine.

    Every method is collective. Only rank 0 has the samples.
    """

    def __init__(self, learner: Learner, drawn_ids: Set[int] = frozenset()) -> None:
        """Start with no recorded log-prob differences. `drawn_ids`: id() of the samples to check the sampler on."""
        self._mesh, self._drawn_ids = learner.mesh, drawn_ids
        self.cap = surprisal_cap(learner.arch.vocab_size)
        self._draws: dict[int, tuple[int, Draws]] = {}  # by id() of the Sample: its engine, and its tokens' sums
        self._by_sample: dict[int, _SampleDifference] = {}  # by id() of the Sample
        self._has_diverged = False  # whether some log-prob of the learner was NaN or Inf

    def add(
        self,
        kept: SelectedSamples | None,
        count: int,
        numbers: Tensor,
        batch: Batch,
        logprobs: Tensor,
        version: int | None,
    ) -> None:
        """Record on rank 0 how far each sample's rollout log-probs are from the learner's `logprobs`. Collective.

        `kept` holds `count` samples, and this rank's `batch` holds those with the indices `numbers`. Samples that
        recipe.group_hook has added are ignored. Unless `version` is None, so are samples with a token by another
        weight version. All ranks note whether `logprobs` has NaN or Inf.
        """
        assert batch.rollout_logprobs is not None
        is_sampled = batch.mask > 0
        rows = torch.zeros(count, 3, dtype=torch.float64)  # per sample: summed difference, tokens, non-finite tokens
        if self._mesh.reports:
            differences = (logprobs.double() - batch.rollout_logprobs).abs()
            columns = (differences, is_sampled.double(), (~logprobs.isfinite()).double())
            sums = [batch.of_sequences(torch.where(is_sampled, column, 0.0)) for column in columns]
            rows[numbers] = torch.stack(sums, dim=1)
        self._mesh.sum(rows)
        self._has_diverged |= bool(rows[:, 2].any())
        if not kept:
            return
        for number, (total, tokens, _) in enumerate(rows.tolist()):
            if not tokens:
                continue
            sample = kept.sample(number)
            if _is_comparable(sample, version):
                prompt_id = id(kept.prompt(number))
                self._by_sample[id(sample)] = _SampleDifference(sample.engine, prompt_id, total, int(tokens))

    def add_draws(
        self, kept: SelectedSamples | None, count: int, numbers: Tensor, batch: Batch, entropy: Tensor
    ) -> None:
        """Record on rank 0 how far -log p of each drawn sample is from the learner's `entropy`. Otherwise as `add`."""
        assert batch.rollout_logprobs is not None
        rows = torch.zeros(count, 3, dtype=torch.float64)  # per sample: the fields of Draws
        if self._mesh.reports:
            differences = (-batch.rollout_logprobs.double()).clamp(max=self.cap) - entropy
            columns = (torch.ones_like(differences), differences, differences.square())
            rows[numbers] = torch.stack([batch.of_sequences(x.where(batch.mask > 0, 0.0)) for x in columns], dim=1)
        self._mesh.sum(rows)
        if not kept:
            return
        for number, (tokens, difference, squares) in enumerate(rows.tolist()):
            if tokens and id(kept.sample(number)) in self._drawn_ids:
                sample = kept.sample(number)
                self._draws[id(sample)] = sample.engine, Draws(int(tokens), difference, squares)

    def draws_of_engines(self) -> dict[int, Draws]:
        """Return on all ranks the sums over each engine's drawn samples. Collective."""
        totals = defaultdict[int, Draws](Draws)
        for engine, draws in self._draws.values():
            totals[engine] += draws
        return self._mesh.broadcast(totals)

    def score(self, learner: Learner, kept: SelectedSamples | None) -> None:
        """Scatter rank 0's samples, run the policy on them, and record their log-prob differences. Collective."""
        rank_batch = scatter(learner, kept)
        if len(rank_batch.plan):
            numbers = rank_batch.plan.numbers(rank_batch.rank)
            logprobs, entropy = learner.score(rank_batch.whole(), entropy_of_kept=True)
            self.add(kept, len(rank_batch.plan), numbers, rank_batch.batch, logprobs, None)
            self.add_draws(kept, len(rank_batch.plan), numbers, rank_batch.batch, entropy)

    def of_engines(self) -> dict[int, Mismatch]:
        """Return on all ranks each engine's mismatch, averaged over the tokens of its recorded samples. Collective.

        Raises MismatchError if the learner's own log-probs weren't finite.
        """
        if self._has_diverged:
            raise MismatchError("the learner's log-probs are NaN or Inf: the weights have diverged, or a GPU is faulty")
        mismatches = {}
        for engine, group in groupby(sorted(self._by_sample.values()), attrgetter("engine")):
            samples = list(group)
            tokens = sum(sample.tokens for sample in samples)
            mean = math.fsum(sample.total for sample in samples) / tokens  # the order depends on addresses
            prompts = len({sample.prompt_id for sample in samples})
            mismatches[engine] = Mismatch(math.inf if math.isnan(mean) else mean, tokens, prompts)
        return self._mesh.broadcast(mismatches)


class Probe:
    """Compares each engine's log-probs with the learner's, has `judge` decide on them, and measures mismatch/probe.

    Only responses by the current weights are compared: those of the rollout's probe, and the first PROBE_TOKENS of each
    engine. They include responses that the recipe may not learn from, because an engine that serves nonsense answers
    everything wrongly, and most recipes skip such groups. The sampler is judged on these, and a few more.

    With the step's `batch` and `plan`, the probe also uses all log-probs that the step computes before its weights
    change, scores none of those a second time, and judges in `complete`. Collective; only rank 0 has rollout and batch.
    """

    def __init__(
        self,
        config: Config,
        learner: Learner,
        rollout: Rollout | None,
        batch: SelectedSamples | None = None,
        plan: Plan | None = None,
        judge: MismatchCheck = raise_on_mismatch,
        step: int = -1,
    ) -> None:
        """Score the rollout's probe and each engine's first samples, except those that the first update will run.

        Without a `plan`, `judge` is called at once, and may raise. The default judge is also called at once if no
        sample is left to the first update.
        """
        self._config = config
        self._batch = batch
        self._plan = plan  # None once `complete` has been called
        self._judge = judge
        self._version = step if config.schedule.max_staleness else None  # None: all samples are by the current weights
        # The rank's batch before and after `Learner.annotate`.
        self._scored_batches: tuple[RankBatch, RankBatch] | None = None
        self.metrics: Metrics = {}
        to_score_now: SelectedSamples | None = None
        deferred_ids: set[int] = set()  # id() of the samples whose log-probs the first update will compute
        drawn_ids: set[int] = set()
        if rollout:
            # An update doesn't run the responses that it rejects for their mismatch, and its entropy isn't that of the
            # tokens that a sampling mask has kept.
            if batch and plan and learner.recipe.rejection == "none" and not config.rollout.sampling_mask:
                update_samples = [batch.sample(i) for i in _first_update_sequences(plan)]
                deferred_ids = {id(sample) for sample in update_samples if _is_comparable(sample, self._version)}
            # Beside samples by older weights, the current ones may be those that have finished early.
            is_unbiased = not is_truncated(config.rollout) and all(
                _is_comparable(sample, self._version) for sample in rollout.samples
            )
            spare = SPARE_SAMPLES * (len(rollout.samples) // config.rollout.engines // 100) if is_unbiased else 0
            first_samples = _first_samples_of_engines(rollout, self._version, deferred_ids, spare)
            if is_unbiased:  # a sample without a seed wasn't drawn
                drawn_ids = {id(sample) for group in first_samples for sample in group.drawn if sample.seed is not None}
            to_score_now = _samples_to_score(first_samples, without=deferred_ids)
        probe_ids = {id(sample) for group in rollout.probe for sample in group.samples} if rollout else set()
        self._sample_differences = Differences(learner, drawn_ids)
        self._probe_differences = Differences(learner, probe_ids)
        self._sample_differences.score(learner, to_score_now)
        has_probe, has_deferred = learner.mesh.broadcast((bool(rollout and rollout.probe), bool(deferred_ids)))
        if has_probe:
            self._probe_differences.score(learner, _samples_to_score(rollout.probe) if rollout else None)
        if plan is None or (judge is raise_on_mismatch and not has_deferred):
            self._judge_engines()

    def add_scored(self, sampled: RankBatch, learned: RankBatch) -> None:
        """Remember the rank's batch before and after `Learner.annotate`, if the learner computes old log-probs.

        `complete` compares those log-probs with the engines', because the first update may still have to fill some in.
        """
        self._scored_batches = (sampled, learned) if _learner_computes_old_logprobs(self._config) else None

    def complete(self, update: Update | None = None) -> Update | None:
        """Add the step's own log-probs to the comparison, call the judge, which may raise, and return `update`.

        These are the old log-probs if the learner computed them, else those of `update`, the step's first update. Later
        calls do nothing, and neither does a probe without a plan.
        """
        plan = self._plan
        self._plan = None
        if plan is None:
            return update
        differences = self._sample_differences
        if self._scored_batches:
            sampled, learned = self._scored_batches
            logprobs = learned.batch.old_logprobs
            assert logprobs is not None
            differences.add(self._batch, len(plan), plan.numbers(sampled.rank), sampled.batch, logprobs, self._version)
        elif update:
            minibatch = update.minibatch
            assert minibatch.numbers is not None
            differences.add(self._batch, len(plan), minibatch.numbers, minibatch.batch, update.logprobs, self._version)
        if update and not self._config.rollout.sampling_mask:
            assert update.minibatch.numbers is not None
            differences.add_draws(
                self._batch, len(plan), update.minibatch.numbers, update.minibatch.batch, update.entropy
            )
        self._judge_engines()
        return update

    def _judge_engines(self) -> None:
        """Pass each engine's mismatch to the judge, which may raise, and then set mismatch/probe in `metrics`.

        An engine is judged on the worse of its samples and its probe, so that neither dilutes the other. Samples from
        a truncated distribution count only if their log-probs aren't finite. The metric is the mean over the probe's
        tokens or, without a probe, over the samples' tokens.
        """
        sample_mismatches = self._sample_differences.of_engines()
        probe_mismatches = self._probe_differences.of_engines()
        samples_are_truncated = is_truncated(self._config.rollout)
        worst = dict(probe_mismatches)
        for engine, mismatch in sample_mismatches.items():
            if samples_are_truncated:
                is_worse = not math.isfinite(mismatch.mean)
            else:
                is_worse = engine not in probe_mismatches or mismatch.exceeds(probe_mismatches[engine].mean)
            if is_worse:
                worst[engine] = mismatch
        of_samples, of_probe = self._sample_differences.draws_of_engines(), self._probe_differences.draws_of_engines()
        for engine, mismatch in worst.items():
            draws = of_samples[engine] + of_probe[engine]
            worst[engine] = mismatch._replace(draws=draws, cap=self._sample_differences.cap)
        self._judge(worst, mismatch_limit(self._config))
        reported = list((probe_mismatches or sample_mismatches).values())
        if reported:
            total = sum(mismatch.mean * mismatch.tokens for mismatch in reported)
            self.metrics = {"mismatch/probe": total / sum(mismatch.tokens for mismatch in reported)}


def _is_comparable(sample: Sample, version: int | None) -> bool:
    """Return whether an engine may be judged on this sample.

    It may unless recipe.group_hook added the sample, or a weight version other than `version` sampled one of its
    tokens. None accepts every version.
    """
    return not sample.added and (version is None or bool((sample.weight_versions == version).all()))


def _in_random_order(rollout: Rollout) -> list[SampleGroup]:
    """Return all groups, replaced ones too, with all their samples, in an order that doesn't depend on any reward."""
    groups = [
        SampleGroup(group.prompt, sorted([*group.samples, *group.unused], key=attrgetter("added", "index")))
        for group in (*rollout.groups, *rollout.replaced)
        if group.samples
    ]
    return sorted(groups, key=lambda group: group.samples[0].seed or 0)  # seeds are hashes


def _first_samples_of_engines(
    rollout: Rollout, version: int | None, free_ids: Set[int], spare: int
) -> list[SampleGroup]:
    """Return each engine's first samples by this weight version, group by group, until the engine has PROBE_TOKENS.

    Further ones follow until `spare` of those need a pass of their own, as they aren't in `free_ids`. So whether a
    sample is taken doesn't depend on its own tokens, unless its rollout log-probs aren't finite: then it always is.
    """
    tokens_by_engine, spent_by_engine = Counter[int](), Counter[int]()
    chosen_groups = []
    for group in _in_random_order(rollout):
        full_engines = {sample.engine for sample in group.samples if tokens_by_engine[sample.engine] >= PROBE_TOKENS}
        chosen_samples = []
        for sample in group.samples:
            is_wanted = sample.engine not in full_engines or spent_by_engine[sample.engine] < spare
            if (is_wanted and _is_comparable(sample, version)) or not np.isfinite(sample.rollout_logprobs).all():
                chosen_samples.append(sample)
                tokens_by_engine[sample.engine] += sample.sampled_tokens
                spent_by_engine[sample.engine] += sample.engine in full_engines and id(sample) not in free_ids
        if chosen_samples:
            chosen_groups.append(SampleGroup(group.prompt, chosen_samples))
    return chosen_groups


def _first_update_sequences(plan: Plan) -> list[int]:
    """Return the indices of the sequences that the step's first non-empty update runs, on all ranks."""
    first_update = next((update for i, update in enumerate(plan.updates) if plan.of_update(i).any()), [])
    response_tokens = plan.responses.tolist()
    micro_batches = [micro_batch for rank_micro_batches in first_update for micro_batch in rank_micro_batches]
    return [i for micro_batch in micro_batches for i in micro_batch if response_tokens[i]]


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
    kept = None
    if groups is not None:
        groups, longest = evaluation_groups_to_score(groups), 2 * learner.micro_batch_tokens
        too_long = {
            id(sample)
            for group in groups
            for sample in group.samples
            if len(group.prompt.token_ids) > max(config.data.max_prompt_tokens, longest - len(sample.response_ids))
        }
        kept = _samples_to_score(groups, too_long)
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
        for estimator in ("k1", "k3"):
            sums.add(f"kl_{estimator}", kl_estimate(estimator, logprobs, ref_logprobs)[is_sampled])
        sums.add(
            "kl_sequence", rank_batch.batch.of_sequences((logprobs - ref_logprobs).double() * rank_batch.batch.mask)
        )
    mismatch = mismatch_metrics(sums.reduce())
    metrics: Metrics = {}
    if not is_truncated(config.eval):
        metrics |= {f"eval/{name}": value for name, value in mismatch.items()}
    for name in ("entropy", "kl_k1", "kl_k3", "kl_sequence"):
        if name in sums:
            metrics[f"eval/{name}"] = sums.mean(name)
    return metrics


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


def _samples_to_score(groups: list[SampleGroup], without: Set[int] = frozenset()) -> SelectedSamples:
    """Select all samples of these groups for scoring, with advantage 0, except those whose id() is in `without`."""
    keep = [id(sample) not in without for group in groups for sample in group.samples]
    return SelectedSamples(groups, Credit(torch.tensor(keep, dtype=torch.bool), torch.zeros(len(keep))))
