"""Prefix trees and M-RoPE in Transformer Engine's attention.

A shared prefix passes through all GEMMs once. Only its keys and values are repeated, in front of those of each segment
that continues it, and the causal mask is aligned to the bottom right, so that the segment's queries see them.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum
from typing import Any

import torch
from megatron.core.packed_seq_params import PackedSeqParams
from megatron.core.parallel_state import get_context_parallel_world_size

from megarl.data.packing import context_parts
from megarl.learner.modules.packed import PackedSequences
from megarl.ops.transfer import upload

Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class _MaskType(Enum):
    """Megatron's AttnMaskType lacks this one, and hands a member's name on to Transformer Engine."""

    padding_causal_bottom_right = 1


@dataclass
class _OneSequence(PackedSeqParams):
    """What RoPE is told: it restarts positions at every boundary, so it gets none, and each token's own angles."""

    packed: PackedSequences | None = None


def support_shared_prompts(layers: Iterable[Any]) -> None:
    for layer in layers:
        layer.self_attention.register_forward_pre_hook(_with_positions, with_kwargs=True)
        layer.self_attention.core_attention.register_forward_pre_hook(_with_prompts, with_kwargs=True)


def _with_positions(_: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments | None:
    packed = kwargs["packed_seq_params"]
    table = kwargs["rotary_pos_emb"]  # f32[positions, 1, 1, D]; None: the layer makes its angles
    if packed is None or table is None or packed.prefix is None and packed.mrope is None:
        return None
    angles = table[packed.positions] if packed.mrope is None else _mrope_angles(table, packed)
    ends = upload(packed.ends[[0, -1]].to(torch.int32), packed.positions.device)
    whole = _OneSequence(qkv_format="thd", cu_seqlens_q=ends, cu_seqlens_kv=ends, packed=packed)
    return args, kwargs | {"packed_seq_params": whole, "rotary_pos_emb": angles}


def _mrope_angles(table: torch.Tensor, packed: PackedSequences) -> torch.Tensor:
    """Under context parallelism, RoPE takes a rank's angles from where its two pieces of one sequence would be."""
    assert packed.mrope is not None
    positions = packed.mrope
    if (ranks := get_context_parallel_world_size()) > 1:
        taken = context_parts(packed.ends[[0, -1]], ranks).flatten()
        positions = positions[packed.dealt[upload(taken.argsort(), positions.device)]]
    return table.gather(0, positions.repeat(1, 2)[:, None, None])


def _with_prompts(_: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments | None:
    whole = kwargs["packed_seq_params"]
    packed = whole.packed if isinstance(whole, _OneSequence) else whole
    if packed is None or packed.prefix is None:
        return None if packed is whole else (args, kwargs | {"packed_seq_params": packed})
    query, key, value, *rest = args
    tokens, ends = packed.keys
    sequences = PackedSeqParams(
        qkv_format="thd",
        cu_seqlens_q=packed.cu_seqlens_q,
        cu_seqlens_kv=ends,
        max_seqlen_q=packed.max_seqlen_q,
        max_seqlen_kv=packed.max_seqlen_kv,
    )
    changed = {"packed_seq_params": sequences, "attn_mask_type": _MaskType.padding_causal_bottom_right}
    return (query, key[tokens], value[tokens], *rest), kwargs | changed
