"""Run the rows of a study one at a time, each as `megarl train` in a process of its own, and show the progress.

A row's folder shows its state: `row.json` is written when its process has ended. An unfinished row goes on from its
checkpoint, or from its first step if there is none.
"""

from __future__ import annotations

import json
import os
import subprocess
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NoReturn

from rich.live import Live
from rich.text import Text

from megarl.config import dump_config
from megarl.monitoring.progress import span
from megarl.preflight import check_run
from megarl.run import metrics_file
from megarl.run.resume import check_inputs, check_unclaimed
from megarl.run.stopping import (
    EXIT_SECONDS,
    STOP_FILES,
    TERMINATED,
    TIME_IS_UP,
    Stopped,
    job_end,
    stop_files,
)
from megarl.runtime.console import PlainConsole
from megarl.runtime.files import locked, write_whole
from megarl.runtime.processes import python_command, python_path
from megarl.study.config import Row, Study
from megarl.types import UserError

POLL_SECONDS = 0.5
STOP_SECONDS = 1800  # for an interrupted row to save; Ctrl-C again kills it
FIRST_STEP_SECONDS = 1800  # at most, for a row to start and finish a step


@dataclass(frozen=True)
class Outcome:
    """How a row's process ended, and the seconds that all its attempts took."""

    finished: bool
    seconds: float
    error: str | None = None


def run_study(study: Study) -> list[str]:
    """Run every row that has not finished; return one line for each that failed.

    Raises Stopped if a STOP file, SIGTERM or the job's time limit ends the study first.
    """
    console = PlainConsole(soft_wrap=True)
    pending = [row for row in study.rows if not is_finished(row)]
    skipped = len(study.rows) - len(pending)
    console.print(f"{len(study.rows)} rows in {study.folder}" + (f", {skipped} finished before" if skipped else ""))
    if not pending:
        return []
    _check(study, pending)
    failures = []
    with locked(study.folder, "study.dir", "a study") as lock:
        usual = 0.0
        for position, row in enumerate(pending):
            if usual and time.time() + min(usual, FIRST_STEP_SECONDS) + EXIT_SECONDS > job_end():
                _stop(study, TIME_IS_UP, console)
            if position and _stop_file(study):
                _stop(study, 0, console)
            outcome, status = _run(row, lock, Progress(study, pending[position:], console))
            if status in (TIME_IS_UP, TERMINATED) or (status == 0 and not outcome.finished and _stop_file(study)):
                _stop(study, status, console)
            usual = outcome.seconds
            if outcome.finished:
                end = "finished" + _result(row)
            else:
                failures.append(f"{row.name}: {outcome.error}")
                end = f"failed: {outcome.error}"
            progress = Progress(study, pending[position + 1 :], console)
            console.print(f"{progress.count(row)}  {row.name}  {end}  {span(outcome.seconds)}; {progress.times()}")
    return failures


def _stop_file(study: Study) -> Path | None:
    return next((file for file in stop_files(study.folder) if file.exists()), None)


def _stop(study: Study, status: int, console: PlainConsole) -> NoReturn:
    causes = {TIME_IS_UP: "before the job's time limit", TERMINATED: "by SIGTERM"}
    cause = causes.get(status) or f"by {_stop_file(study)}, which must be removed"
    console.print(f"the study is stopped {cause}; the same command continues it")
    raise Stopped(status)


def is_finished(row: Row) -> bool:
    return (outcome := read_outcome(row)) is not None and outcome.finished


def read_outcome(row: Row) -> Outcome | None:
    """Read how a row ended. None: never started, running, killed together with the study, or no readable record."""
    try:
        return Outcome(**json.loads((row.folder / "row.json").read_text()))
    except (FileNotFoundError, ValueError, TypeError):
        return None


def last_step(row: Row) -> int:
    """Return the last step that the row's metrics record; 0 before the first."""
    return max((int(metrics["step"]) for metrics in metrics_file.read_metrics(row.folder)), default=0)


class Progress:
    """The progress of a study: which row of how many, the time used, and about how much is left."""

    def __init__(self, study: Study, unfinished: list[Row], console: PlainConsole) -> None:
        self.study, self.unfinished, self.console = study, unfinished, console
        outcomes = [outcome for row in study.rows if (outcome := read_outcome(row))]
        self._used = sum(outcome.seconds for outcome in outcomes)
        finished = [outcome.seconds for outcome in outcomes if outcome.finished]
        self._usual = sum(finished) / len(finished) if finished else None

    def count(self, row: Row) -> str:
        return f"row {self.study.rows.index(row) + 1}/{len(self.study.rows)}"

    def times(self, running: float = 0.0, fraction: float = 0.0) -> str:
        """Say the time used and left. The current row has done a `fraction` of its steps in `running` seconds."""
        usual, used, rows = self._usual, self._used + running, len(self.unfinished)
        if fraction > 0:
            whole = running / fraction
            left: float | None = whole - running + (rows - 1) * (usual or whole)
        else:
            left = None if usual is None else max(rows * usual - running, 0)
        return f"used {span(used)}, left " + ("?" if left is None else "about " + span(left))


