"""Imported by each of vLLM's worker processes, as its worker's extension: registers the weight transfer there."""

import multiprocessing
import os
import signal
from typing import Any

from megarl.rollout.weight_sync.transfer import WeightTransferError, register
from megarl.runtime.rank import end_with_parent

register()
if engine := multiprocessing.parent_process():  # one of several: else it would wait for the others, and keep its GPU
    end_with_parent()
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # Slurm sends it to the whole job; the trainer ends the engines
    if not engine.is_alive():
        os._exit(1)


class Extension:
    """Methods of the worker that the engine calls by name."""

    weight_transfer_engine: Any
    update_weights: Any

    def expect_update(self, update: int, witnessed: bool) -> None:
        self._weight_update_active = False  # an update that another engine refused was never finished here
        self.weight_transfer_engine.expect(update, witnessed)

    def take_weights(self, info: dict[str, Any]) -> str | None:
        """Load weights; return the reason if they are refused. An error raised here would reach the engine without its
        name, because it comes from another process."""
        try:
            self.update_weights(info)
        except WeightTransferError as refused:
            return str(refused)
        return None

    def damaged_weights(self) -> list[str]:
        """Return the names of the tensors that are not as they were sent."""
        return self.weight_transfer_engine.witness.damaged()
