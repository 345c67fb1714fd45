"""Report findings, and show users' text in a terminal as text: control characters escaped, length limited."""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import wraps
from typing import Any, Literal, TypeVar, cast

from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import Severity, is_first, log, reworded, warning
from megarl.types import UserError

# C0 and C1 controls except tab and newline, and the marks that reorder text.
CONTROLS = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069]")
MAX_LINE = 2000  # characters of an error or a warning
MAX_LINES = 40
_collecting: list[list[Finding]] = []  # one list per active `collecting`; shared by all threads
_accepted: frozenset[Harmful] = frozenset()  # of the innermost `accepting`
_defers_refusals = False  # within `deferring_refusals`
Function = TypeVar("Function", bound=Callable[..., Any])


@dataclass(frozen=True)
class Finding:
    """What a check has found. `key` is the config key that it is about, if there is one."""

    message: str
    severity: Literal["ok", "note", "fails"] | Severity = "ok"
    fix: str = ""  # unless the message ends with it
    key: str = ""
    name: Harmful | None = None  # of a harmful finding that fails, for run.accept

    @property
    def verdict(self) -> str:
        """What megarl doctor calls it: ok, note, warning or fails."""
        return "warning" if isinstance(self.severity, Severity) else self.severity

    @property
    def line(self) -> str:
        text = printable(shortened(self.message, MAX_LINE))
        return warning(self.severity, text) if isinstance(self.severity, Severity) else text

    def __str__(self) -> str:
        return self.line


class HarmfulFinding(UserError):
    """A finding that gives a wrong result, and that run.accept doesn't name."""


def printable(text: str) -> str:
    """Return the text with its control characters as Python escapes. Tabs and newlines stay."""
    return reworded(text, CONTROLS.sub(lambda found: ascii(found[0])[1:-1], text))


def shortened(text: str, limit: int = 60) -> str:
    """Return the text, or its two ends if it is longer than `limit`."""
    return text if len(text) <= limit else f"{text[: limit // 2]}...{text[3 - limit // 2 :]}"


def error_lines(message: str) -> list[str]:
    """Return the lines of an error to print: escaped, and limited in length and number."""
    lines = message.removesuffix("\n").split("\n")
    more = [f"and {len(lines) - MAX_LINES} more"] if len(lines) > MAX_LINES else []
    return [printable(shortened(line, MAX_LINE)) for line in lines[:MAX_LINES]] + more


@contextmanager
def accepting(findings: Iterable[Harmful]) -> Iterator[None]:
    """Within the block, and on all threads, these harmful findings are only warnings."""
    global _accepted
    outer, _accepted = _accepted, frozenset(findings)
    try:
        yield
    finally:
        _accepted = outer


def obeys_accept(function: Function) -> Function:
    """Decorate an entry point whose first parameter is `config`, so that its run.accept holds during the call."""

    @wraps(function)
    def call(config: Any, *arguments: Any, **options: Any) -> Any:
        with accepting(config.run.accept):
            return function(config, *arguments, **options)

    return cast(Function, call)


@contextmanager
def deferring_refusals() -> Iterator[None]:
    """Within the block, `harmful` reports a finding that fails instead of raising. The caller must collect those."""
    global _defers_refusals
    outer, _defers_refusals = _defers_refusals, True
    try:
        yield
    finally:
        _defers_refusals = outer


def harmful(finding: Harmful, message: str, key: str = "", topic: Hashable = None) -> None:
    """Raise HarmfulFinding, or `warn_once` if the finding is accepted. The message ends with its fix.

    In a `Checklist` this returns, so the caller must be able to go on as if the finding were accepted.
    """
    if finding in _accepted:
        warn_once(Severity.HARMFUL, message, key, topic)
    elif _defers_refusals:
        report(Finding(message, "fails", key=key, name=finding))
    else:
        raise HarmfulFinding(f"{message}, or accept this with {accept_override([finding])}")


def accept_override(findings: Iterable[Harmful]) -> str:
    """Return the quoted override that accepts these findings, beside those that are accepted already."""
    return f"'run.accept=[{','.join(sorted({*_accepted, *findings}))}]'"


def warn(severity: Severity, message: str, key: str = "") -> None:
    report(Finding(message, severity, key=key))


def warn_once(severity: Severity, message: str, key: str = "", topic: Hashable = None) -> None:
    """Warn, unless this command has already given the message, or another one on the same `topic`."""
    if is_first(topic or (message, key)):
        warn(severity, message, key)


def note(message: str, key: str = "") -> None:
    report(Finding(message, "note", key=key))


@contextmanager
def collecting() -> Iterator[list[Finding]]:
    """Yield a list that gets the findings of the block, which are not printed."""
    _collecting.append(findings := list[Finding]())
    try:
        yield findings
    finally:  # not `pop`: the block of a generator that was abandoned ends out of turn
        _collecting[:] = [other for other in _collecting if other is not findings]


def findings_of(check: Callable[[], object]) -> list[Finding]:
    """Run a check, and return its warnings and notes instead of printing them."""
    with collecting() as findings:
        check()
    return findings


@contextmanager
def reporting() -> Iterator[list[Finding]]:
    """Yield the warnings and notes of the block, which are reported at its end, also if it fails."""
    try:
        with collecting() as findings:
            yield findings
    finally:
        for finding in findings:
            report(finding)


def report(finding: Finding) -> None:
    if _collecting:
        _collecting[-1].append(finding)
    else:
        log(finding.line)
