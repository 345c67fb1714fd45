"""The files of prepared data, which appear whole or not at all."""

import hashlib
import json
import os
import uuid
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from megarl.runtime.files import writing
from megarl.runtime.storage.outputs import publish
from megarl.types import UserError

ELSEWHERE = "or name another --out"
encode_row = json.JSONEncoder(ensure_ascii=False, default=str).encode


class OutputFile:
    """A JSONL file that appears whole, by `commit`, or not at all: an exception removes even a committed file.

    Raises UserError if the file can't be written.
    """

    def __init__(self, path: Path, scratch_folder: Path) -> None:
        self.path, self.scratch_folder, self.rows = path, scratch_folder, 0
        self._partial = scratch_folder / f"{uuid.uuid4().hex}.partial"
        self._hash = hashlib.sha256()
        self._committed = False

    def write(self, row: dict[str, Any]) -> None:
        self.write_line(encode_row(row))

    def write_line(self, text: str) -> None:
        line = f"{text}\n".encode()
        try:
            self._file.write(line)
        except OSError:
            with writing(self.path, ELSEWHERE):  # entered only now: that takes longer than a write
                raise
        self._hash.update(line)
        self.rows += 1

    def written(self) -> Iterator[str]:
        """Yield the lines written so far."""
        self.finish()
        with self._partial.open(encoding="utf-8") as file:
            yield from (line[:-1] for line in file)

    def finish(self) -> str:
        """Finish the file on disk; return the hash of all its rows."""
        with writing(self.path, ELSEWHERE):
            self._file.flush()
            os.fsync(self._file.fileno())  # before it is read back, and before any of the files is published
        return self._hash.hexdigest()

    def commit(self) -> None:
        if os.path.lexists(self.path):
            raise UserError(f"{self.path} exists; name another --out")
        with writing(self.path, ELSEWHERE):
            self._file.close()
            self._committed = True
            publish(self._partial, self.path, replace=True)

    def __enter__(self) -> OutputFile:
        with writing(self.path, ELSEWHERE):
            self._file = self._partial.open("wb")
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        with suppress(OSError):  # on a full disk, close still fails to write the rest
            self._file.close()
        if kind and self._committed:
            self.path.unlink(missing_ok=True)
