"""A run's files under a URL, by their names in its folder.

On S3 this uses only the calls that Google's S3 interface, R2 and MinIO have too: ListObjectsV2, HeadObject, GetObject,
PutObject, CopyObject, DeleteObject and multipart uploads.
"""

import queue
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from fsspec.callbacks import Callback

from megarl.runtime.storage.urls import open_url
from megarl.runtime.threads import in_thread, within

TRANSFERS = 4  # files at a time; s3fs holds up to 500 MiB of each in memory
COPY_BYTES = 5 * 2**30  # the limit of CopyObject
PART_BYTES = 64 * 2**20  # of a larger object, which is copied through this process


class Bucket:
    """Every method may raise any error of the storage's library.

    A write that is cut off may leave an empty or a short object, as on SeaweedFS. A copy has no body to cut off.
    """

    def __init__(self, url: str) -> None:
        self.url = url
        self._fs, root = open_url(url, "run.mirror")
        self._root = root.rstrip("/")
        self.moved = time.monotonic()  # when bytes were last transferred
        self.is_closed = False

    def sizes(self, folder: str = "") -> dict[str, int]:
        """Return the size of each file, except for unfinished ones and any that would leave a run's folder."""
        prefix, entries = f"{self._root}/", self._fs.find(f"{self._root}/{folder}".rstrip("/"), detail=True)
        sizes = {path.removeprefix(prefix): entry["size"] for path, entry in entries.items() if path.startswith(prefix)}
        return {
            name: size
            for name, size in sizes.items()
            if not name.endswith(".partial") and not {"", ".."} & {*name.split("/")}
        }

    def answers_within(self, seconds: float, name: str) -> bool:
        """Return whether the storage answers a question about this file in time, whether or not it has the file."""

        def ask() -> bool:
            self._fs.exists(f"{self._root}/{name}")
            return True

        return within(seconds, ask, otherwise=False)

    def read(self, name: str) -> bytes:
        """Return b"" for a file that doesn't exist."""
        with suppress(FileNotFoundError):
            return self._fs.cat_file(f"{self._root}/{name}")
        return b""

    def write(self, name: str, content: bytes) -> None:
        self._create(name, lambda path: self._fs.pipe_file(path, content))

    def put(self, name: str, file: Path) -> None:
        callback = Callback(hooks={"progress": self._advance})
        self._create(name, lambda path: self._fs.put_file(str(file), path, callback=callback))

    def get(self, name: str, file: Path) -> None:
        file.parent.mkdir(parents=True, exist_ok=True)
        self._fs.get_file(f"{self._root}/{name}", str(file))

    def copy(self, name: str, target: str, size: int) -> None:
        """Copy a file of `size` bytes."""
        self._create(target, lambda path: self._copy(f"{self._root}/{name}", path, size))

    def remove(self, name: str) -> None:
        self._advance()
        with suppress(FileNotFoundError):
            self._fs.rm_file(f"{self._root}/{name}")

    def remove_folder(self, folder: str, names: Iterable[str]) -> None:
        """Remove a folder, whose files are among these names."""
        in_parallel(self.remove, [name for name in names if name.startswith(f"{folder}/")])
        if not self._fs.async_impl:  # a file system has real folders
            with suppress(FileNotFoundError):
                self._fs.rm(f"{self._root}/{folder}", recursive=True)

    def _copy(self, source: str, target: str, size: int) -> None:
        """s3fs's own copy of a large object needs UploadPartCopy, which Google lacks."""
        if "s3" not in self._fs.protocol:
            self._fs.cp_file(source, target)
        elif size <= COPY_BYTES:
            (bucket, key, _), (_, new_key, _) = self._fs.split_path(source), self._fs.split_path(target)
            self._fs.call_s3("copy_object", Bucket=bucket, Key=new_key, CopySource={"Bucket": bucket, "Key": key})
        else:
            with self._fs.open(source, cache_type="none") as old, self._fs.open(target, "wb", PART_BYTES) as new:
                while part := old.read(PART_BYTES):
                    new.write(part)
                    self._advance()

    def _create(self, name: str, write: Callable[[str], object]) -> None:
        """In a file system, a rename keeps readers from seeing a part of the file."""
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


def in_parallel(transfer: Callable[[str], object], names: Iterable[str]) -> None:
    """Raise the first error, once all threads have ended. An executor's threads would keep the process from exiting
    while a server is silent."""
    waiting, ordered = queue.Queue[str](), sorted(names)
    for name in ordered:
        waiting.put(name)
    waiting.shutdown()

    def work() -> None:
        try:
            with suppress(queue.ShutDown):
                while True:
                    transfer(waiting.get())
        finally:
            waiting.shutdown(immediate=True)  # after an error, the other threads begin no further transfer

    workers = [in_thread(work, "mirror") for _ in ordered[:TRANSFERS]]
    for error in [worker.exception() for worker in workers]:
        if error:
            raise error
