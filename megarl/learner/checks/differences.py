"""Collect how far samples' rollout log-probs are from the learner's, by engine."""

import math
from collections import defaultdict
from collections.abc import Set
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

import torch
from torch import Tensor

from megarl.batch import Batch
from megarl.batches.samples import SelectedSamples
from megarl.learner.checks.mismatch_limits import (
    Mismatch,
    MismatchError,
    entropy_factor,
)
from megarl.learner.checks.probe_samples import is_comparable
from megarl.learner.checks.sampler_check import Draws, surprisal_cap
from megarl.learner.learner import Learner
from megarl.learner.scatter import scatter


class _SampleDifference(NamedTuple):
    """How far one sample's rollout log-probs are from the learner's."""

    engine: int
    prompt_id: int  # id() of the Prompt
    total: float  # the sum of |log-prob difference| over the sampled tokens
    tokens: int
    surprisal: float  # the sum of the engine's -log p


class Differences:
    """Collects the |log-prob differences| of samples, and averages them by engine.

    Every method is collective. Only rank 0 has the samples.
    """

    def __init__(self, learner: Learner, drawn_ids: Set[int] = frozenset()) -> None:
        """Start with no recorded log-prob differences. `drawn_ids`: id() of the samples to check the sampler on."""
        self._mesh, self._drawn_ids = learner.mesh, drawn_ids
        self._config = learner.config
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
        rows = torch.zeros(count, 4, dtype=torch.float64)  # per sample: difference, tokens, non-finite tokens, -log p
        if self._mesh.reports:
            differences = (logprobs.double() - batch.rollout_logprobs).abs()
            surprisals = -batch.rollout_logprobs.double()
            columns = (differences, is_sampled.double(), (~logprobs.isfinite()).double(), surprisals)
            sums = [batch.of_sequences(torch.where(is_sampled, column, 0.0)) for column in columns]
            rows[numbers] = torch.stack(sums, dim=1)
        self._mesh.sum(rows)
        self._has_diverged |= bool(rows[:, 2].any())
        if not kept:
            return
        for number, (total, tokens, _, surprisal) in enumerate(rows.tolist()):
            if not tokens:
                continue
            sample = kept.sample(number)
            if is_comparable(sample, version):
                prompt_id = id(kept.prompt(number))
                self._by_sample[id(sample)] = _SampleDifference(sample.engine, prompt_id, total, int(tokens), surprisal)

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
            factor = entropy_factor(self._config, math.fsum(sample.surprisal for sample in samples) / tokens)
            mismatches[engine] = Mismatch(math.inf if math.isnan(mean) else mean, tokens, prompts, limit_factor=factor)
        return self._mesh.broadcast(mismatches)
