"""FlashAttention 2 to 4 and its RoPE, Triton attention, KV cache writes, and FlashInfer's gated delta net prefill."""

import itertools
import os
from types import SimpleNamespace

import torch

from emulated_gpu.engine import module
from emulated_gpu.engine.fp8 import to_fp8
from emulated_gpu.engine.kernels import kernel

DECODED_TOKENS = "EMULATED_MLA_DECODE_TOKENS"  # the longest query that MLA's decode path takes; vLLM's is 512


def _write(cache, slots, new):
    """Negative slots are padding."""
    rows = (slots >= 0).nonzero()[:, 0]
    cache[slots[rows] // cache.size(1), slots[rows] % cache.size(1)] = new[rows]


@kernel("key_cache", "value_cache")
def reshape_and_cache_flash(key, value, key_cache, value_cache, slots, cache_dtype, key_scale, value_scale):
    for new, cache, scale in ((key, key_cache, key_scale), (value, value_cache, value_scale)):
        _write(cache, slots, new if cache_dtype == "auto" else to_fp8(new, scale).view(cache.dtype))


@kernel("cache")
def concat_and_cache_mla(latent, rotated, cache, slots, cache_dtype, scale, skip_scale=False):
    assert cache_dtype == "auto", "MLA with an FP8 cache has no stand-in"
    _write(cache, slots, torch.cat([latent, rotated], -1))


def _paged(cache, blocks, length):
    """Return f32[length, heads, features] of one sequence. torch can't index FP8 tensors, only their bytes."""
    places = torch.arange(length)
    found = cache.view(torch.uint8)[blocks[places // cache.size(1)].long(), places % cache.size(1)]
    return found.view(cache.dtype).float()


@kernel("out")
def cp_gather_cache(cache, out, table, starts, sequences, firsts):
    """Copy each sequence's cached latents, from its place `firsts[i]` on, into its rows of `out`."""
    for i, (start, end) in enumerate(itertools.pairwise(starts[: sequences + 1].tolist())):
        first = 0 if firsts is None else int(firsts[i])
        out[start:end] = _paged(cache, table[i], first + end - start)[first:]


def gather_and_maybe_dequant_cache(cache, out, table, starts, sequence_of_token, tokens, cache_dtype, scale, firsts):
    """Gather the cached context for MLA's prefill. With decode context parallelism, vLLM calls cp_gather_cache."""
    assert cache_dtype == "auto", "MLA with an FP8 cache has no stand-in"
    cp_gather_cache(cache, out, table, starts, len(starts) - 1, firsts)


@kernel("out", "lse")
def attend(out, lse, q, k, v, q_v, starts, k_starts, lengths, table, descales, scale, causal, window, sinks, cp=None):
    """One sequence at a time. `q_v`: MLA's queries for the latent, which is both values and a part of the keys.

    `cp`: (size, rank, whole lengths), if this worker has only every size-th key.
    """
    assert all(x is None or (x == 1).all() for x in descales), "FP8 scales other than 1 have no stand-in"
    for i, (first, last) in enumerate(itertools.pairwise(starts.tolist())):
        if first == last:
            continue
        if table is None:
            keys, values = (x[k_starts[i] : k_starts[i + 1]].float() for x in (k, v))
        else:
            keys, values = (_paged(x, table[i], int(lengths[i])) for x in (k, v))
        keys, values = (x.repeat_interleave(q.size(1) // x.size(1), 1) for x in (keys, values))
        scores = torch.einsum("qhd,khd->hqk", q[first:last].float(), keys)
        if q_v is not None:
            scores += torch.einsum("qhd,khd->hqk", q_v[first:last].float(), values)
        size, rank, length = (cp[0], cp[1], int(cp[2][i])) if cp else (1, 0, len(keys))
        behind = torch.arange(first - last, 0)[:, None] + length - (torch.arange(len(keys)) * size + rank)
        scores = (scores * scale).masked_fill((behind < 0) & causal | (behind > window) & (window >= 0), -torch.inf)
        sink = torch.full((len(scores),), -torch.inf) if sinks is None else sinks.float()
        scores = torch.cat([scores, sink[:, None, None].expand(-1, last - first, 1)], -1)
        shares = scores.softmax(-1).masked_fill(scores.isneginf().all(-1, keepdim=True), 0)  # of an empty shard
        out[first:last] = torch.einsum("hqk,khd->qhd", shares[..., :-1], values)
        lse[:, first:last] = scores.logsumexp(-1)


def _new_lse(q):
    return q.new_empty(q.size(1), q.size(0), dtype=torch.float32)


@kernel("out")
def merge_attn_states(out, out_lse, first, first_lse, second, second_lse, with_context, scale):
    """Join the attention to two sets of keys, either of which may be empty."""
    assert out_lse is None and with_context is None and scale is None, "these have no stand-in"
    shares = torch.stack([first_lse, second_lse]).softmax(0).mT[..., None]
    out.copy_((torch.stack([first, second]) * shares).sum(0))


FLASH_PARAMETERS = """q k v k_new v_new q_v out starts k_starts new_starts q_lengths lengths longest_q longest_k table
    batch_index left_padding cos sin rotary_lengths q_descale k_descale v_descale scale causal window right_window
    softcap interleaved metadata splits pack_gqa margin sinks cp_size cp_rank cp_lengths"""


def flash_attention_3(*args):
    of = SimpleNamespace(**dict(zip(FLASH_PARAMETERS.split(), args, strict=True)))
    assert not of.softcap, "soft caps have no stand-in"
    out = of.q.new_empty(*of.q.shape[:2], of.v.size(-1)) if of.out is None else of.out
    sequences, descales = (of.starts, of.k_starts, of.lengths, of.table), [of.q_descale, of.k_descale, of.v_descale]
    attend(
        out,
        lse := _new_lse(of.q),
        of.q,
        of.k,
        of.v,
        of.q_v,
        *sequences,
        descales,
        of.scale,
        of.causal,
        of.window,
        of.sinks,
        [of.cp_size, of.cp_rank, of.cp_lengths] if of.cp_size > 1 else None,
    )
    return out, lse, None, None


def flash_attention_2(q, k, v, out, starts, k_starts, lengths, _, table, slopes, *rest):
    _, _, _, scale, _, causal, window, _, softcap, *_ = rest
    assert not softcap and slopes is None and k.dtype == q.dtype, "these have no stand-in"
    out = torch.empty_like(q) if out is None else out
    attend(out, lse := _new_lse(q), q, k, v, None, starts, k_starts, lengths, table, [], scale, causal, window, None)
    return out, lse


def flash_attention_4(q, k, v, out, cu_seqlens_q, cu_seqlens_k, seqused_k, page_table, softmax_scale, causal, **rest):
    """What vLLM 0.36 uses for Gemma 4's heads of two sizes."""
    assert not rest["softcap"] and rest["mask_mod"] is None and k.dtype == q.dtype, "these have no stand-in"
    out, window = torch.empty_like(q) if out is None else out, rest["window_size_left"]
    sequences, window = (cu_seqlens_q, cu_seqlens_k, seqused_k, page_table), -1 if window is None else window
    attend(out, lse := _new_lse(q), q, k, v, None, *sequences, [], softmax_scale, causal, window, None)
    return out, lse, None, None, None


def apply_rotary_emb(x, cos, sin, interleaved):
    """FlashAttention's RoPE, which vision encoders use, in fp32. x: [batch, tokens, heads, features]."""
    assert not interleaved, "it has no stand-in"
    (first, second), cos, sin = x.float().chunk(2, -1), cos[:, None].float(), sin[:, None].float()
    return torch.cat([first * cos - second * sin, second * cos + first * sin], -1).to(x.dtype)


def triton_attention(q, k, v, out, cu_seqlens_q, seqused_k, block_table, softmax_scale, causal, window_size, **rest):
    """What vLLM uses in fp32; Triton's interpreter would take a second for each token."""
    assert not rest["softcap"] and rest["alibi_slopes"] is None and k.dtype == q.dtype, "these have no stand-in"
    sequences = (cu_seqlens_q, None, seqused_k, block_table)
    attend(out, _new_lse(q), q, k, v, None, *sequences, [], softmax_scale, causal, window_size[0], rest["sinks"])


def triton_mla_decode(q, k, v, out, lse, table, lengths, _partial_sums, _splits, scale, _page, is_mla, **_scales):
    """What vLLM uses for MLA before sm90, with one query for each row. `v` is a view of the latent in `k`."""
    assert is_mla and k.dtype == q.dtype, "these have no stand-in"
    starts = torch.arange(len(q) + 1, device=q.device)
    attend(out, lse.T, q, k, v, None, starts, None, lengths, table, [], scale, False, -1, None)


@kernel("out", "states")
def delta_rule(out, states, q, k, v, decay, beta, starts):
    """Token by token. `states`: f32[sequences, heads, value features, key features]."""
    q, k = (x.float().repeat_interleave(v.size(1) // x.size(1), 1) for x in (q, k))
    for state, (first, last) in zip(states, itertools.pairwise(starts.tolist()), strict=True):
        for t in range(first, last):
            state *= decay[t, :, None, None]
            error = v[t].float() - torch.einsum("hvk,hk->hv", state, k[t])
            state += torch.einsum("hv,hk->hvk", error * beta[t, :, None], k[t])
            out[t] = torch.einsum("hvk,hk->hv", state, q[t]) * k.size(-1) ** -0.5


def chunk_gated_delta_rule(q, k, v, g, beta, initial_state, output_final_state, cu_seqlens, backend):
    out, states = torch.empty_like(v), initial_state.clone()
    delta_rule(out, states, q, k, v, g, beta, cu_seqlens)
    return (out, states) if output_final_state else out


def install():
    from vllm.v1.attention.backends import triton_attn
    from vllm.v1.attention.backends.mla import triton_mla

    triton_mla.decode_attention_fwd = triton_mla_decode
    triton_attn.unified_attention = triton_attention
    triton_attn.triton_reshape_and_cache_flash = reshape_and_cache_flash
    if DECODED_TOKENS in os.environ:
        from vllm.v1.attention.backends.mla.flashattn_mla import FlashAttnMLAMetadataBuilder

        FlashAttnMLAMetadataBuilder.reorder_batch_threshold = int(os.environ[DECODED_TOKENS])
    ops = torch.ops
    ops._C_cache_ops.reshape_and_cache_flash = reshape_and_cache_flash
    ops._C_cache_ops.concat_and_cache_mla = concat_and_cache_mla
    ops._C_cache_ops.cp_gather_cache = cp_gather_cache
    ops._C_cache_ops.gather_and_maybe_dequant_cache = gather_and_maybe_dequant_cache
    ops._C.merge_attn_states = merge_attn_states
    ops._vllm_fa2_C.varlen_fwd = flash_attention_2
    ops._vllm_fa3_C.fwd = flash_attention_3
    ops._vllm_fa3_C.get_scheduler_metadata = lambda *_: torch.zeros(1, dtype=torch.int32, device="cuda")
    module("flashinfer.gdn_prefill", chunk_gated_delta_rule=chunk_gated_delta_rule)
    module("vllm.vllm_flash_attn.cute.interface", _flash_attn_fwd=flash_attention_4)
    module("vllm.vllm_flash_attn.layers.rotary", apply_rotary_emb=apply_rotary_emb)
