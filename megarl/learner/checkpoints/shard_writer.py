"""Write a Megatron checkpoint with torch's own writer, in steps that can run in different threads and be retried.

Megatron decides which rank stores which shard, and hands the result to a save strategy. Its own asynchronous strategy
needs another library and a helper process, which would outlive a killed rank. `DeferredSave` takes its place.
"""

import io
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from megatron.core.dist_checkpointing.dict_utils import nested_values
from megatron.core.dist_checkpointing.mapping import ShardedObject, is_main_replica
from megatron.core.dist_checkpointing.strategies.torch import MCoreSavePlanner, mcore_to_pyt_state_dict
from torch import Tensor, from_dlpack
from torch.distributed.checkpoint import FileSystemWriter, SavePlan, WriteItem
from torch.distributed.checkpoint.metadata import MetadataIndex
from torch.distributed.checkpoint.storage import WriteResult

from megarl.runtime.files import storage_cause
from megarl.runtime.phases import report_progress
from megarl.runtime.storage.io_errors import with_retries
from megarl.runtime.storage.io_progress import Pace, fsync

UNFLUSHED_BYTES = 1 << 32  # at most, in one file
Read = Callable[[Tensor], Tensor]  # a shard that holds no values -> a new tensor with them


class DeferredSave:
    """A save strategy for one call of `dist_checkpointing.save(..., async_sharded_save=True)`, and its request.

    That call only copies this rank's shards to the host. Tensors whose storage isn't among the `changing` addresses
    stay where they are, if that is the host. Each rank then calls `write_shards`, rank 0 calls `write_index`, and all
    call the `finalize_fns`, with which Megatron marks the checkpoint as complete.

    With `read`, nothing is copied: it gives each shard's values when they are written.
    """

    def __init__(self, folder: Path, rank: int, changing: set[int], read: Read | None = None) -> None:
        self.folder, self._rank, self._changing, self._read = folder, rank, changing, read
        self.file = folder / f"__{rank}_0.distcp"
        self.plan = SavePlan([])
        self.finalize_fns: list[Callable[[], None]] = []
        self._staged: dict[MetadataIndex, Tensor | io.BytesIO] = {}

    def async_save(self, sharded_state: dict[str, Any], *_: Any) -> DeferredSave:
        shards_by_key = defaultdict(list)
        for shard in nested_values(sharded_state):
            if is_main_replica(shard.replica_id):
                shards_by_key[shard.unique_key if isinstance(shard, ShardedObject) else shard.key].append(shard)
        planner = _planner(mcore_to_pyt_state_dict(shards_by_key, is_loading=False))
        self.plan = planner.create_local_plan()
        for item in self.plan.items:
            self._staged[item.index] = self._on_host(planner.resolve_data(item))
            report_progress()
        return self

    def write_shards(self, advance: Callable[[], None]) -> list[WriteResult]:
        """Write and flush this rank's file, and free the copies. `advance` is called for each shard."""

        def write() -> list[WriteResult]:
            writer = FileSystemWriter(self.folder, per_thread_copy_ahead=0)  # which otherwise uses a CUDA stream
            writer.set_up_storage_writer(False, rank=self._rank, use_collectives=False)
            writer.transforms = cast(Any, _PlainStreams())
            source: Any = _PacedSource(self._staged, self.file, advance, self._read)
            try:
                return writer.write_data(writer.prepare_local_plan(self.plan), source).wait()
            except RuntimeError as error:  # torch.save raises its own while it handles the system's
                raise storage_cause(error) or error from None

        try:
            return with_retries(write, self.file) if self.plan.items else []
        finally:
            self._staged.clear()

    def write_index(self, plans: list[SavePlan], results: list[list[WriteResult]]) -> None:
        """Write `.metadata`, which says where each shard lies, from the plans and results of all ranks."""
        _, metadata = _planner({}).create_global_plan(plans)
        with_retries(lambda: FileSystemWriter(self.folder).finish(metadata, results), self.folder)

    def _on_host(self, data: Tensor | io.BytesIO) -> Tensor | io.BytesIO:
        """Return the data in pageable memory: torch rounds pinned memory up to powers of two, and never frees it."""
        if self._read or not isinstance(data, Tensor):
            return data
        on_host = data.detach().to("cpu", copy=data.untyped_storage().data_ptr() in self._changing)
        return from_dlpack(on_host)  # a storage of its own size, over the same memory: torch would clone a view


class _PlainStreams:
    """Gives torch's writer the file itself. Its own wrapper flushes when it is collected, which after a failed write
    is when the file is closed, and Python then prints a traceback."""

    def transform_save_stream(self, item: WriteItem, file: io.IOBase) -> tuple[SimpleNamespace, list[str]]:
        return SimpleNamespace(write=file.write, flush=file.flush, close=file.flush), []


class _PacedSource:
    """Hands shards to torch's writer, and flushes the file in between. A node's page cache can take all of its shards,
    and one fsync at the end would then be as long as the whole save, without any sign of progress."""

    def __init__(
        self, staged: dict[MetadataIndex, Any], file: Path, advance: Callable[[], None], read: Read | None
    ) -> None:
        self._staged, self._file, self._advance, self._read = staged, file, advance, read
        self._pace, self._unflushed_bytes = Pace(UNFLUSHED_BYTES), 0
        self._last_read: Tensor | None = None

    def resolve_data(self, item: WriteItem) -> Tensor | io.BytesIO:
        if self._unflushed_bytes >= self._pace.size:
            with self._pace.timed():
                fsync(self._file)
            self._unflushed_bytes = 0
        data = self._staged[item.index]
        if self._read and isinstance(data, Tensor):
            if self._last_read is not None:  # it is written, but torch would hold it until the file is closed
                self._last_read.untyped_storage().resize_(0)
            data = self._last_read = self._read(data)
        self._unflushed_bytes += data.nbytes if isinstance(data, Tensor) else 0
        self._advance()
        return data


def _planner(state: dict[str, Any]) -> MCoreSavePlanner:
    planner = MCoreSavePlanner(flatten_state_dict=False, flatten_sharded_tensors=False)
    planner.set_up_planner(state)
    return planner
