"""NCCL's process groups, carried by gloo between real ranks or by nothing for a rank that runs alone.

NCCL's groups refuse host tensors and strided ones. Every call of any group is recorded in `trace`.
"""

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from emulated_gpu.device import call_site, host, is_skipped, launch, state, tensors
from emulated_gpu.replay import Call

METHODS = """allreduce allreduce_coalesced broadcast reduce allgather all_gather_single all_gather_single_coalesced
    gather scatter reduce_scatter reduce_scatter_single reduce_scatter_single_coalesced all_to_all_single send recv
    barrier"""
LISTED = ("allgather", "reduce_scatter")  # of lists of tensors, which NCCL copies and which may differ in size
trace: list[list[Call]] = []  # this rank's calls; those of one list are issued together
_nccl_groups = set()
_open_batches = []
_coalescing = {}  # group -> the work of its calls since _start_coalescing
_gloo_broadcast, _gloo_allreduce = dist.ProcessGroup.broadcast, dist.ProcessGroup.allreduce


class Work(dist.Work):
    """May be waited for twice, as NCCL's work; gloo's send would hang."""

    def __init__(self, *works):
        super().__init__()
        self.works = list(works)

    def wait(self, *_):
        while self.works:
            self.works.pop(0).wait()
        return True


def _method(name, original):
    def call(group, *args, **kwargs):
        given, is_nccl = tensors(args), group in _nccl_groups
        if is_nccl:
            launch(f"nccl {name}", given)
            if name not in LISTED and not all(t.is_contiguous() for t in given):
                raise ValueError(f"nccl {name}: tensors must be contiguous")
        if name == "barrier":
            kwargs["opts"].device = torch.device("cpu")
        if group.size() > 1:
            _record(name, group, is_nccl, args)
        uneven = name in LISTED and len({t.shape for t in given}) > 1
        # All ranks must skip the same calls, so where their sizes differ only the dtype decides.
        sized = [given[0].new_empty(()).expand(2**30)] if uneven or name == "all_to_all_single" else given
        if is_nccl and not state.values and any(map(is_skipped, sized)):
            return Work()
        if uneven and not state.alone:
            return _one_by_one(name, group, *host(args[:2]))
        work = original(group, *host(args), **kwargs)
        if group in _coalescing:
            _coalescing[group].works.append(work)
        return Work(work) if is_nccl and name in ("send", "recv") else work

    return call


def _one_by_one(name, group, outputs, inputs):
    """All-gather or reduce-scatter tensors of different sizes, which gloo can't."""
    for rank, part in enumerate(outputs[0] if name == "allgather" else inputs[0]):
        if name == "allgather":
            _gloo_broadcast(group, part.copy_(inputs[0]) if rank == group.rank() else part, rank).wait()
        else:
            _gloo_allreduce(group, total := part.clone()).wait()
            if rank == group.rank():
                outputs[0].copy_(total)
    return Work()


def _record(name, group, is_nccl, args):
    ranks = tuple(dist.get_process_group_ranks(group))
    common = tensors(args[1] if name in ("gather", "reduce_scatter") else args[:1])  # the same on all ranks
    size = max((sum(t.nbytes for t in tensors(part)) for part in args), default=0)
    call = Call(name, group.group_name, ranks, is_nccl, call_site(), size, [(t.numel(), t.dtype) for t in common])
    if name in ("send", "recv"):
        call.peer = ranks[args[1]]
    if name == "all_to_all_single":
        call.tensors = [(args[0].shape[1:].numel(), args[0].dtype)]
        call.receives, call.sends = (
            tuple(map(int, splits)) or (len(t) // len(ranks),) * len(ranks)
            for t, splits in zip(args[:2], args[2:4], strict=True)
        )
    if _open_batches:
        _open_batches[-1].append(call)
    else:
        trace.append([call])


def install(alone):
    import torch.testing._internal.distributed.fake_pg  # noqa: F401  registers the backend

    state.alone = alone
    make_group, batch_isend_irecv = c10d._new_process_group_helper, dist.batch_isend_irecv

    def new_group(size, rank, ranks, backend, *args, **kwargs):
        kwargs |= {"backend_options": None, "device_id": None}
        carrier = dist.Backend("fake" if state.alone else "gloo")
        group, store = make_group(size, rank, ranks, carrier, *args, **kwargs)
        if isinstance(group, dist.ProcessGroup):
            c10d._world.pg_map[group] = backend, store
            if backend == "nccl":
                _nccl_groups.add(group)
        return group, store

    def batched(operations):
        _open_batches.append([])
        works = batch_isend_irecv(operations)
        trace.append(_open_batches.pop())
        return works

    c10d._new_process_group_helper, dist.batch_isend_irecv = new_group, batched
    c10d.default_pg_nccl_timeout = c10d.default_pg_timeout
    c10d._get_object_coll_device = lambda group=None: "cuda" if (group or dist.group.WORLD) in _nccl_groups else "cpu"
    dist.ProcessGroup._start_coalescing = lambda group, _: _coalescing.setdefault(group, Work())
    dist.ProcessGroup._end_coalescing = lambda group, _: _coalescing.pop(group)
    for name in METHODS.split():
        setattr(dist.ProcessGroup, name, _method(name, getattr(dist.ProcessGroup, name)))
