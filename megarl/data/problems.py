"""The rows of a data set, read once and kept in a file; memory holds only their places in it."""

from __future__ import annotations

import hashlib
import json
import os
import pickle
import tempfile
import weakref
from array import array
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, fields
from json.encoder import encode_basestring_ascii
from pathlib import Path
from typing import Any, overload

import numpy as np

from megarl.data.conversations import Turn
from megarl.runtime.files import writing
from megarl.types import Prompt

BLOCK = 1024  # rows written at a time, and read at a time when iterating over all
Told = list[str]  # what makes a problem: its source, id, text, answer and, if it has any, columns


@dataclass(frozen=True)
class Problem:
    """A row of a data set: the problem's text and its reference answer (or, for sft, the response)."""

    id: str
    text: str
    answer: str
    source: str  # data.train, or the name of an evaluation set
    turns: tuple[Turn, ...] = ()  # if the row is a conversation; `text` is then all that is said in it
    columns: dict[str, Any] = field(default_factory=dict)  # those that data.columns names, as JSON values
    ground_truth: Any = None  # the answer with its type in the row (number, bool, list, mapping); None: there is none
    row: dict[str, Any] = field(default_factory=dict)  # all columns, with their own names and types
    tools: tuple[dict[str, Any], ...] = ()  # the tool definitions of the column `tools`
    reply: tuple[Turn, ...] = ()  # the messages after `turns`, if the answer's column is a conversation

    def as_prompt(self, token_ids: Sequence[int] = ()) -> Prompt:
        return Prompt(token_ids=np.array(token_ids, dtype=np.int32), **vars(self))


NAMES = tuple(field.name for field in fields(Problem))


class Problems(Sequence[Problem]):
    """All problems of a split, in order, and a digest of each source.

    They lie in a file without a name in TMPDIR, which disappears when the last process that reads it ends. Pickling
    passes the path to that file: while this process holds the file, another one on this machine can open it too.
    """

    def __init__(self, problems: Iterable[Problem]) -> None:
        self._ends = array("q", [0])
        digests: dict[str, Digest] = {}
        waiting: list[bytes] = []

        def write() -> None:
            block = b"".join(waiting)
            waiting.clear()
            with writing(Path(tempfile.gettempdir()), "or set TMPDIR to a folder with more room"):
                while block:
                    block = block[file.write(block) :]

        with tempfile.TemporaryFile(buffering=0) as file:
            for problem in problems:
                record = pickle.dumps(tuple(getattr(problem, name) for name in NAMES), -1)
                self._ends.append(self._ends[-1] + len(record))
                digests.setdefault(problem.source, Digest()).add(problem)
                waiting.append(record)
                if len(waiting) == BLOCK:
                    write()
            write()
            self._hold(os.dup(file.fileno()))
        self.digests = {source: str(digest) for source, digest in digests.items()}

    def __len__(self) -> int:
        return len(self._ends) - 1

    @overload
    def __getitem__(self, index: int) -> Problem: ...
    @overload
    def __getitem__(self, index: slice) -> list[Problem]: ...
    def __getitem__(self, index: Any) -> Any:
        places = range(len(self))[index]
        if isinstance(places, int):
            return next(self._read(places, places + 1))
        return list(self._read(places.start, places.stop)) if places.step == 1 else [self[i] for i in places]

    def __iter__(self) -> Iterator[Problem]:
        for start in range(0, len(self), BLOCK):
            yield from self._read(start, min(start + BLOCK, len(self)))

    def __getstate__(self) -> dict[str, Any]:
        return {"path": f"/proc/{os.getpid()}/fd/{self._file}", "ends": self._ends, "digests": self.digests}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self._ends, self.digests = state["ends"], state["digests"]
        self._hold(os.open(state["path"], os.O_RDONLY | os.O_CLOEXEC))

    def _hold(self, file: int) -> None:
        self._file = file
        weakref.finalize(self, os.close, file)

    def _read(self, start: int, stop: int) -> Iterator[Problem]:
        ends = self._ends[start : max(stop, start) + 1]
        block = memoryview(os.pread(self._file, ends[-1] - ends[0], ends[0]))
        for i in range(len(ends) - 1):
            yield Problem(*pickle.loads(block[ends[i] - ends[0] : ends[i + 1] - ends[0]]))


def digests(problems: Iterable[Problem | Prompt]) -> dict[str, str]:
    """Return a digest of the problems of each source."""
    if isinstance(problems, Problems):
        return problems.digests
    found: dict[str, Digest] = {}
    for problem in problems:
        found.setdefault(problem.source, Digest()).add(problem)
    return {source: str(digest) for source, digest in found.items()}


class Digest:
    """A digest of a set's problems: tells whether a run or an evaluation was begun with the same problems."""

    def __init__(self) -> None:
        self._count, self._hash = 0, hashlib.sha256(b"[")

    def add(self, problem: Problem | Prompt) -> None:
        row = ", ".join(map(encode_basestring_ascii, told(problem)))  # as json.dumps writes the list of all rows
        self._hash.update(f"{', ' if self._count else ''}[{row}]".encode())
        self._count += 1

    def __str__(self) -> str:
        whole = self._hash.copy()
        whole.update(b"]")
        return f"{self._count} problems, sha256 {whole.hexdigest()}"


def told(problem: Problem | Prompt) -> Told:
    columns = [json.dumps(problem.columns, sort_keys=True)] if problem.columns else []
    return [problem.source, problem.id, problem.text, problem.answer, *columns]
