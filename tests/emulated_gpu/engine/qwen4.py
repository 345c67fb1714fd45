"""What Qwen4 needs beyond vLLM's own Triton kernels: the indexer's top-k, and neither CuTe DSL nor FlashInfer."""

import sys
from importlib.util import find_spec
from pathlib import Path

import torch

from emulated_gpu.engine import module
from emulated_gpu.engine.kernels import kernel

OPS = "vllm.models.qwen4_exp.nvidia.ops"
E2M1 = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6])


@kernel("out")
def topk(logits, visible, out, workspace, k, width):
    out.fill_(-1)
    for row, count in enumerate(visible.tolist()[: len(logits)]):
        chosen = logits[row, :count].topk(min(k, count)).indices.sort().values
        out[row, : len(chosen)] = chosen.int()


def _decoded(rows):
    """u8[..., 144] -> f32[..., 256]: two E2M1 numbers in each byte, the first in its low bits, then their scales."""
    packed, scales = rows.tensor_split([rows.size(-1) * 8 // 9], -1)
    codes = torch.stack([packed & 15, packed >> 4], -1).flatten(-2).long()
    scales = scales.contiguous().view(torch.float8_e4m3fn).float().repeat_interleave(16, -1)
    return torch.cat([E2M1, -E2M1])[codes] * scales


@kernel("out")
def nvfp4_attention(q, k, v, blocks, table, requests, positions, ratio, is_prefill, out, gate):
    """In place of FlashInfer's. The caches are u8[pages, tokens, groups, 144]."""
    out.zero_()
    for row, (request, position) in enumerate(zip(requests.tolist(), positions.tolist(), strict=False)):
        if row >= len(q) or request < 0 or position < 0:
            continue
        whole = (position + 1) // ratio
        chosen = blocks[row, :whole].long()
        tokens = (chosen[(chosen >= 0) & (chosen < whole), None] * ratio + torch.arange(ratio)).flatten()
        tokens = torch.cat([tokens, torch.arange(whole * ratio, position + 1)])
        pages = table[request, tokens // k.size(1)].long().clamp(0, len(k) - 1)  # a dummy run has no pages
        keys, values = (_decoded(cache[pages, tokens % k.size(1)]).transpose(0, 1) for cache in (k, v))
        queries = q[row].float().unflatten(0, (len(keys), -1))
        attended = (queries @ keys.mT * q.size(-1) ** -0.5).softmax(-1) @ values
        out[row] = attended.flatten(0, 1) * gate[row].view(q[row].shape).float().sigmoid()


def _without_flashinfer(_, name, layer):
    if type(layer).__name__ == "Qwen4ExpQSAAttention":
        sys.modules[type(layer).__module__].qsa_nvfp4_paged_attention = nvfp4_attention


def install():
    if not (Path(find_spec("vllm").origin).parent / "models/qwen4_exp/nvidia/host_staged_embedding.py").exists():
        return  # before 0.36
    torch.ops._C.cooperative_topk = torch.ops._C.persistent_topk = topk
    unused = {"hc_down_silu": None, "request_hc_down_silu_warmup": lambda *_, **__: None}
    module(f"{OPS}.cute_dsl.hc_down_silu", MAX_FUSED_M=0, **unused)
    torch.nn.modules.module.register_module_module_registration_hook(_without_flashinfer)
