"""A run's files under a URL, by their names in its folder, and the record that says whose they are.

The mirror's mirror.json has the run's id and the attempt that may write. That of the run's folder has the id too, and
what the folder has sent or fetched.
"""

import json
import re
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

from fsspec.callbacks import Callback

from megarl.runtime.files import read_json
from megarl.runtime.storage.outputs import check_own
from megarl.runtime.storage.shared import refresh
from megarl.runtime.storage.urls import open_url
from megarl.types import UserError

RECORD, LATEST = "mirror.json", "checkpoints/LATEST"
COMPLETE = "metadata.json"  # a checkpoint's last file to arrive, and its first to be deleted
TRANSFERS = 4  # files at a time; s3fs holds up to 500 MiB of each in memory


class Bucket:
    """Every method may raise any error of the storage's library."""

    def __init__(self, url: str) -> None:
        self.url = url
        self._fs, root = open_url(url, "run.mirror")
        self._root = root.rstrip("/")
        self.moved = time.monotonic()  # when bytes were last transferred
        self.is_closed = False

    def names(self) -> set[str]:
        """Return the names of all files, except unfinished ones and any that would leave a run's folder."""
        prefix = f"{self._root}/"
        names = (path.removeprefix(prefix) for path in self._fs.find(self._root) if path.startswith(prefix))
        return {name for name in names if not name.endswith(".partial") and not {"", ".."} & {*name.split("/")}}

    def read(self, name: str) -> bytes:
        """Return b"" for a file that doesn't exist."""
        with suppress(FileNotFoundError):
            return self._fs.cat_file(f"{self._root}/{name}")
        return b""

    def record(self) -> dict[str, Any]:
        """Return the mirror's record; empty if there are no files. Raises UserError if they aren't known as a run's."""
        with suppress(ValueError):
            record = json.loads(self.read(RECORD))
            if isinstance(record, dict) and "megarl_run" in record:
                return record
        if self.names():
            raise UserError(f"run.mirror={self.url} has files but no valid {RECORD}; restore that, or name another URL")
        return {}

    def latest(self) -> int:
        """Return the step that LATEST names, or if that is damaged, the newest complete one; 0 if there is none."""
        text = self.read(LATEST)
        match = re.fullmatch(rb"step_(\d+)\s*", text)
        return int(match[1]) if match else max(checkpoint_steps(self.names()), default=0)

    def write(self, name: str, content: bytes) -> None:
        self._create(name, lambda path: self._fs.pipe_file(path, content))

    def put(self, name: str, file: Path) -> None:
        callback = Callback(hooks={"progress": self._advance})
        self._create(name, lambda path: self._fs.put_file(str(file), path, callback=callback))

    def get(self, name: str, file: Path) -> None:
        file.parent.mkdir(parents=True, exist_ok=True)
        self._fs.get_file(f"{self._root}/{name}", str(file))

    def move(self, name: str, target: str) -> None:
        self._create(target, lambda path: self._fs.mv(f"{self._root}/{name}", path))

    def remove(self, name: str) -> None:
        """Remove a file or a folder."""
        with suppress(FileNotFoundError):
            self._fs.rm(f"{self._root}/{name}", recursive=True)

    def _create(self, name: str, write: Callable[[str], object]) -> None:
        """An object appears whole or not at all. In a file system, that takes a rename."""
        self._advance()
        path = f"{self._root}/{name}"
        if self._fs.async_impl:
            write(path)
            return
        if "file" in self._fs.protocol:  # the run's inputs may be private
            Path(self._root).mkdir(mode=0o700, parents=True, exist_ok=True)
        self._fs.makedirs(path.rpartition("/")[0], exist_ok=True)
        write(f"{path}.partial")
        self._fs.mv(f"{path}.partial", path)

    def _advance(self, *_: object) -> None:
        if self.is_closed:
            raise RuntimeError("the run has ended")
        self.moved = time.monotonic()


def checkpoint_name(step: int) -> str:
    return f"checkpoints/step_{step:06d}"


def checkpoint_steps(names: Iterable[str]) -> list[int]:
    """Return the steps of the complete checkpoints among a mirror's files, in order."""
    matches = (re.fullmatch(rf"checkpoints/step_(\d+)/{COMPLETE}", name) for name in names)
    return sorted(int(match[1]) for match in matches if match)


def local_record(folder: Path) -> dict[str, Any]:
    check_own(refresh(folder / RECORD), r'\{"megarl_run": ')
    return read_json(folder / RECORD) if (folder / RECORD).is_file() else {}


def stamp(file: Path) -> list[int]:
    """Return what tells whether a file has changed since it was sent or fetched."""
    stat = file.stat()
    return [stat.st_size, stat.st_mtime_ns]


def in_parallel(transfer: Callable[[str], object], names: Iterable[str]) -> None:
    with ThreadPoolExecutor(TRANSFERS, "mirror") as pool:
        list(pool.map(transfer, sorted(names)))
