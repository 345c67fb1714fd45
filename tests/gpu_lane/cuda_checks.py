"""Run by test_cuda.py on two emulated GPUs. Each function misuses CUDA, unless `right` tells it to do what it should.

Prints {name: [the error without `right`, the error with it]} as JSON.
"""

import json
import multiprocessing
import os
import sys
import threading
from concurrent.futures import ProcessPoolExecutor

import emulated_gpu
import torch
import torch.distributed as dist
from torch.multiprocessing.reductions import reduce_tensor


def ones():
    return torch.ones(8, 8, device="cuda")


def on_side_stream(function):
    side = torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        return side, function()


def read_of_another_streams_result(right):
    side, x = on_side_stream(ones)
    if right:
        torch.cuda.current_stream().wait_stream(side)
    x.sum()


def write_under_another_streams_read(right):
    x = ones()
    side, _ = on_side_stream(x.exp)
    if right:
        side.synchronize()
    x.zero_()


def event_recorded_too_early(right):
    x, side, event = ones(), torch.cuda.Stream(), torch.cuda.Event()
    event.record()
    x.mul_(2)
    if right:
        event.record()
    side.wait_event(event)
    with torch.cuda.stream(side):
        x.exp()


def interleaved_columns(right):
    x = ones()
    on_side_stream(x[:, ::2].zero_)
    x[:, int(right) :: 2].exp()


def memory_freed_under_another_stream(right):
    x = ones()
    side, _ = on_side_stream(x.exp)
    if right:
        x.record_stream(side)
    del x
    ones()


def read_of_an_unfinished_download(right):
    found = ones().to("cpu", non_blocking=True)
    if right:
        torch.cuda.synchronize()
    assert found.numpy().sum() == 64


def write_under_an_unfinished_upload(right):
    staging = torch.ones(8).pin_memory()
    x = staging.to("cuda", non_blocking=True)
    assert staging.sum() == 8  # the host may read it
    if right:
        x.sum().item()
    staging.zero_()


def synchronize_of_another_device(right):
    torch.cuda.set_device(1)
    found = ones().to("cpu", non_blocking=True)
    torch.cuda.synchronize(int(right))
    found.tolist()


def read_of_an_unfinished_collective(right):
    dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
    work = dist.all_reduce(x := ones(), async_op=True)
    if right:
        work.wait()
    x.sum()


def handover_of_an_unfinished_buffer(right):
    reduce_tensor(x := ones())
    x.mul_(2)
    if right:
        torch.cuda.synchronize()
    os.write(os.pipe()[1], b"!")


def tensors_of_two_devices(right):
    ones() + torch.ones(8, 8, device=f"cuda:{int(not right)}")


def device_that_is_not_visible(right):
    os.environ["CUDA_VISIBLE_DEVICES"] = "1,0" if right else "1"
    assert torch.cuda.get_device_properties(0).uuid == "emulated-1"
    torch.cuda.set_device(1)


def thread_without_set_device(right):
    torch.cuda.set_device(1)
    made = []
    thread = threading.Thread(target=lambda: made.append(torch.empty(1, device="cuda:1" if right else "cuda")))
    thread.start()
    thread.join()
    made[0].zero_()


def sync_in_a_graph(right):
    x, graph = ones(), torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        total = x.sum() if right else x.sum().item()
    x.fill_(2)
    graph.replay()
    assert total == 128


def tensor_replaced_after_capture(right):
    x, graph = ones(), torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        total = x.sum()
    x.data = x.mul_(2) if right else x * 2
    graph.replay()
    assert total == 128, "the graph reads the old memory"


def error_of(name, right):
    try:
        globals()[name](right)
        torch.cuda.synchronize()
    except (RuntimeError, AssertionError) as error:
        return str(error)
    return None


def in_a_fork(name, right):
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        return pool.submit(error_of, name, right).result()


if __name__ == "__main__":
    emulated_gpu.install_cuda()
    print(json.dumps({name: [in_a_fork(name, False), in_a_fork(name, True)] for name in sys.argv[1:]}))
