"""torch.cuda's devices, streams, events and graphs, over those that native/device.cpp gives torch.accelerator."""

import time
from contextlib import contextmanager

import torch

from emulated_gpu import sharing
from emulated_gpu.device import access, count_sync, host, native, state, tensors

_C = torch._C


def index_of(device=None):
    """Return the index of a device, given as torch.cuda's functions take it."""
    index = device if isinstance(device, int) or device is None else torch.device(device).index
    if index is not None and index >= native.device_count():
        raise RuntimeError(f"CUDA error: invalid device ordinal {index}")
    return _C._accelerator_getDeviceIndex() if index is None or index < 0 else index


def set_device(device):
    state.own = index_of(device)
    _C._accelerator_setDeviceIndex(state.own)
    sharing.publish_memory(state.own)


def synchronize(device=None):
    count_sync("synchronize")
    _C._accelerator_synchronizeDevice(index_of(device))


class Stream(torch.Stream):
    def __new__(cls, device=None, priority=0, **known):
        return super().__new__(cls, **known or {"device": torch.device("cuda", index_of(device))})

    @property
    def cuda_stream(self):
        return self.stream_id

    def record_event(self, event=None):
        (event := event or Event()).record(self)
        return event

    def wait_event(self, event):
        event.wait(self)

    def synchronize(self):
        count_sync("synchronize")
        super().synchronize()


class Event(torch.Event):
    """Its time is the host's, when it was recorded."""

    def __new__(cls, enable_timing=False, *_, **__):
        event = super().__new__(cls, "cuda")
        event._has_timing = enable_timing
        return event

    def record(self, stream=None):
        self._recorded = time.monotonic()
        super().record(stream)

    def elapsed_time(self, end):
        if not (self._has_timing and end._has_timing):
            raise RuntimeError("both events must be created with enable_timing=True")
        return 1000 * (end._recorded - self._recorded)

    def synchronize(self):
        count_sync("synchronize")
        super().synchronize()


def current_stream(device=None):
    found = _C._accelerator_getStream(index_of(device))
    return Stream(stream_id=found.stream_id, device_index=found.device_index, device_type=found.device_type)


def default_stream(device=None):
    return Stream(stream_id=0, device_index=index_of(device), device_type=current_stream().device_type)


class Graph:
    """A replay repeats the captured launches on their memory, so it sees no tensor that Python has replaced since.

    Unlike on a GPU, the old tensor stays allocated, and the capture itself computes.
    """

    def __init__(self):
        self.launches = []

    @torch.inference_mode()
    def replay(self):
        state.kernels["graph"] += 1
        for kernel, args, kwargs, places in self.launches:
            results = kernel(*args, **kwargs)
            for place, result in zip(tensors(places), tensors(results), strict=True):
                if place.data_ptr() != result.data_ptr():
                    host(place).copy_(host(result))
                    access("a CUDA graph", place.get_device(), [], [place])

    def reset(self):
        self.launches = []


@contextmanager
def capturing(graph, pool=None, stream=None, **_):
    synchronize()
    with torch.cuda.stream(stream or Stream()):
        state.graph = graph.launches
        try:
            yield
        finally:
            state.graph = None
    _C._accelerator_synchronizeDevice(index_of())  # a GPU would have run none of this


def install():
    cuda = torch.cuda
    cuda.is_available, cuda.device_count = lambda: native.device_count() > 0, lambda: native.device_count()
    cuda.current_device = lambda: index_of()
    for name in ("_exchange_device", "_maybe_exchange_device"):  # Dynamo needs functions to differ
        setattr(cuda, name, lambda index: -1 if index < 0 else _C._accelerator_exchangeDevice(index))
    cuda.set_device, torch.accelerator.set_device_index = set_device, lambda device: set_device(device)
    cuda.synchronize = synchronize
    cuda.Stream, cuda.Event, cuda.current_stream, cuda.default_stream = Stream, Event, current_stream, default_stream
    cuda.set_stream = lambda stream: _C._accelerator_setStream(stream)
    cuda.CUDAGraph, cuda.graph, cuda.graph_pool_handle = Graph, capturing, lambda: (0, 1)
    cuda.is_current_stream_capturing = lambda: state.graph is not None
