"""The sequences that a teacher scores in self-distillation: each one's teacher prompt, and then its own response."""

import numpy as np
import torch
from torch import Tensor

from megarl.batch import Batch, build_flat_batch, concatenate, token_positions


def teacher_batch(batch: Batch, chosen: Tensor) -> tuple[Batch, Tensor]:
    """Return the teacher's batch of the `chosen` sequences (bool[S]), which have teacher prompts and no branches.

    The second result, i64[N], is the index in `batch` of each token in the teacher's loss mask. Sequences with equal
    teacher prompts get the same `prompt_index`, so that they can share the prompt.
    """
    numbers: dict[bytes, int] = {}
    parts, prompt_index = [], []
    tokens, starts, ends = batch.tokens.numpy(), batch.cu_seqlens[:-1] + batch.prompt_lengths, batch.cu_seqlens[1:]
    for sequence in chosen.nonzero().flatten().tolist():
        prompt = (batch.teacher_prompts or [])[sequence]
        assert prompt is not None
        prompt_index.append(numbers.setdefault(prompt.tobytes(), len(numbers)))
        parts += [prompt, tokens[starts[sequence] : ends[sequence]]]
    lengths = np.array([len(part) for part in parts], np.int64)
    indices = torch.tensor(prompt_index, dtype=torch.int64)
    teacher = build_flat_batch(concatenate(parts, np.int32), lengths, torch.zeros(len(indices)), indices)

    sequence_of_token = batch.sequence_of_token
    is_copied = chosen[sequence_of_token] & (
        token_positions(batch.cu_seqlens) >= batch.prompt_lengths[sequence_of_token]
    )
    is_response = teacher.mask > 0
    teacher.mask.masked_scatter_(is_response, batch.mask[is_copied])
    if batch.inputs is not None:
        teacher.inputs = teacher.tokens.masked_scatter(is_response, batch.inputs[is_copied])
    if batch.grammar_index is not None:
        unconstrained = batch.grammar_index.new_zeros(len(is_response))
        teacher.grammar_index = unconstrained.masked_scatter_(is_response, batch.grammar_index[is_copied])
        teacher.grammar_masks = batch.grammar_masks
    return teacher, (is_copied & (batch.mask > 0)).nonzero().flatten()
