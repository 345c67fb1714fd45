"""The rows of a data set, read once and kept in a file; memory holds only their places in it."""

import hashlib
import json
import os
import pickle
import shutil
import tempfile
import weakref
from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, fields
from itertools import pairwise
from json.encoder import encode_basestring_ascii
from operator import attrgetter
from pathlib import Path
from typing import IO, Any, NamedTuple, overload

import numpy as np

from megarl.data.chat.conversations import Turn
from megarl.models.storage.restricted_pickle import restricted_loads
from megarl.runtime.files import writing
from megarl.types import Form, Image, Prompt

BLOCK = 1024  # rows written at a time, and read at a time when iterating over all
BLOCK_BYTES = 1 << 25  # a block ends earlier if its rows take this much
Told = list[str]  # what makes a problem: its source, id, text, answer and, if it has any, columns
STORABLE = {  # all that rows and their checks may be made of, in a file that someone else may have written
    *("builtins.range", "collections.Counter", "array.array", "array._array_reconstructor", "decimal.Decimal"),
    *(f"datetime.{name}" for name in ("date", "time", "datetime", "timedelta", "timezone")),
    *(f"megarl.data.columns.{name}" for name in ("ArrowRow", "TextRow", "LongFloat")),
    *("megarl.data.problems.Problem", "megarl.data.problems.Unusable", "megarl.data.problems.Copy"),
    "megarl.data.prompts.Selection",
    *("megarl.runtime.messages.terminal.Finding", "megarl.runtime.messages.log.Severity"),
}
_CANONICAL = json.JSONEncoder(sort_keys=True, default=str).encode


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
    task: str = ""  # its name in the config's `tasks`
    data_source: str = ""  # the row's column of that name, as in verl
    fields: dict[str, str] = field(default_factory=dict)  # the columns that the templates name, as texts
    images: tuple[Image, ...] = ()
    options: tuple[
        str, ...
    ] = ()  # of a multiple-choice row whose ground truth is a letter: the texts of A, B and so on
    imports: tuple[str, ...] | None = None  # the modules that its tests need; None: they haven't been read
    list_answer: str | None = None  # data.list_answer, if the ground truth is a list
    list_items: tuple[str, ...] = ()  # with `list_answer`, the texts of that list's items
    answer_key: str = ""  # the column that the ground truth was read from
    template_kwargs: dict[str, Any] = field(default_factory=dict)  # the column `chat_template_kwargs`
    row_id: str = ""  # the row's own id, or else its place in its file
    prefill: str = ""  # the start of the assistant's turn, with which the prompt ends
    form: Form = "problem"
    rejected: tuple[Turn, ...] = ()  # dpo: the messages of the other response; `reply` or `answer` is the chosen one

    def replaced(self, **changes: Any) -> Problem:
        """Return what dataclasses.replace would, but faster: loading does this for every row."""
        problem = object.__new__(Problem)
        vars(problem).update(vars(self), **changes)
        return problem

    def as_prompt(self, token_ids: Sequence[int] = ()) -> Prompt:
        return Prompt(token_ids=np.array(token_ids, dtype=np.int32), **vars(self))


NAMES = tuple(field.name for field in fields(Problem))
_VALUES = attrgetter(*NAMES)


class Unusable(NamedTuple):
    """A row that was dropped, by its file and number."""

    source: str
    row: str
    reason: str


class Copy(NamedTuple):
    """A training problem that is a copy of an evaluation problem."""

    row: int  # among the training problems
    id: str
    source: str
    original_id: str
    original_source: str


