"""Prove that the fullest micro-batch of a chosen size fits the GPUs, and find a smaller size if it doesn't.

An OOM among collectives would leave the other ranks waiting. So the trial starts well below the size, and grows only
once every rank could allocate what its last pass predicts.
"""

from dataclasses import replace

import numpy as np
import torch

from megarl.batch import build_demonstration_batch
from megarl.batches.batching import RankMinibatch
from megarl.batches.prefix_tree import KEYS_PER_TOKEN
from megarl.learner.checks.gradient_check import trial_learner
from megarl.learner.learner import Learner
from megarl.runtime.memory import GIB, has_room_for

_FIRST_FRACTION = 4  # the first pass has a quarter of the tokens
_MARGIN = 1.1  # for fragmentation, and for the recipe's further per-token tensors
_EXPERT_MARGIN = 1.3  # real tokens may crowd on one rank's experts
_SPARE_BYTES = GIB  # for the communicators and buffers that appear with the first optimizer step and weight sync
_SHRINK = 0.75
_TOKEN_STEP = 256


def proven_micro_batch(learner: Learner, wanted: int, smallest: int, sequence: int, first: int | None = None) -> int:
    """Return the most tokens, from `smallest` to `wanted`, with which a backward pass fits. Collective.

    `sequence` is the length of the longest sample. `first` is the size of the first pass, which nothing guards; by
    default it relies on an estimate that `wanted` fits. Weights and random state stay as they are.
    """
    if wanted <= smallest:
        return smallest
    tokens = first or max(wanted // _FIRST_FRACTION, smallest)
    with trial_learner(learner) as trial:
        peak = _peak_bytes(trial, tokens, sequence)
        while tokens < wanted:
            larger = _largest_with_room(trial, peak / tokens, tokens, min(2 * tokens, wanted))
            if larger == tokens:
                break
            tokens = larger
            peak = _peak_bytes(trial, tokens, sequence)
        return _largest_with_room(trial, peak / tokens, smallest, tokens)


def _largest_with_room(learner: Learner, bytes_per_token: float, fewest: int, most: int) -> int:
    """Return the most tokens for which all ranks can allocate their bytes, or else `fewest`. Collective."""
    margin = _EXPERT_MARGIN if learner.arch.experts else _MARGIN
    tokens = most
    while tokens > fewest:
        if all(learner.mesh.gather(has_room_for(int(margin * bytes_per_token * tokens) + _SPARE_BYTES))):
            return tokens
        tokens = int(tokens * _SHRINK) // _TOKEN_STEP * _TOKEN_STEP
    return fewest


def _peak_bytes(learner: Learner, tokens: int, sequence: int) -> int:
    """Run backward passes over the worst micro-batches of this size; return the most memory that they took."""
    learner.policy.zero_grad()
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    learner.backward(_fullest(learner, tokens, prompt=1, response=sequence - 1, shares=False))
    if learner.share_prompts and sequence > 2 * KEYS_PER_TOKEN:  # short branches repeat the most keys
        response = sequence // (2 * KEYS_PER_TOKEN)
        learner.backward(_fullest(learner, tokens, prompt=sequence - response, response=response, shares=True))
    return torch.cuda.max_memory_allocated() - before


def _fullest(learner: Learner, tokens: int, prompt: int, response: int, shares: bool) -> RankMinibatch:
    """Return a micro-batch of `tokens`, of random responses to one prompt, as often as a pipeline holds it."""
    random = np.random.default_rng(0)
    prompt_ids = random.integers(learner.arch.vocab_size, size=prompt)
    repeated = 0 if shares else prompt  # of the prompt's tokens, for each response
    count, rest = divmod(tokens - prompt + repeated, repeated + response)
    lengths = [response] * count
    if rest > repeated:
        lengths.append(rest - repeated)
    pairs = [(prompt_ids, random.integers(learner.arch.vocab_size, size=length)) for length in lengths]
    batch = replace(build_demonstration_batch(pairs), prompt_index=torch.zeros(len(pairs), dtype=torch.int64))
    in_flight = learner.mesh.pp_size * len(learner.policy.chunks)
    weights = torch.full((len(pairs),), 1 / tokens, dtype=torch.float64)
    return RankMinibatch(batch, [[*range(len(pairs))]] * in_flight, shares, weights)
