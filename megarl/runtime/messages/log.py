"""The logger "megarl", through which every message goes: to the terminal, and with its time to the run's log file.

Lines wait in memory until the run holds its folder, and while the file can't be written.
"""

from __future__ import annotations

import logging
import re
import sys
import threading
from collections import deque
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager, suppress
from enum import StrEnum, auto
from pathlib import Path

from megarl.runtime.messages.secrets import redacted

LOG_FILE = "logs/megarl.log"
DAMAGE_FILE = "logs/lasting_alarms.log"  # those of the latest attempt, for megarl status
LOGGER = logging.getLogger("megarl")
_FORMAT = logging.Formatter("%(asctime)s %(levelname)-7s %(message)s", "%Y-%m-%d %H:%M:%S%z")
unwritten: deque[str] = deque(maxlen=10_000)  # lines for the log file
_topics: set[Hashable] = set()  # what `is_first` has been asked about
_writing = threading.Lock()


class Severity(StrEnum):
    """The class of a finding, or ERROR for the message that ends a command."""

    ADVICE = auto()  # about a legitimate choice, speed or memory
    CORRECTED = auto()  # what megarl did about a mistake
    HARMFUL = auto()  # a wrong result; the run continues only if run.accept names the finding
    ERROR = auto()


ADVICE, CORRECTED = Severity.ADVICE, Severity.CORRECTED


class Message(str):
    """A line that has a severity. It is a string, so every function that shows lines takes it."""

    severity: Severity
    is_alarm: bool  # trackers send an alert for it
    is_lasting: bool  # the run goes on without what has failed
    summary: str  # an alarm's name and counts, which unlike its text may leave this machine


def _message(
    text: str, severity: Severity, is_alarm: bool = False, is_lasting: bool = False, summary: str = ""
) -> Message:
    message = Message(text)
    message.severity, message.is_alarm, message.is_lasting, message.summary = severity, is_alarm, is_lasting, summary
    return message


def warning(severity: Severity, text: str) -> Message:
    return _message(f"warning: {text}", severity)


def alarm(severity: Severity, text: str, label: str = "alarm", *, name: str = "other", **counts: float) -> Message:
    """W&B and MLflow get only the `name`, which is a constant or a metric's, and the `counts`."""
    summary = " ".join([name, *(f"{what}={count:g}" for what, count in counts.items())])
    return _message(f"{label}: {text}", severity, is_alarm=True, summary=summary)


def lasting_alarm(severity: Severity, text: str, *, name: str = "other") -> Message:
    return _message(f"alarm: {text}", severity, is_alarm=True, is_lasting=True, summary=name)


def fatal(text: str) -> Message:
    return _message(f"error: {text}", Severity.ERROR)


def reworded(line: str, text: str) -> str:
    """Return the text with the severity of the line, if that has one."""
    if not isinstance(line, Message):
        return text
    return _message(text, line.severity, line.is_alarm, line.is_lasting, line.summary)


class _Handler(logging.Handler):
    """Passes records to a function. It takes no lock and raises nothing: a message must not hold up or end a run."""

    def __init__(self, function: Callable[[logging.LogRecord], object]) -> None:
        super().__init__()
        self._function = function

    def handle(self, record: logging.LogRecord) -> bool:
        with suppress(OSError):
            self._function(record)
        return True


def to_stderr(text: str) -> None:
    print(f"megarl: {text}", file=sys.stderr, flush=True)


def _show(record: logging.LogRecord) -> None:
    unwritten.append(reworded(record.msg, _FORMAT.format(record) + "\n"))
    if show := getattr(record, "show", to_stderr):
        show(record.getMessage())


LOGGER.setLevel(logging.INFO)
LOGGER.propagate = False  # a library may have given the root logger a handler
LOGGER.addHandler(_Handler(_show))


def is_alarm(text: str) -> bool:
    return isinstance(text, Message) and text.is_alarm


def without_alarm(text: str, label: str) -> str:
    """Return an alarm as an ordinary message under another label, and any other message as it is."""
    return re.sub("(reward )?alarm: ", f"{label}: ", str(text), count=1) if is_alarm(text) else text


def waiting_alarms() -> list[str]:
    """Return the alarms that are not in the log file yet, such as those raised before the run had trackers."""
    return [reworded(line, line.rstrip("\n").split(maxsplit=3)[-1]) for line in [*unwritten] if is_alarm(line)]


def log(text: str, show: Callable[[str], object] | None = to_stderr) -> None:
    """Log a redacted line, at the level of its severity. `show` prints it; None keeps it off the terminal."""
    text, level = reworded(text, redacted(text)), logging.INFO
    if isinstance(text, Message):
        level = logging.ERROR if text.severity is Severity.ERROR else logging.WARNING
    # LOGGER.log would obey logging.disable, which silences Megatron during a save.
    LOGGER.callHandlers(LOGGER.makeRecord(LOGGER.name, level, "", 0, text, (), None, extra={"show": show}))


def is_first(topic: Hashable) -> bool:
    """Return whether this is the command's first call with the topic."""
    is_new = topic not in _topics
    _topics.add(topic)
    return is_new


def forget_messages() -> None:
    """Begin a new command, which inherits neither the waiting lines nor the warnings that were given once."""
    unwritten.clear()
    _topics.clear()


def write_log(folder: Path) -> None:
    """Append the waiting lines to a run's log file, unless another thread is doing so. Raises OSError."""
    while unwritten and _writing.acquire(blocking=False):
        try:
            lines, file = [*unwritten], folder / LOG_FILE
            file.parent.mkdir(parents=True, exist_ok=True)
            with file.open("a", encoding="utf-8", errors="backslashreplace") as opened:
                opened.writelines(lines)
            if lasting := [line for line in lines if isinstance(line, Message) and line.is_lasting]:
                with (folder / DAMAGE_FILE).open("a", encoding="utf-8", errors="backslashreplace") as opened:
                    opened.writelines(" ".join(line.partition("alarm: ")[2].split()) + "\n" for line in lasting)
            for _ in lines:
                unwritten.popleft()
        finally:
            _writing.release()


@contextmanager
def also_to(function: Callable[[str], object]) -> Iterator[None]:
    """Within the block, give each message to the function too."""
    handler = _Handler(lambda record: function(record.msg))
    LOGGER.handlers = [*LOGGER.handlers, handler]  # a new list, since other threads may be iterating over the old one
    try:
        yield
    finally:
        LOGGER.handlers = [other for other in LOGGER.handlers if other is not handler]
