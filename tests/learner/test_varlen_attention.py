"""The work that megarl's own attention gives torch's FlashAttention, beside that of the path with dense masks."""

from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from torch.nn.attention import varlen

from megarl.batches.packing import segment_positions
from megarl.batches.prefix_tree import KEYS_PER_TOKEN
from megarl.learner.modules.layers import RotaryAttention
from megarl.learner.modules.packed import PackedSequences
from megarl.learner.modules.varlen import flash_attention

HEADS, GROUPS = 2, 1


def tree_of(groups):
    """groups: (the prompt's tokens, those of each response)"""
    lengths, prefix = [], []
    for prompt, responses in groups:
        prefix += [-1, *[len(lengths)] * len(responses)]
        lengths += [prompt, *responses]
    return PackedSequences.of(
        F.pad(torch.tensor(lengths).cumsum(0), (1, 0)).int(), torch.tensor(prefix), torch.device("cpu")
    )


def short_math():
    lengths = torch.randint(100, 400, (7, 8), generator=torch.Generator().manual_seed(0))
    return tree_of((60 + 10 * group, responses) for group, responses in enumerate(lengths.tolist()))


def pairs_of(queries, keys, window=None):
    """Count the pairs under a causal mask that is aligned to the bottom right."""
    return int(torch.arange(keys - queries + 1, keys + 1).clamp(max=window or keys).sum())


@pytest.mark.parametrize("window", [None, 1024])
@pytest.mark.parametrize("packed", [short_math(), tree_of([(6000, [2000] * 8)])], ids=["short math", "long prompt"])
def test_flash_attention_gets_only_the_pairs_that_are_needed(monkeypatch, packed, window):
    tokens, flash_pairs, masked_pairs = int(packed.ends[-1]), [], []
    query, key, value = (torch.zeros(tokens, heads, 8) for heads in (HEADS, GROUPS, GROUPS))

    def flash(query, key, value, query_ends, key_ends, *_, window_size, **__):
        assert key.size(1) == GROUPS and len(query) == query_ends[-1] and len(key) <= KEYS_PER_TOKEN * tokens
        sequences = zip(query_ends.diff().tolist(), key_ends.diff().tolist(), strict=True)
        flash_pairs.append(sum(pairs_of(*lengths, window_size[0] + 1) for lengths in sequences))
        return torch.zeros_like(query)

    def masked(query, key, value, mask, **_):
        rows, _, queries, _ = query.shape
        masked_pairs.append(rows * (pairs_of(queries, queries) if mask is None else queries * key.size(2)))
        return torch.zeros_like(query)

    monkeypatch.setattr(varlen, "varlen_attn", flash)
    monkeypatch.setattr(F, "scaled_dot_product_attention", masked)
    flash_attention(query, key, value, packed, 1.0, window)
    config = SimpleNamespace(window_size=window and (window - 1, 0), window_attn_skip_freq=None, softmax_type="vanilla")
    config.rotary_inv_freq = config.rotary_inv_freq_of_windows = config.no_rope_freq = None
    RotaryAttention(config, 1).attend_locally(query, key, value, packed, sinks=None)

    needed = int((segment_positions(packed.ends, packed.prefix) + 1).clamp(max=window or tokens).sum())
    for name, pairs in (("FlashAttention", flash_pairs), ("masked", masked_pairs)):
        print(f"{name}: {len(pairs)} calls, {sum(pairs) / needed:.2f} times the needed pairs")
    assert sum(flash_pairs) == needed < sum(masked_pairs) and len(flash_pairs) < len(masked_pairs)
