"""Choose the samples of a step on which its engines are judged."""

from collections import Counter
from collections.abc import Set
from operator import attrgetter
from typing import NamedTuple

import numpy as np
import torch

from megarl.batch import Credit
from megarl.batches.batching import Plan
from megarl.batches.samples import SelectedSamples
from megarl.config import Config
from megarl.learner.checks.mismatch_limits import (
    is_truncated,
)
from megarl.types import Rollout, Sample, SampleGroup

PROBE_TOKENS = 256  # each engine is judged on at least this many tokens, if it generated so many in the step
SPARE_SAMPLES = 2  # of each full hundred of an engine's: so many more are scored for the check of the sampler


class ProbeSamples(NamedTuple):
    """Samples are named by their id(). Only rank 0 has any."""

    to_score_now: SelectedSamples | None = None
    deferred_ids: Set[int] = frozenset()  # the first update will compute their log-probs
    drawn_ids: Set[int] = frozenset()  # the sampler is checked on them


def choose_samples(config: Config, rollout: Rollout, version: int | None, deferred_ids: Set[int]) -> ProbeSamples:
    """Choose each engine's first samples by this weight version, and a few more if the sampler can be checked."""
    # Beside samples by older weights, the current ones may be those that have finished early.
    are_current = all(is_comparable(sample, version) for sample in rollout.samples)
    if is_truncated(config.rollout) or not are_current:
        groups = _first_samples_of_engines(rollout, version, deferred_ids, spare=0)
        return ProbeSamples(samples_to_score(groups, without=deferred_ids), deferred_ids)
    spare = SPARE_SAMPLES * (len(rollout.samples) // config.rollout.engines // 100)
    groups = _first_samples_of_engines(rollout, version, deferred_ids, spare)
    drawn_ids = {id(sample) for group in groups for sample in group.drawn if sample.seed is not None}
    return ProbeSamples(samples_to_score(groups, without=deferred_ids), deferred_ids, drawn_ids)


def first_update_ids(batch: SelectedSamples, plan: Plan, version: int | None) -> set[int]:
    """Return the id() of the samples by this weight version that the step's first update runs."""
    samples = map(batch.sample, _first_update_sequences(plan))
    return {id(sample) for sample in samples if is_comparable(sample, version)}


def is_comparable(sample: Sample, version: int | None) -> bool:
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
            if (is_wanted and is_comparable(sample, version)) or not np.isfinite(sample.rollout_logprobs).all():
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


def samples_to_score(groups: list[SampleGroup], without: Set[int] = frozenset()) -> SelectedSamples:
    """Select all samples of these groups for scoring, with advantage 0, except those whose id() is in `without`."""
    keep = [id(sample) not in without for group in groups for sample in group.samples]
    return SelectedSamples(groups, Credit(torch.tensor(keep, dtype=torch.bool), torch.zeros(len(keep))))
