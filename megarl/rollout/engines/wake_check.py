"""Compare a GPU's free memory with what its sleeping engines will take when they wake."""

from __future__ import annotations

import sys

import torch

from megarl.runtime.memory import GIB


class WakeCheck:
    """Warn before a wake that can't succeed: vLLM's own error would name neither the cause nor the setting."""

    def __init__(self, rank: int, device: torch.device) -> None:
        self._rank, self._on_gpu = rank, device.type == "cuda"
        self._awake: int | None = None  # free bytes before the first sleep
        self._needed: int | None = None  # what that sleep has freed

    def before_sleep(self) -> None:
        if self._on_gpu and self._needed is None:
            self._awake = torch.cuda.mem_get_info()[0]

    def after_sleep(self) -> None:
        if self._awake is not None and self._needed is None:
            self._needed = torch.cuda.mem_get_info()[0] - self._awake

    def before_wake(self, weights_leave: bool = False) -> None:
        """Call this before the weight sync. `weights_leave`: the learner will offload what it still holds."""
        if not self._needed:
            return
        held = torch.cuda.memory_reserved()
        free, held = torch.cuda.mem_get_info()[0] + held * weights_leave, held * (not weights_leave)
        if free < self._needed:
            print(
                f"megarl: warning: rank {self._rank}'s GPU has {free / GIB:.1f} GiB free, and its engines need "
                f"{self._needed / GIB:.1f} to wake (the learner holds {held / GIB:.1f}, and "
                "NCCL more); lower rollout.gpu_memory_utilization, or use learner.offload",
                file=sys.stderr,
            )
