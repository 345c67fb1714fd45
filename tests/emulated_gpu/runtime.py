"""torch.cuda for the emulated device, and the parts of torch that would call into CUDA's libraries."""

import contextlib
import os
from types import SimpleNamespace

import torch
import torch.cuda.nccl
import torch.nn.functional as F

from emulated_gpu.device import GPU, native, sync

NAME = "NVIDIA H100_emulated"  # every report of the device says so, and megarl finds no data sheet to compute MFU by
TOTAL_BYTES = int(79.1 * 2**30)
CONSTANTS = {
    "is_available": True,
    "is_initialized": True,
    "is_bf16_supported": True,
    "is_current_stream_capturing": False,
    "device_count": int(os.environ.get("EMULATED_GPUS", 1)),  # every process computes on its own cuda:0
    "current_device": 0,
    "_exchange_device": 0,
    "_maybe_exchange_device": 0,
    "_lazy_init": None,
    "set_device": None,
    "empty_cache": None,
}


class Stream:
    """A stream or an event. All work is done at once, so races between streams can't show."""

    cuda_stream, device = 0, GPU

    def __init__(self, *args, **kwargs): ...

    wait = wait_stream = wait_event = record = __init__

    def record_event(self, *args):
        return self

    def synchronize(self):
        sync("synchronize")


def _properties(*_):
    uuid = f"emulated-{os.environ.get('RANK', 0)}"
    return SimpleNamespace(name=NAME, major=9, minor=0, total_memory=TOTAL_BYTES, multi_processor_count=132, uuid=uuid)


def _attention(query, key, value, attn_mask=None, is_causal=False, scale=None, enable_gqa=False):
    mask = None if attn_mask is None else torch.where(attn_mask, 0.0, -torch.inf).to(query.dtype)
    flash = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu
    return flash(query, key, value, 0, is_causal, attn_mask=mask, scale=scale)[0]


def install():
    torch.Tensor.record_stream = lambda *_: None
    torch.compile = lambda function=None, **_: function or (lambda found: found)
    F.scaled_dot_product_attention = _attention
    torch.backends.cudnn.version = lambda: 91900
    torch.autograd.set_multithreading_enabled(False)

    cuda = torch.cuda
    for name, result in CONSTANTS.items():
        setattr(cuda, name, lambda *_, result=result, **__: result)
    cuda.get_device_properties = _properties
    cuda._lazy_call = lambda function, **_: function()
    for name in ("_lazy_init", "_lazy_call", "current_device", "device_count"):
        setattr(cuda.random, name, getattr(cuda, name))
    cuda.default_generators = (torch.Generator(),)
    cuda.nccl.version = lambda: (2, 29, 7)
    cuda.Stream = cuda.Event = cuda.current_stream = cuda.default_stream = Stream
    cuda.stream = lambda *_: contextlib.nullcontext()
    cuda.synchronize = lambda *_: sync("synchronize")
    cuda.nvtx.range_push = cuda.nvtx.range_pop = lambda *_: None
    cuda.memory_allocated = cuda.memory_reserved = lambda *_: native.allocated()
    cuda.max_memory_allocated = cuda.max_memory_reserved = lambda *_: native.peak()
    cuda.reset_peak_memory_stats = lambda *_: native.reset_peaks()
    cuda.mem_get_info = lambda *_: (TOTAL_BYTES - native.allocated(), TOTAL_BYTES)
