"""Qwen4's sparse attention: a frozen indexer selects the keys of each query.

Under context parallelism a rank keeps its own queries, and gathers all keys and values, of which there are few heads.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from megatron.core.tensor_parallel.mappings import gather_from_sequence_parallel_region
from megatron.core.transformer.attention import SelfAttention
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor

from megarl.learner.modules.contexts import Contexts, of_all_ranks
from megarl.learner.modules.layers import ContextExchange, RotaryAttention
from megarl.learner.modules.packed import PackedSequences
from megarl.models.families.qwen4 import Indexer
from megarl.ops.nvfp4 import round_to_nvfp4
from megarl.ops.rotary import Angles, rotate, rotated_pair
from megarl.ops.sparse_attention import sparse_attention
from megarl.ops.transfer import upload
from megarl.runtime.libraries.patches import expect

SCORES = 1 << 25  # that the indexer holds at a time
LISTS = 4096  # queries whose lists of keys are made at a time
Select = Callable[[Contexts], tuple[Tensor, Tensor]]  # -> the `listed` and `counts` of sparse_attention


class IndexedAttention(SelfAttention):
    """Self-attention that hands its input to the indexer. Its core must be SparseAttention."""

    def __init__(self, config: TransformerConfig, *args: Any, indexer: Indexer, **kwargs: Any) -> None:
        expect("Attention._get_core_attention_extra_kwargs")
        super().__init__(config, *args, **kwargs)
        self.indexer = KeySelection(config, indexer)

    def _get_core_attention_extra_kwargs(self, hidden_states: Tensor, *_: Any, **__: Any) -> dict[str, Any]:
        return {"select": partial(self.indexer.select, hidden_states), "most_keys": self.indexer.sizes.most_keys}


class SparseAttention(RotaryAttention):
    """Two attributes of the config change it. With `rounds_cache`, keys and values are rounded as in the engines' NVFP4
    cache. With `is_smooth`, for finite differences, they are neither rounded nor selected."""

    def forward(  # type: ignore[override]
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        attention_mask: Tensor | None = None,
        packed_seq_params: PackedSequences | None = None,
        *,
        select: Select,
        most_keys: int,
        **_: Any,
    ) -> Tensor:
        """The shapes are those of RotaryAttention."""
        packed, config, tokens = packed_seq_params, self.config, query.shape[:-2]
        contexts = packed.contexts if packed else Contexts.padded(*tokens)
        positions = upload(contexts.positions, query.device).view(*tokens, 1)
        query, key = rotate(query, key, Angles.of(positions, upload(self.inv_freq, query.device), query.dtype))
        if config.rounds_cache and not config.is_smooth:
            key, value = round_to_nvfp4(key), round_to_nvfp4(value)
        if contexts.longest <= most_keys or config.is_smooth:
            return self._attend_to_all(query, key, value, packed).flatten(-2)
        key, value = (of_all_ranks(x.flatten(0, -3)) for x in (key, value))
        output = sparse_attention(query.flatten(0, -3), key, value, *select(contexts), config.softmax_scale)
        return output.view(*tokens, -1)

    def _attend_to_all(self, query: Tensor, key: Tensor, value: Tensor, packed: PackedSequences | None) -> Tensor:
        if packed is None:
            return self.attend_padded(query, key, value)
        heads = ContextExchange(self.config, query.size(1), packed)
        query, key, value = (heads.of_all_tokens(x) for x in (query, key, value))
        return heads.of_own_tokens(self.attend_locally(query, key, value, packed, sinks=None))


class KeySelection(torch.nn.Module):
    """The indexer. No gradient passes a selection, so its weights are buffers; each tensor-parallel rank has all."""

    index_weight: Tensor
    index_query_norm: Tensor
    index_key_norm: Tensor

    def __init__(self, config: TransformerConfig, sizes: Indexer) -> None:
        super().__init__()
        self.config, self.sizes = config, sizes
        self.register_buffer("index_weight", torch.zeros(sizes.features, config.hidden_size))
        self.register_buffer("index_query_norm", torch.zeros(sizes.head_dim))
        self.register_buffer("index_key_norm", torch.zeros(sizes.head_dim))

    @torch.no_grad()
    def select(self, hidden: Tensor, contexts: Contexts) -> tuple[Tensor, Tensor]:
        """hidden [S or S/tp, B, H] -> the rows of each token's keys, i32[L, most keys], and their number, i32[L]"""
        sizes, device = self.sizes, hidden.device
        projected = F.linear(hidden, self.index_weight)
        if self.config.sequence_parallel:
            projected = gather_from_sequence_parallel_region(projected)
        projected = projected.flatten(0, 1).unflatten(1, (-1, sizes.head_dim))
        positions, rows = upload(contexts.positions, device), upload(contexts.rows.int(), device)
        queries = self._normed_and_rotated(projected[:, :-1], self.index_query_norm, positions)
        keys = of_all_ranks(projected[:, -1])

        listed = _first_keys(rows, upload(contexts.starts, device), positions, sizes.most_keys)
        for start, tokens in contexts.by_context:
            choosing = tokens[contexts.positions[tokens] >= sizes.most_keys]
            if not len(choosing):
                continue
            context = rows[start : start + int(contexts.positions[choosing[-1]]) + 1]
            blocks = self._block_keys(keys, context)
            for part in choosing.split(min(max(SCORES // (sizes.heads * len(blocks)), 1), LISTS)):
                whole_blocks = (int(contexts.positions[part[-1]]) + 1) // sizes.block
                part = upload(part, device)
                listed[part] = context[self._best_positions(queries[part], positions[part], blocks[:whole_blocks])]
        return listed, torch.minimum(positions + 1, sizes.budget + (positions + 1) % sizes.block).int()

    def _block_keys(self, keys: Tensor, context: Tensor) -> Tensor:
        """Return f32[blocks, D] for a context's whole blocks: the mean key, at the position of the first token."""
        block = self.sizes.block
        count = len(context) // block
        means = keys[context[: count * block]].view(count, block, -1).float().mean(1, keepdim=True).to(keys.dtype)
        firsts = torch.arange(count, device=keys.device) * block
        return self._normed_and_rotated(means, self.index_key_norm, firsts)[:, 0].float()

    def _best_positions(self, queries: Tensor, positions: Tensor, blocks: Tensor) -> Tensor:
        """queries [q, heads, D] at i64[q] -> i64[q, most keys]: the best blocks' tokens in order, then the last ones"""
        block, device = self.sizes.block, queries.device
        whole_blocks = (positions[:, None] + 1) // block
        scores = (queries.float() @ blocks.T).relu_().sum(1)
        scores.masked_fill_(torch.arange(len(blocks), device=device) >= whole_blocks, -torch.inf)
        best = scores.topk(self.sizes.budget // block, sorted=False).indices.sort().values
        tokens = torch.cat([best, whole_blocks], 1)[..., None] * block + torch.arange(block, device=device)
        return tokens.flatten(1)[:, :-1].minimum(positions[:, None])

    def _normed_and_rotated(self, x: Tensor, weight: Tensor, positions: Tensor) -> Tensor:
        """x [N, heads, D] at the positions i64[N]"""
        x = F.rms_norm(x.float(), weight.shape, weight.float() + 1, self.config.layernorm_epsilon).to(x.dtype)
        cos, sin = Angles.of(positions[:, None], upload(self.config.rotary_inv_freq, x.device), x.dtype)
        return rotated_pair(x.float(), x[:, :0], cos, sin, inverse=False)[0].to(x.dtype)  # rounded once, as in vLLM


def _first_keys(rows: Tensor, starts: Tensor, positions: Tensor, width: int) -> Tensor:
    """Return i32[L, width]: the rows of the first tokens of each token's context, which is all that early ones see."""
    listed, columns = rows.new_empty(len(starts), width), torch.arange(width, device=rows.device)
    for lists, start, position in zip(*(x.split(LISTS) for x in (listed, starts, positions)), strict=True):
        lists.copy_(rows[start[:, None] + columns.minimum(position[:, None])])
    return listed
