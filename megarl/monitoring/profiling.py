"""Traces of some steps, for Perfetto: what each rank and engine does when, and on a GPU what holds its memory."""

import gzip
import shutil
import tempfile
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch

from megarl.config import Config
from megarl.runtime import phases
from megarl.runtime.libraries.patches import expect

FOLDER = "profile"
MOST_ALLOCATIONS = 1_000_000  # allocations of GPU memory that are remembered


class Profiler:
    """Records the steps that run.profile_steps names, if any."""

    def __init__(self, config: Config, rank: int, tell_engines: Callable[[bool], object]) -> None:
        self._steps, self._folder, self._rank = config.run.profile_steps, Path(config.run.dir) / FOLDER, rank
        self._tell_engines = tell_engines
        self._trace: Any = None

    def misses(self, first: int, last: int) -> bool:
        """Whether a trace is asked for that isn't there, and that the steps `first` to `last` won't give."""
        if not self._steps or any(self._folder.glob("rank_*")):
            return False
        return max(self._steps[0], first) > min(self._steps[-1], last)

    def begin(self, step: int) -> None:
        """Start or stop recording, as step number `step` (from 1) requires."""
        if self._steps and self._steps[0] <= step <= self._steps[-1]:
            self._trace = self._trace or self._start()
        else:
            self.end()

    def end(self) -> None:
        """Write what was recorded, if anything was."""
        if self._trace is None:
            return
        self._trace.stop()
        phases.mark = nullcontext
        self._folder.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(suffix=".json") as plain:  # torch's own gzip, at level 9, outlasts the step
            self._trace.export_chrome_trace(plain.name)
            with open(plain.name, "rb") as text, gzip.open(self._folder / f"rank_{self._rank}.json.gz", "wb", 1) as out:
                shutil.copyfileobj(text, out)
        self._trace = None
        if torch.cuda.is_available():
            torch.cuda.memory._dump_snapshot(str(self._folder / f"memory_{self._rank}.pickle"))
            torch.cuda.memory._record_memory_history(enabled=None)
        self._tell_engines(False)

    def _start(self) -> Any:
        self._tell_engines(True)
        if torch.cuda.is_available():
            expect("_record_memory_history")
            torch.cuda.memory._record_memory_history(max_entries=MOST_ALLOCATIONS)
        phases.mark = torch.profiler.record_function
        trace = torch.profiler.profile(record_shapes=True)
        trace.start()
        return trace
