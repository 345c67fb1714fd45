"""Lay preference pairs out as a Batch: sequence 2 i is the chosen response of pair i, and 2 i + 1 the rejected one."""

from collections.abc import Sequence
from itertools import chain

import numpy as np
import torch

from megarl.batch import Batch, build_demonstration_batch, token_positions
from megarl.data.sft.pairs import Pair


def build_pair_batch(pairs: Sequence[Pair], reference: np.ndarray | None = None) -> Batch:
    """Return the batch, with advantages of 1 on chosen and -1 on rejected tokens.

    `reference`, f64[N, 2], has the reference's log-prob of each response. The loss reads only the sum over a response's
    `old_logprobs`, so each of its tokens gets an equal share.
    """
    responses = [response for pair in pairs for response in pair]
    batch = build_demonstration_batch(
        [[*chain.from_iterable(response.contexts)] for response in responses],
        [response.images for response in responses],
    )
    sequence = batch.sequence_of_token
    batch.prompt_index = torch.arange(len(responses)) // 2
    batch.advantages = torch.where(sequence % 2 == 0, 1.0, -1.0)
    lengths = torch.tensor([sum(map(len, parts)) for response in responses for parts in response.contexts])
    if len(lengths) > len(responses):
        batch.parents = token_positions(batch.cu_seqlens) - 1
        batch.parents[lengths.cumsum(0) - lengths] = -1
    if reference is not None:
        shares = torch.from_numpy(reference).flatten() / batch.response_tokens
        batch.old_logprobs = shares.float()[sequence] * batch.mask
    return batch
