"""Which services a run waits for: its workers tell rank 0, which tells the watchdog, the user and `megarl status`."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from megarl.runtime.messages.log import CORRECTED, alarm
from megarl.runtime.phases import report_progress
from megarl.runtime.storage.io_errors import best_effort

FILE = "logs/waiting.megarl"  # a line for each service; it exists only during a wait
REPORT_SECONDS = 2.0
OUTAGE_SECONDS = 20.0  # without a reply, from which on failures are called an outage
REPEAT_SECONDS = 600.0  # between two alarms of one kind about a service


@dataclass(frozen=True)
class Wait:
    """A call is still under way."""

    service: str
    trouble: str  # the service's last failure, if it had one meanwhile
    silent: float  # seconds for which no call has succeeded
    limit: str  # the setting that limits them

    @property
    def is_outage(self) -> bool:
        return bool(self.trouble) and self.silent >= OUTAGE_SECONDS

    def __str__(self) -> str:
        if self.is_outage:
            return f"{self.service}, which has been down for {self.silent:.0f} s, up to {self.limit}: {self.trouble}"
        return self.service + (f", whose requests are slowed down or repeated: {self.trouble}" if self.trouble else "")


_latest: dict[str, tuple[float, Wait]] = {}  # service -> when its worst recent wait was reported, and that


def note_wait(wait: Wait) -> None:
    """The policy ends every call in time, so a wait is progress."""
    report_progress()
    when, other = _latest.get(wait.service, (0.0, wait))
    is_worse = (bool(wait.trouble), wait.silent) >= (bool(other.trouble), other.silent)
    if is_worse or time.monotonic() - when > 2 * REPORT_SECONDS:
        _latest[wait.service] = time.monotonic(), wait


def read_waits(run: Path) -> list[str]:
    with suppress(OSError):
        return (run / FILE).read_text(encoding="utf-8", errors="replace").splitlines()
    return []


class WaitReporter:
    """Writes the waits of this process into a run folder, on a thread of its own, until it is closed."""

    def __init__(self, run: Path, say: Callable[[str], object]) -> None:
        self._file, self._say, self._closed = run.absolute() / FILE, say, threading.Event()
        self._written: str | None = None
        self._thread = threading.Thread(target=self._look, name="waits", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        self._thread.join(REPORT_SECONDS)

    def _look(self) -> None:
        quiet_until: dict[tuple[str, bool], float] = {}
        while not self._closed.wait(REPORT_SECONDS):
            now = time.monotonic()
            waits = [wait for when, wait in _latest.copy().values() if now - when < 3 * REPORT_SECONDS]
            for wait in waits:
                if wait.trouble and now >= quiet_until.get(kind := (wait.service, wait.is_outage), 0.0):
                    quiet_until[kind] = now + REPEAT_SECONDS
                    self._say(
                        alarm(CORRECTED, f"waiting for {wait}", name="service_outage")
                        if wait.is_outage
                        else f"waiting for {wait}"
                    )
            self._write("\n".join(map(str, waits)))
        self._write("")

    def _write(self, text: str) -> None:
        with best_effort():
            if text != self._written:
                self._file.write_text(text, "utf-8", "replace") if text else self._file.unlink(missing_ok=True)
                self._written = text
