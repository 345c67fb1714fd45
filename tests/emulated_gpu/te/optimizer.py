"""Multi-tensor kernels: gradient norm, scaling and Adam (common/multi_tensor)."""

import torch

from emulated_gpu.te.base import check, empty, run

__all__ = [
    "multi_tensor_adam",
    "multi_tensor_adam_param_remainder",
    "multi_tensor_l2norm",
    "multi_tensor_scale",
    "multi_tensor_scale_tensor",
]


def _check_lists(lists):
    """The kernels take flat pointers, and one dtype for each list."""
    check(lists[0] and all(len(one) == len(lists[0]) for one in lists), "tensor lists must be equally long, not empty")
    check(all(len({t.dtype for t in one}) == 1 for one in lists), "the tensors of a list must have one dtype")
    for row in zip(*lists, strict=True):
        check(all(t.is_contiguous() and t.numel() == row[0].numel() for t in row), "tensors must be dense and alike")


def multi_tensor_l2norm(chunk_size, noop_flag, lists, per_tensor=False):
    _check_lists(lists)

    def compute(*tensors):
        return [sum(t.square().sum() for t in tensors).sqrt()]

    return run("l2norm", lists[0], [empty([1], torch.float32)], compute)[0], None


def multi_tensor_scale(chunk_size, noop_flag, lists, scale):
    _check_lists(lists)
    run("scale", lists[0], lists[1], lambda *tensors: [t * scale for t in tensors])


def multi_tensor_scale_tensor(chunk_size, noop_flag, lists, scale):
    _check_lists(lists)
    check(scale.dtype is torch.float32 and scale.numel() == 1, "the scale must be one float32")
    run("scale", [scale, *lists[0]], lists[1], lambda scale, *tensors: [t * scale for t in tensors])


def _adamw(lists, lr, beta1, beta2, eps, step, decoupled, bias_correction, weight_decay):
    """Check lists of gradients, parameters and both moments; return (grad, param, m, v) -> new param, m, v."""
    _check_lists(lists)
    check(decoupled and bias_correction, "only AdamW with bias correction has a stand-in")
    check(isinstance(step, int), f"the step must be an int, not {step!r}")
    moments = {lists[2][0].dtype, lists[3][0].dtype}
    check(moments in ({torch.float32}, {torch.bfloat16}), "moments must both be float32 or both bfloat16")

    def update(grad, param, m, v):
        m, v = m.lerp(grad, 1 - beta1), v.lerp(grad * grad, 1 - beta2)
        direction = m / (1 - beta1**step) / ((v / (1 - beta2**step)).sqrt() + eps)
        return param - lr * (direction + weight_decay * param), m, v

    return update


def multi_tensor_adam(chunk_size, noop_flag, lists, *settings):
    """A fifth list holds float32 master weights."""
    check(len(lists) in (4, 5), f"expected 4 or 5 tensor lists, found {len(lists)}")
    check(len(lists) == 4 or lists[4][0].dtype is torch.float32, "master weights must be float32")
    update = _adamw(lists, *settings)

    def compute(*inputs):
        param, m, v = update(*inputs)
        return param, m, v, param

    for grad, param, m, v, *master in zip(*lists, strict=True):
        run("adam", [grad, *(master or [param]), m, v], [param, m, v, *(master or [None])], compute)


def multi_tensor_adam_param_remainder(chunk_size, noop_flag, lists, *settings):
    """A master weight is its rounded bfloat16 parameter and, in the fifth list, the signed 16 bits that remain."""
    check(len(lists) == 5, f"expected 5 tensor lists, found {len(lists)}")
    check((lists[1][0].dtype, lists[4][0].dtype) == (torch.bfloat16, torch.int16), "expected bfloat16 and int16")
    update = _adamw(lists, *settings)

    def compute(grad, param, m, v, remainder):
        param, m, v = update(grad, (param.view(torch.int32) + remainder).view(torch.float32), m, v)
        bits = param.view(torch.int32)
        remainder = bits.to(torch.int16)
        return (bits - remainder).view(torch.float32), m, v, remainder

    for row in zip(*lists, strict=True):
        run("adam", row, row[1:], compute)
