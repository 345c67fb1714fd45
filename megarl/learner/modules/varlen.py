"""Attention kernels for packed sequences: torch's FlashAttention, and how any such kernel computes a prefix tree.

A shared prefix passes through all GEMMs once. Only its keys and values are repeated, in front of those of each segment
that continues it, and the causal mask is aligned to the bottom right, so that the segment's queries see them. The
backward pass gathers them again, so a layer saves each token's key and value once.
"""

from collections.abc import Callable
from functools import partial

import torch
import torch.nn.functional as F
from megatron.core.packed_seq_params import PackedSeqParams
from torch import Tensor

from megarl.learner.modules.packed import PackedSequences
from megarl.ops.regather import Rows, SavedTensors

Kernel = Callable[[Tensor, Tensor, Tensor, PackedSeqParams], Tensor]  # of query, key, value and their sequences


def flash_attention(
    query: Tensor, key: Tensor, value: Tensor, packed: PackedSequences, scale: float, window: int | None
) -> Tensor:
    """query [T, n, D], key [T, g, D] and value [T, g, V] in bf16 -> [T, n, V]

    FlashAttention 2 aligns a causal mask and a window to the bottom right (its mask.h), as a tree needs. For such masks
    torch 2.13 and 2.14 choose no other backend.
    """
    from torch.nn.attention import varlen  # it imports Dynamo, which a run on CPUs does without

    def kernel(query: Tensor, key: Tensor, value: Tensor, sequences: PackedSeqParams) -> Tensor:
        output = varlen.varlen_attn(
            query,
            key,
            value,
            sequences.cu_seqlens_q,
            sequences.cu_seqlens_kv,
            sequences.max_seqlen_q,
            sequences.max_seqlen_kv,
            scale=scale,
            window_size=(window - 1 if window else -1, 0),
            enable_gqa=True,
        )
        assert isinstance(output, Tensor)
        return output

    value_features, features = value.size(-1), -(-query.size(-1) // 8) * 8  # it takes one head size, a multiple of 8
    query, key, value = (
        x if x.size(-1) == features else F.pad(x, (0, features - x.size(-1))) for x in (query, key, value)
    )
    if packed.prefix is None:
        output = kernel(query.contiguous(), key.contiguous(), value.contiguous(), packed)
    else:
        output = attend_to_tree(kernel, query, key, value, packed)
    return output if value_features == features else output[..., :value_features]


def attend_to_tree(kernel: Kernel, query: Tensor, key: Tensor, value: Tensor, packed: PackedSequences) -> Tensor:
    """Run the kernel for each of the tree's `calls`, and join the outputs."""
    sources, sizes, outputs = (Rows(key), Rows(value)), [call.queries for call in packed.calls], []
    queries = query.split(sizes) if len(sizes) > 1 else [query]
    with (saved := SavedTensors()):
        for call, of_call in zip(packed.calls, queries, strict=True):
            gather = partial(_gathered, sources, call.keys)
            gathered = gather()
            outputs.append(kernel(of_call.contiguous(), gathered[0], gathered[1], call.sequences))
            saved.discard(gathered, gather)
            del gathered
        if len(outputs) == 1:
            return outputs[0]
        output = torch.cat(outputs)  # the next GEMM saves it, so the kernels needn't keep its parts
        saved.discard(outputs, partial(output.detach().split, sizes))
    return output


def _gathered(sources: tuple[Rows, ...], index: Tensor) -> list[Tensor]:
    return [rows[index] for rows in sources]