def _check(study: Study, pending: list[Row]) -> None:
    """Raises UserError, before anything starts, if a row of any recipe would be refused.

    Also if any row, finished or not, was made from other files than those that are there now.
    """
    firsts = {row.recipe: row for row in reversed(pending)}
    known: dict[str, dict[str, str] | None] = {}  # what is read -> its fingerprints
    for row in study.rows:
        config = row.config
        functions = config.reward.name, config.recipe.advantage, config.recipe.token_objective
        read = str((config.model, config.data, functions))
        try:
            if row in pending:
                check_unclaimed(row.folder, "study")
            if firsts.get(row.recipe) is row:
                check_run(config, "train", resume=True)
            if (row.folder / "inputs.json").is_file():
                known[read] = check_inputs(config, now=known.get(read))
        except UserError as error:
            raise UserError(f"{row.name}: {error}") from None


def _run(row: Row, lock: int, progress: Progress) -> tuple[Outcome, int]:
    """Make one attempt at a row; also return its exit status. On an interrupt, end the row's process and raise
    KeyboardInterrupt."""
    before = read_outcome(row)
    earlier = before.seconds if before else 0.0
    row.folder.mkdir(parents=True, exist_ok=True)
    config = row.folder / "config.yaml"
    write_whole(config, dump_config(row.config))
    (row.folder / "row.json").unlink(missing_ok=True)
    log, begun_at, started = row.folder / "train.log", last_step(row), time.monotonic()
    command = python_command("megarl.cli", "train", str(config), "--resume")
    with log.open("w") as output:
        # The row gets a session of its own: Ctrl-C reaches only the study, which then ends the row. The row also holds
        # the study's lock, so that no second study starts beside a row that outlives a killed study.
        process = subprocess.Popen(
            command,
            env=os.environ | python_path() | {STOP_FILES: "\n".join(map(str, stop_files(progress.study.folder)))},
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            pass_fds=[lock],
        )
        error: str | None = "interrupted"
        try:
            _wait(process, row, progress, begun_at, started)
            status, steps = process.returncode, row.config.run.steps
            if status in (TIME_IS_UP, TERMINATED) or (status == 0 and last_step(row) < steps):
                error = f"stopped after step {last_step(row)} of {steps}"
            else:
                error = _last_error(log, status) if status else None
        finally:
            _end(process)
            outcome = Outcome(error is None, earlier + time.monotonic() - started, error)
            write_whole(row.folder / "row.json", json.dumps(asdict(outcome)) + "\n")
    return outcome, process.returncode


def _wait(process: subprocess.Popen[bytes], row: Row, progress: Progress, begun_at: int, started: float) -> None:
    """Wait until the process ends; on a terminal, show a progress line."""
    console, steps = progress.console, row.config.run.steps
    if not console.is_terminal:
        process.wait()
        return
    with Live(console=console, transient=True, refresh_per_second=2) as live:
        while process.poll() is None:
            step, running = last_step(row), time.monotonic() - started
            fraction = (step - begun_at) / max(steps - begun_at, 1)
            times = progress.times(running, fraction)
            live.update(Text(f"{progress.count(row)}  {row.name}  step {step}/{steps}  {times}"))
            time.sleep(POLL_SECONDS)


def _end(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        process.terminate()  # not an interrupt, which background jobs of scripts ignore
        try:
            process.wait(STOP_SECONDS)
        except (subprocess.TimeoutExpired, KeyboardInterrupt):
            process.kill()  # its ranks die with it
            process.wait()


def _last_error(log: Path, status: int) -> str:
    said = [line for line in log.read_text(errors="replace").splitlines() if line.startswith("megarl: error: ")]
    return said[-1].removeprefix("megarl: error: ") if said else f"exit status {status}, see {log}"


def _result(row: Row) -> str:
    """Return the held-out results before and after training, if the row was evaluated."""
    name = f"avg@{row.config.eval.samples_per_prompt}"
    values = [metrics[f"eval/{name}"] for metrics in metrics_file.read_metrics(row.folder) if f"eval/{name}" in metrics]
    return f"  {name} {values[0]:.3f} -> {values[-1]:.3f}" if values else ""
