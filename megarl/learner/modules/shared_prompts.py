"""Prefix trees and M-RoPE in Transformer Engine's attention."""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import Any

import torch
from megatron.core.packed_seq_params import PackedSeqParams
from megatron.core.parallel_state import get_context_parallel_world_size
from torch import Tensor

from megarl.batches.packing import context_parts
from megarl.learner.modules.layers import ContextExchange
from megarl.learner.modules.packed import PackedSequences
from megarl.learner.modules.varlen import attend_to_tree
from megarl.ops.transfer import upload
from megarl.runtime.libraries.patches import patch, patched

Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class _MaskType(Enum):
    """Megatron's AttnMaskType lacks the first, and hands a member's name on to Transformer Engine."""

    padding_causal_bottom_right = 1
    padding_causal = 2


@dataclass
class _OneSequence(PackedSeqParams):
    """What RoPE is told: it restarts positions at every boundary, so it gets none, and each token's own angles."""

    packed: PackedSequences | None = None


def support_shared_prompts(layers: Iterable[Any]) -> None:
    for layer in layers:
        core = getattr(layer.self_attention, "core_attention", None)
        if core is None:  # a recurrent layer, or an MLP alone
            continue
        layer.self_attention.register_forward_pre_hook(_with_positions, with_kwargs=True)
        patch(core, "TEDotProductAttention.forward", partial(_attend, core))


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
        positions = positions[packed.context_parallel_order[upload(taken.argsort(), positions.device)]]
    return table.gather(0, positions.repeat(1, 2)[:, None, None])


def _attend(core: Any, query: Tensor, key: Tensor, value: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    whole = kwargs["packed_seq_params"]
    packed = whole.packed if isinstance(whole, _OneSequence) else whole
    if packed is None or packed.prefix is None:
        return type(core).forward(core, query, key, value, *args, **kwargs | {"packed_seq_params": packed})
    heads = ContextExchange(core.config, query.size(1), packed)  # ring attention has no bottom-right mask
    query, key, value = (heads.of_all_tokens(x) for x in (query, key, value))
    output = attend_locally(core, query, key, value, packed)
    return heads.of_own_tokens(output.unflatten(1, (query.size(1), -1))).flatten(1)


def attend_locally(core: Any, query: Tensor, key: Tensor, value: Tensor, packed: PackedSequences) -> Tensor:
    """Attend without other ranks, with any number of heads: query [T, n, D], key and value [T, g, D] -> [T, n D]."""
    mask = _MaskType.padding_causal if packed.prefix is None else _MaskType.padding_causal_bottom_right

    def kernel(query: Tensor, key: Tensor, value: Tensor, sequences: PackedSeqParams) -> Tensor:
        return type(core).forward(core, query, key, value, None, attn_mask_type=mask, packed_seq_params=sequences)

    with (
        patched(core, "DotProductAttention.cp_group", None),
        patched(core, "DotProductAttention.num_gqa_groups_per_partition", key.size(1)),
    ):
        if packed.prefix is None:
            return kernel(query, key, value, packed)
        return attend_to_tree(kernel, query, key, value, packed)