class Problems(Sequence[Problem]):
    """All problems of a split, in order, and a digest of each source.

    They lie in a file without a name in TMPDIR, which disappears when the last process that reads it ends. Pickling
    passes the path to that file: while this process holds the file, another one on this machine can open it too.
    """

    def __init__(self, problems: Iterable[Problem]) -> None:
        self._ends = array("q", [0])
        self.firsts: dict[str, int] = {}  # source -> the index of its first problem
        self._is_trusted = True  # not if the rows come from a run's folder, which someone else may have written
        digests: dict[str, Digest] = defaultdict(Digest)
        self._tasks: dict[str, range] = {}
        waiting: list[bytes] = []

        def write() -> None:
            block = b"".join(waiting)
            waiting.clear()
            with writing(Path(tempfile.gettempdir()), "or set TMPDIR to a folder with more room"):
                while block:
                    block = block[file.write(block) :]

        with tempfile.TemporaryFile(buffering=0) as file:
            for index, problem in enumerate(problems):
                record = pickle.dumps(_VALUES(problem), -1)
                self._ends.append(self._ends[-1] + len(record))
                digests[problem.source].add(problem)
                self.firsts.setdefault(problem.source, index)
                start = self._tasks[problem.task].start if problem.task in self._tasks else index
                self._tasks[problem.task] = range(start, index + 1)
                waiting.append(record)
                if len(waiting) == BLOCK or self._ends[-1] - self._ends[-1 - len(waiting)] >= BLOCK_BYTES:
                    write()
            write()
            self._hold(os.dup(file.fileno()))
        self.digests = {source: str(digest) for source, digest in digests.items()}
        self.further_digests = {source: digest.further for source, digest in digests.items()}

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
        for block in self.blocks():
            yield from self._read(block.start, block.stop)

    def of_task(self, task: str) -> Problems:
        """Return a view of a task's problems."""
        rows, view = self._tasks.get(task, range(0)), object.__new__(Problems)
        vars(view).update(vars(self), _ends=self._ends[rows.start : rows.stop + 1])
        view.firsts = {source: index - rows.start for source, index in self.firsts.items() if index in rows}
        view._hold(os.dup(self._file))
        return view

    def by_source(self) -> dict[str, range]:
        """Return the indices of each source's problems."""
        bounds = pairwise([*self.firsts.values(), len(self)])
        return {source: range(start, stop) for source, (start, stop) in zip(self.firsts, bounds, strict=True)}

    def blocks(self) -> Iterator[range]:
        """Yield the indices of all problems, in blocks that are small enough to hold in memory."""
        start = 0
        while start < len(self):
            stop = bisect_left(self._ends, self._ends[start] + BLOCK_BYTES, start, min(start + BLOCK, len(self)))
            yield range(start, stop)
            start = stop

    @property
    def nbytes(self) -> int:
        return self._ends[-1] - self._ends[0]

    def stored_state(self) -> dict[str, Any]:
        """Return all but the rows themselves."""
        return vars(self) | {"_file": None}

    def store_rows(self, file: IO[bytes]) -> None:
        """Write the rows. Raises RefusedPickle if one has a value that isn't STORABLE."""
        for block in self.blocks():
            records = self._records(block.start, block.stop)
            for record in records:
                restricted_loads(record, STORABLE)
            file.write(b"".join(records))

    @classmethod
    def restored(cls, state: dict[str, Any], rows: IO[bytes]) -> Problems:
        """Undo `stored_state` and `store_rows`."""
        problems = object.__new__(cls)
        vars(problems).update(state)
        problems._is_trusted = False
        with tempfile.TemporaryFile() as file:
            shutil.copyfileobj(rows, file, 1 << 20)
            problems._hold(os.dup(file.fileno()))
        return problems

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_file": f"/proc/{os.getpid()}/fd/{self._file}"}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._hold(os.open(state["_file"], os.O_RDONLY | os.O_CLOEXEC))

    def _hold(self, file: int) -> None:
        self._file = file
        weakref.finalize(self, os.close, file)

    def _records(self, start: int, stop: int) -> list[bytes]:
        ends = self._ends[start : max(stop, start) + 1]
        block = os.pread(self._file, ends[-1] - ends[0], ends[0])
        return [block[begin - ends[0] : end - ends[0]] for begin, end in pairwise(ends)]

    def _read(self, start: int, stop: int) -> Iterator[Problem]:
        for record in self._records(start, stop):
            yield Problem(*(pickle.loads(record) if self._is_trusted else restricted_loads(record, STORABLE)))


def digests(problems: Iterable[Problem | Prompt]) -> dict[str, str]:
    """Return a digest of the problems of each source."""
    if isinstance(problems, Problems):
        return problems.digests
    return {source: str(digest) for source, digest in _by_source(problems).items()}


def further_digests(problems: Iterable[Problem | Prompt]) -> dict[str, dict[str, str]]:
    """Return Digest.further of each source."""
    if isinstance(problems, Problems):
        return problems.further_digests
    return {source: digest.further for source, digest in _by_source(problems).items()}


def _by_source(problems: Iterable[Problem | Prompt]) -> dict[str, Digest]:
    found: dict[str, Digest] = defaultdict(Digest)
    for problem in problems:
        found[problem.source].add(problem)
    return found


class Digest:
    """A digest of a set's problems: tells whether a run or an evaluation was begun with the same problems."""

    def __init__(self) -> None:
        self._count, self._hash = 0, hashlib.sha256(b"[")
        self._further: dict[str, Any] = defaultdict(hashlib.sha256)

    def add(self, problem: Problem | Prompt) -> None:
        row = ", ".join(map(encode_basestring_ascii, told(problem)))  # as json.dumps writes the list of all rows
        self._hash.update(f"{', ' if self._count else ''}[{row}]".encode())
        self._count += 1
        if problem.turns or problem.tools or problem.reply:
            self._further["messages"].update(_CANONICAL([problem.turns, problem.tools, problem.reply]).encode())
        if problem.template_kwargs:
            self._further["messages"].update(_CANONICAL([self._count, problem.template_kwargs]).encode())
        if problem.prefill:
            self._further["messages"].update(_CANONICAL([self._count, problem.prefill]).encode())
        if problem.rejected:
            self._further["rejected"].update(_CANONICAL(problem.rejected).encode())
        if problem.fields:
            self._further["template"].update(_CANONICAL(problem.fields).encode())
        if problem.images:
            self._further["images"].update(_CANONICAL([self._count, problem.images]).encode())
        if problem.row:
            self._further["columns"].update(_CANONICAL(problem.row).encode())

    @property
    def further(self) -> dict[str, str]:
        """Digests of what the main one leaves out, where problems have it: whole `messages`, all `columns`,
        those of the `template`, and `images`."""
        return {name: f"sha256 {found.hexdigest()}" for name, found in self._further.items()}

    def __str__(self) -> str:
        whole = self._hash.copy()
        whole.update(b"]")
        return f"{self._count} problems, sha256 {whole.hexdigest()}"


def told(problem: Problem | Prompt) -> Told:
    columns = [json.dumps(problem.columns, sort_keys=True)] if problem.columns else []
    return [problem.source, problem.id, problem.text, problem.answer, *columns]
