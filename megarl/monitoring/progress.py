"""What a terminal shows while a run goes on: bars with time left for steps and phases."""

import time
from statistics import mean

from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.progress_bar import ProgressBar
from rich.table import Column, Table

from megarl.runtime.phases import Phase, running_phases

RECENT = 20  # latest steps, whose mean time predicts that of the remaining ones


class Bars:
    """A renderable for rich's `Live`, which looks up the running phases whenever it is drawn."""

    def __init__(self, done: int, steps: int) -> None:
        self._done, self._steps, self._began = done, steps, time.monotonic()
        self._step_seconds: list[float] = []
        self._phase_seconds: dict[str, float] = {}  # how long each phase took last time

    def end_step(self, step: int, seconds: float) -> None:
        self._done = step
        self._step_seconds = [*self._step_seconds, seconds][-RECENT:]

    def end_phase(self, phase: Phase) -> None:
        self._phase_seconds[phase.name] = phase.seconds

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        now = time.monotonic()
        table = Table.grid(Column(min_width=12), Column(), Column(justify="right", min_width=12), padding=(0, 1))
        left = (self._steps - self._done) * mean(self._step_seconds) if self._step_seconds else None
        table.add_row(*_row("step", self._done / self._steps, f"{self._done}/{self._steps}", now - self._began, left))
        for phase in running_phases():
            elapsed = max(now - phase.began, 0.0)
            share, left = self._progress(phase, elapsed)
            count = f"{phase.done}/{phase.total}" if phase.total else ""
            table.add_row(*_row(phase.name, share, count, elapsed, left))
        yield table

    def _progress(self, phase: Phase, elapsed: float) -> tuple[float | None, float | None]:
        """Return the share of a phase that is done and the seconds left: by its count, else by its last duration."""
        done, first = phase.done, phase.first or 0
        if phase.total and first < done <= phase.total:  # backfill samples more than was planned
            return done / phase.total, elapsed * (phase.total - done) / (done - first)
        last = self._phase_seconds.get(phase.name, 0.0)
        return (elapsed / last, last - elapsed) if elapsed < last else (None, None)


def _row(name: str, share: float | None, count: str, elapsed: float, left: float | None) -> list[RenderableType]:
    bar = ProgressBar(total=1, completed=share or 0, width=16, pulse=share is None)
    return [name, bar, count, span(elapsed) + (f", about {span(left)} left" if left else "")]


def fitting(line: str, width: int) -> str:
    """Return as many of the line's metrics as fit into `width` columns."""
    return line if len(line) <= width else line[: max(width, 0) + 2].rpartition("  ")[0]


def span(seconds: float) -> str:
    minutes = round(seconds / 60)
    if seconds < 90:
        return f"{seconds:.0f} s"
    return f"{minutes} min" if minutes < 90 else f"{minutes // 60} h {minutes % 60:02d} min"
