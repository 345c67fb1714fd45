"""The known name that a misspelled one may stand for."""

from __future__ import annotations

from collections.abc import Iterable
from difflib import get_close_matches

SIMILAR = 0.5  # the least similarity, from 0 to 1, at which a name is suggested


def nearest(name: str, known: Iterable[str], similarity: float = SIMILAR) -> str | None:
    return next(iter(get_close_matches(name, known, n=1, cutoff=similarity)), None)


def did_you_mean(name: str, known: Iterable[str], similarity: float = SIMILAR) -> str:
    """Return ", did you mean X?" if a known name is close, else an empty string."""
    meant = nearest(name, known, similarity)
    return f", did you mean {meant}?" if meant else ""
