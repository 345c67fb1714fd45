"""vLLM's elementwise kernels in torch, as CPU kernels of torch.ops._C.

Its CUDA wheel lacks them. Those of its CPU wheel truncate to bf16 on a CPU without bf16 instructions; a GPU rounds.
"""

import warnings

import torch
import torch.nn.functional as F

from emulated_gpu import HAS_CPU_WHEEL


def rms_norm(out, x, weight, eps):
    normed = F.rms_norm(x.float(), x.shape[-1:], eps=eps).to(x.dtype)
    out.copy_(normed if weight is None else normed * weight)


def fused_add_rms_norm(x, residual, weight, eps):
    residual += x
    rms_norm(x, residual, weight, eps)


def rotary_embedding(positions, query, key, head_size, cos_sin_cache, is_neox, rope_dim_offset=0, inverse=False):
    assert not rope_dim_offset and not inverse, "these have no stand-in"
    cos, sin = cos_sin_cache[positions.flatten(), None].float().chunk(2, -1)
    for x in (query,) if key is None else (query, key):  # a layer that reuses keys has none
        rotated = x.view(len(cos), -1, head_size)[..., : cos_sin_cache.size(-1)]
        first, second = rotated.chunk(2, -1) if is_neox else (rotated[..., 0::2], rotated[..., 1::2])
        new_first, new_second = first * cos - second * sin, second * cos + first * sin
        first.copy_(new_first)
        second.copy_(new_second)


def gated(activation):
    def kernel(out, x):
        gate, up = x.chunk(2, -1)
        out.copy_(activation(gate) * up)

    return kernel


KERNELS = {
    "rms_norm(Tensor! out, Tensor x, Tensor? weight, float eps)": rms_norm,
    "fused_add_rms_norm(Tensor! x, Tensor! residual, Tensor? weight, float eps)": fused_add_rms_norm,
    "rotary_embedding(Tensor positions, Tensor! query, Tensor!? key, int head_size, Tensor cos_sin_cache, "
    "bool is_neox, int rope_dim_offset=0, bool inverse=False)": rotary_embedding,
    "silu_and_mul(Tensor! out, Tensor x)": gated(F.silu),
    "gelu_and_mul(Tensor! out, Tensor x)": gated(F.gelu),
    "gelu_tanh_and_mul(Tensor! out, Tensor x)": gated(lambda x: F.gelu(x, approximate="tanh")),
}
_libraries = []


def install():
    _libraries.append(library := torch.library.Library("_C", "FRAGMENT"))
    for schema, kernel in KERNELS.items():
        name = schema.partition("(")[0] if HAS_CPU_WHEEL else library.define(f"{schema} -> ()")
        with warnings.catch_warnings(action="ignore"):  # that a kernel is overridden
            library.impl(name, kernel, "CPU")
