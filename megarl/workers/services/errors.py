"""How a request to a service can fail, and which HTTP status means what."""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import suppress
from email.utils import parsedate_to_datetime

REFUSALS = (401, 402, 404, 429, 503, 529)  # the key, the quota, a model that isn't loaded yet, the rate, the load
TRANSIENT = (408, 409, 425)  # besides 5xx


class CallFailed(Exception):
    """A request has no usable answer. The cause may be the request or the service."""

    def __init__(self, reason: str, *, may_have_run: bool = True, would_recur: bool = False) -> None:
        super().__init__(reason)
        self.may_have_run, self.would_recur = may_have_run, would_recur


class Refused(CallFailed):
    """The service has not taken the request on, whatever is in it."""

    def __init__(self, reason: str, retry_after: float = 0.0) -> None:
        super().__init__(reason, may_have_run=False)
        self.retry_after = retry_after


def failure_of(status: int, headers: Mapping[str, str], reason: str) -> CallFailed:
    if status in REFUSALS:
        return Refused(reason, retry_after(headers))
    is_transient = status >= 500 or status in TRANSIENT
    return CallFailed(reason, may_have_run=is_transient or status < 400, would_recur=not is_transient)


def retry_after(headers: Mapping[str, str]) -> float:
    """Return the seconds that a reply asks to wait; 0 if it doesn't say."""
    for name, unit in (("retry-after-ms", 1e-3), ("retry-after", 1.0)):
        with suppress(KeyError, ValueError):
            return max(0.0, float(headers[name]) * unit)
    with suppress(KeyError, ValueError, OverflowError):
        return max(0.0, parsedate_to_datetime(headers["retry-after"]).timestamp() - time.time())
    return 0.0
