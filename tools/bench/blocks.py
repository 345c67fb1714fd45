"""Runs of `megarl train` that take turns on this machine: each is stopped (SIGSTOP) while another has its steps."""

import json
import math
import os
import signal
import statistics
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

import psutil

ROOT = Path(__file__).resolve().parents[2]
Row = dict[str, float]  # of metrics.jsonl


class Peak(threading.Thread):
    """The largest proportional set size of a process tree while it runs its blocks, in MiB."""

    def __init__(self, process: subprocess.Popen) -> None:
        super().__init__(daemon=True)
        self.process, self.mib, self.active = process, 0.0, threading.Event()
        self.start()

    def run(self) -> None:
        most = 0
        while self.process.poll() is None:
            self.active.wait()
            with suppress(psutil.Error):  # a member has just ended
                members = tree(self.process.pid)
                # A process stands still while its shared pages are counted, so only at a new peak of resident memory.
                if (resident := sum(one.memory_info().rss for one in members)) > 1.02 * most or not self.mib:
                    self.mib = max(self.mib, sum(one.memory_full_info().pss for one in members) / 2**20)
                    most = resident
            time.sleep(0.5)


def tree(pid: int) -> list[psutil.Process]:
    root = psutil.Process(pid)
    return [root, *root.children(recursive=True)]


def checked_out(revision: str, folder: Path) -> Path:
    """Return a new folder with the files of a git revision."""
    folder.mkdir()
    files = subprocess.check_output(["git", "archive", revision], cwd=ROOT)
    subprocess.run(["tar", "-x"], input=files, cwd=folder, check=True)
    return folder


class Megarl:
    """An endless run of `megarl train CONFIG` that is stopped between blocks."""

    def __init__(self, folder: Path, config: str, overrides: list[str], warmup: int = 3, root: Path = ROOT) -> None:
        self.metrics = folder / "metrics.jsonl"
        arguments = ["train", config, f"run.dir={folder}", "run.steps=1000000", "run.accept=[no_updates]", *overrides]
        command = [sys.executable, "-m", "megarl.cli", *arguments]
        path = os.pathsep.join(filter(None, (str(root), os.environ.get("PYTHONPATH"))))
        self.process = subprocess.Popen(
            command, cwd=root, env=os.environ | {"PYTHONPATH": path}, stdout=subprocess.DEVNULL
        )
        self.peak = Peak(self.process)
        self._wait_for(warmup)
        self._signal(signal.SIGSTOP)

    def block(self, steps: int) -> list[Row]:
        """Run `steps` whole steps and return their metrics.

        The last stop came just after a step began. That step counts if the pause was longer than it: its times that
        are as long as the pause then contain it, which is taken off. Otherwise it is left out.
        """
        start, paused = len(self._rows()), time.monotonic() - self._stopped
        self._signal(signal.SIGCONT)
        self.peak.active.set()
        self._wait_for(start + 1)
        is_whole = time.monotonic() - self._stopped < 2 * paused
        start, paused = (start, paused) if is_whole else (start + 1, math.inf)
        self._wait_for(start + steps)
        self.peak.active.clear()
        self._signal(signal.SIGSTOP)
        first, *others = self._rows()[start : start + steps]
        return [first | {k: v - paused for k, v in first.items() if k.startswith("time/") and v >= paused}, *others]

    def write_samples(self, row: Row) -> None:
        """Run on until a step's samples, which are written in the background, are in their file."""
        file = self.metrics.with_name("samples") / f"step_{int(row['step']):06d}.jsonl"
        self._signal(signal.SIGCONT)
        self._wait_for(int(row["samples/generated"]), file)
        self._signal(signal.SIGSTOP)

    def close(self) -> None:
        self._signal(signal.SIGKILL)
        self.process.wait()

    def _rows(self) -> list[Row]:
        text = self.metrics.read_text() if self.metrics.exists() else ""
        return [json.loads(line) for line in text.rpartition("\n")[0].splitlines()]  # without a half-written one

    def _wait_for(self, rows: int, file: Path | None = None) -> None:
        file = file or self.metrics
        while not file.exists() or file.read_bytes().count(b"\n") < rows:
            if self.process.poll() is not None:
                sys.exit("megarl ended early; run the same command by hand to see why")
            time.sleep(0.05)

    def _signal(self, number: signal.Signals) -> None:
        for member in tree(self.process.pid):
            member.send_signal(number)
        if number == signal.SIGSTOP:
            self._stopped = time.monotonic()


def median(rows: list[Row], key: str) -> float:
    return statistics.median(row[key] for row in rows)


def phase_seconds(rows: list[Row]) -> dict[str, float]:
    return {k.removeprefix("time/"): median(rows, k) for k in rows[0] if k.startswith("time/") and k != "time/step"}
