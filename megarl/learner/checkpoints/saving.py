"""Write Megatron checkpoints in the background: tensors are copied first, then written while updates go on."""

import logging
import time
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from pathlib import Path
from textwrap import shorten
from typing import Any

import torch.distributed as dist
from megatron.core import dist_checkpointing, parallel_state
from megatron.core.dist_checkpointing.dict_utils import nested_values
from megatron.core.dist_checkpointing.strategies.fully_parallel import FullyParallelSaveStrategyWrapper
from torch import Tensor
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.storage import WriteResult

from megarl.config.checkpoint_format import GATHERED, Format
from megarl.learner.checkpoints.shard_writer import DeferredSave, Read
from megarl.runtime.files import NotWritten, refusal
from megarl.runtime.messages.error_text import first_line
from megarl.runtime.phases import LOOK_SECONDS, report_progress
from megarl.runtime.storage.io_errors import with_retries
from megarl.runtime.storage.io_progress import footprint

CAUSE_LENGTH = 300
# Passed as a copy: Megatron adds the current layout's process group to it.
METADATA = {
    "distrib_optim_sharding_type": "fully_reshardable",
    "distrib_optim_fully_reshardable_mem_efficient": True,  # gathered by one data-parallel rank, not by each
    "singleton_local_shards": False,
}


def metadata_of(format: Format) -> dict[str, Any]:
    return METADATA | {"distrib_optim_sharding_type": format}


class Saving:
    """A save of sharded states in the background; each folder is a Megatron checkpoint once `finish` returns.

    The constructor and `finish` are collective; both raise NotWritten, in one line, if a rank can't write. Between them
    the tensors may change. Each rank's writer thread calls `then`, with a function by which that reports progress, when
    the rank's part is written, and `finish` returns the result. Data-parallel ranks divide the writing of the weights
    among them. `read` is as for `DeferredSave`.
    """

    def __init__(
        self,
        states: dict[Path, dict[str, Any]],
        then: Callable[[Callable[[], None]], Any] = lambda advance: None,
        read: Read | None = None,
        format: Format = GATHERED,
    ) -> None:
        self._saves: list[DeferredSave] = []
        self._outcomes: list[list[WriteResult] | str] = []  # of each save: where its shards lie, or why they don't
        replicas = parallel_state.get_data_parallel_group(with_context_parallel=True)
        for folder, state in states.items():
            save = DeferredSave(folder, dist.get_rank(), _storages(state), read)
            strategy = FullyParallelSaveStrategyWrapper(save, replicas)
            with quiet():
                dist_checkpointing.save(
                    state, str(folder), strategy, content_metadata=metadata_of(format), async_sharded_save=True
                )
            self._saves.append(save)
        self.began = time.monotonic()
        self.seconds = 0.0  # that this rank's part has taken, once it is done
        self._advances = 0
        self._seen: object = None
        writer = ThreadPoolExecutor(1, "saving")
        self._written: Future[Any] = writer.submit(self._write, then)
        writer.shutdown(wait=False)

    def is_done(self, timeout: float = 0.0) -> bool:
        """Return whether this rank's part is written, by now or within `timeout` seconds."""
        return bool(wait([self._written], max(timeout, 0.0)).done)

    def has_advanced(self) -> bool:
        """Return whether this rank's writer has made progress since the last call."""
        before, self._seen = self._seen, (self._advances, footprint([save.file for save in self._saves]))
        return self._seen != before

    def wait(self) -> None:
        """Wait for this rank's part. Only now is the writer's progress the run's: before, it would hide a hang."""
        while not self.is_done(LOOK_SECONDS):
            if self.has_advanced():
                report_progress()

    def finish(self, group: dist.ProcessGroup | None = None) -> Any:
        """`group` has all ranks, and carries their results. With gloo's, they need no GPU memory."""
        found = self._written.result()
        for save, outcome in zip(self._saves, self._outcomes, strict=True):
            _complete(save, outcome, group)
        return found

    def _write(self, then: Callable[[Callable[[], None]], Any]) -> Any:
        for save in self._saves:
            try:
                self._outcomes.append(save.write_shards(self._advance))
            except Exception as error:  # `finish` raises it on all ranks
                self._outcomes.append(_failure(error, save.folder))
        has_failed = any(isinstance(outcome, str) for outcome in self._outcomes)
        found = None if has_failed else then(self._advance)
        self.seconds = time.monotonic() - self.began
        return found

    def _advance(self) -> None:
        self._advances += 1


def _complete(save: DeferredSave, outcome: list[WriteResult] | str, group: dist.ProcessGroup | None) -> None:
    """Write a checkpoint's index from all ranks' outcomes. Collective; raises the first failure on all ranks."""
    gathered: Any = [None] * dist.get_world_size() if dist.get_rank() == 0 else None
    dist.gather_object((save.plan, outcome), gathered, dst=0, group=group)
    failures: list[str | None] = [None]
    if gathered:
        plans, outcomes = map(list, zip(*gathered, strict=True))
        failures[0] = next((outcome for outcome in outcomes if isinstance(outcome, str)), None)
        if not failures[0]:
            try:
                save.write_index(plans, outcomes)
            except Exception as error:
                failures[0] = _failure(error, save.folder)
    dist.broadcast_object_list(failures, src=0, group=group)
    if failures[0]:
        raise NotWritten(failures[0])
    for finalize in save.finalize_fns:
        with_retries(finalize, save.folder)


def snapshot(tensor: Tensor) -> Tensor:
    """Mark a tensor as a copy made for one save, which therefore needn't copy it again."""
    vars(tensor)["is_snapshot"] = True
    return tensor


def _storages(state: dict[str, Any]) -> set[int]:
    """Return the addresses of a sharded state's tensors that may change."""
    tensors = (getattr(part, "data", None) for part in nested_values(state))
    changing = (tensor for tensor in tensors if isinstance(tensor, Tensor) and not hasattr(tensor, "is_snapshot"))
    return {tensor.untyped_storage().data_ptr() for tensor in changing}


def _failure(error: Exception, folder: Path) -> str:
    return refusal(error, folder) or f"{folder} can't be written: {first_cause(error)}"


def first_cause(error: BaseException) -> str:
    """Return the first rank's error as one line: torch's message holds all ranks' tracebacks, Megatron's all names."""
    causes = [cause for cause, _ in error.failures.values()] if isinstance(error, CheckpointException) else [error]
    if not causes:  # only rank 0 learns them
        return "a rank has failed"
    return shorten(first_line(causes[0]), CAUSE_LENGTH)


@contextmanager
def quiet() -> Iterator[None]:
    """Silence Megatron and torch, which log every sharding decision and warn of Megatron's calls to torch."""
    before = logging.root.manager.disable
    logging.disable(logging.ERROR)  # for all loggers, whatever their own levels; failures are raised
    try:
        with warnings.catch_warnings():
            for kind in (FutureWarning, UserWarning):
                warnings.simplefilter("ignore", kind)
            yield
    finally:
        logging.disable(before)
