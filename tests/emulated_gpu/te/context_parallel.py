"""The kernels that join the steps of ring attention over packed sequences (common/fused_attn/context_parallel.cu).

A rank holds two halves of each sequence. Log-sum-exps (lse) are f32[heads, tokens].
"""

import torch

from emulated_gpu.te.base import check, empty, run, spans

__all__ = [
    "thd_grad_correction",
    "thd_out_correction",
    "thd_read_half_tensor",
    "thd_read_second_half_lse",
    "thd_second_half_lse_correction",
]


def _half(cu_seqlens, which):
    """Return the tokens of the first (0) or second (1) half of each sequence."""
    ranges = spans(cu_seqlens)
    check(not any((end - start) % 2 for start, end in ranges), "a sequence has an odd number of tokens")
    return torch.cat([torch.arange(start, end).view(2, -1)[which] for start, end in ranges])


def _check_lse(packed, *lses):
    check(packed, "unpacked lse has no stand-in")
    check(all(lse.dim() == 2 and lse.dtype is torch.float32 for lse in lses), "lse must be a float32 matrix")


def _check_tokens(x):
    check(x.dim() == 3, "only [tokens, heads, D] has a stand-in")
    check(x[0].numel() * x.itemsize % 16 == 0, "a token must take a multiple of 16 bytes")


def thd_read_half_tensor(x, cu_seqlens, which):
    _check_tokens(x)
    tokens = _half(cu_seqlens, which)
    return run("thd", [x], [empty([len(x) // 2, *x.shape[1:]], x.dtype)], lambda x: [x[tokens]])[0]


def thd_read_second_half_lse(lse, cu_seqlens, packed, length):
    _check_lse(packed, lse)
    check(length >= lse.size(1) // 2, "the result is too short for half of lse")
    tokens = _half(cu_seqlens, 1)
    return run("thd", [lse], [empty([len(lse), length], lse.dtype)], lambda lse: [lse[:, tokens]])[0]


def thd_second_half_lse_correction(lse, step, cu_seqlens, packed):
    _check_lse(packed, lse, step)
    tokens = _half(cu_seqlens, 1)
    run("thd", [lse, step], [lse], lambda lse, step: [lse.index_copy(1, tokens, lse[:, tokens].logaddexp(step))])


def thd_out_correction(out, step, lse, step_lse, cu_seqlens, second_half, packed):
    _check_lse(packed, lse, step_lse)
    tokens = _half(cu_seqlens, 1) if second_half else torch.arange(len(out))
    check(step.dtype == out.dtype and step.shape == (len(tokens), *out.shape[1:]), "the step doesn't fit the output")

    def compute(out, step, lse, step_lse):
        return [out.index_add(0, tokens, step * (step_lse - lse[:, tokens]).exp().t()[..., None])]

    run("thd", [out, step, lse, step_lse], [out], compute)


def thd_grad_correction(grad, step, cu_seqlens, *ways):
    """`ways`: for the first and the second half, add | copy | none."""
    _check_tokens(grad)
    check(len(step) == len(grad) // (2 if "none" in ways else 1), "the step doesn't fit the gradient")
    halves = [_half(cu_seqlens, which) for which in (0, 1)]

    def compute(grad, step):
        for tokens, way in zip(halves, ways, strict=True):
            if way != "none":
                grad[tokens] = (step if "none" in ways else step[tokens]) + (grad[tokens] if way == "add" else 0)
        return [grad]

    run("thd", [grad, step], [grad], compute)
