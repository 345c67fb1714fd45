"""What the ranks of a node tell the supervisor that restarts them, through a folder that is local to the node."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

OUTCOMES = "MEGARL_OUTCOMES"  # the folder; a new one for each attempt
CLAIM = "claim"


class Outcome(NamedTuple):
    """Why a process has failed."""

    status: int
    cause: str
    is_final: bool  # a user's error, a requested stop or a guard's verdict: a restart must not follow


def record_outcome(outcome: Outcome) -> None:
    _write(f"{os.getpid()}.json", json.dumps(outcome).encode())


class Claim(NamedTuple):
    """The run that rank 0 has begun or resumed. From then on, a restart resumes it."""

    folder: str
    earlier_attempt: int  # the number of the last that the folder has a record of


def record_claim(claim: Claim) -> None:
    _write(CLAIM, json.dumps(claim).encode())


def read_outcomes(folder: Path) -> list[Outcome]:
    """Return them in the order in which they were recorded."""
    files = sorted(folder.glob("*.json"), key=lambda file: file.stat().st_mtime_ns)
    return [Outcome(*json.loads(file.read_text())) for file in files]


def read_claim(folder: Path) -> Claim | None:
    return Claim(*json.loads((folder / CLAIM).read_text())) if (folder / CLAIM).exists() else None


def _write(name: str, content: bytes) -> None:
    if folder := os.environ.get(OUTCOMES):
        with suppress(OSError):  # the exit status still tells most of it
            (partial := Path(folder, f"{name}.partial")).write_bytes(content)
            partial.rename(Path(folder, name))
