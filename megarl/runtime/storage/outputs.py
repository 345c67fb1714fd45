"""How megarl creates, replaces and removes files: it deletes or overwrites only what it wrote.

Work in progress lives in a `scratch` folder, the only kind that is removed whole. Everywhere else, megarl's files are
recognised one by one, by name (`remove_own`) or by content (`check_own`). No marker is needed, so this also holds for
folders that were moved, copied or written by an earlier version. A superseded job (lease.py) can't use these
functions.

Every output leaves its scratch folder through `publish`, which flushes it first: NFS may report a failed write only at
fsync or close. It also closes the output to those who can't read the command's inputs (private_inputs.py).
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import secrets
import shutil
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from itertools import count
from pathlib import Path

from megarl.runtime.messages.terminal import note
from megarl.runtime.phases import report_progress
from megarl.runtime.storage.holders import kernel_lock
from megarl.runtime.storage.io_errors import append, best_effort, with_retries
from megarl.runtime.storage.io_progress import fsync
from megarl.runtime.storage.lease import fence, is_leased
from megarl.runtime.storage.private_inputs import not_an_input, restrict
from megarl.types import UserError

# A reader takes a folder with one of these for a complete model, so they are moved into place last.
LAST = ("config.json", "metadata.json", "adapter_config.json")
UNSUPPORTED = (errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM, errno.EXDEV, errno.EINVAL)
HEAD_BYTES = 1 << 16  # how much of a file `is_own` reads
ABANDONED_SECONDS = 24 * 3600  # without a write, after which another node's scratch folder is removed


@contextmanager
def scratch(place: Path, purpose: str) -> Iterator[Path]:
    """Yield a new, empty folder in `place`, and remove it afterwards; after a failure, also the parents made for it.

    Also removes the scratch folders of the same `purpose` that a killed process left in `place`.
    """
    fence()
    _sweep(place, purpose)
    with parents(place):
        outer = place / f"{_prefix(purpose)}{secrets.token_hex(8)}"
        try:  # around mkdir too: a signal is most often handled right after a system call
            outer.mkdir(0o700)  # an output may turn out to be private; the folder within follows the umask
            with (outer / "lock").open("ab", buffering=0) as lock, not_an_input(outer):
                with suppress(OSError):  # a file system without locks: nothing is swept there
                    fcntl.flock(lock, fcntl.LOCK_EX)
                    lock.write(f"{socket.gethostname()}\n{kernel_lock(lock.fileno())}".encode())
                    os.close(os.dup(lock.fileno()))  # which flushes it to an NFS server
                (outer / "files").mkdir()
                yield outer / "files"
        finally:
            with best_effort():
                shutil.rmtree(outer, ignore_errors=True)


def without_scratch(path: object) -> str:
    """Return a path for a message: for one in a scratch folder, which will be gone, the folder around that."""
    found = re.match(r"(.*?)(?:^|/)\.[^/]*\.megarl-[0-9a-f]{16}", str(path))
    return (found[1] or ".") if found else str(path)


def _prefix(purpose: str) -> str:
    return f".{purpose[:40]}.megarl-"


def _sweep(place: Path, purpose: str) -> None:
    """Remove the scratch folders whose process has ended. A free flock says so only on that process's own node."""
    name = re.compile(re.escape(_prefix(purpose)) + "[0-9a-f]{16}")
    with suppress(OSError):
        for left in [path for path in place.iterdir() if name.fullmatch(path.name) and not path.is_symlink()]:
            with suppress(OSError):
                with (left / "lock").open("a+", errors="replace") as lock:
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    lock.seek(0)
                    host, _, held = lock.read().partition("\n")
                    is_local = host in ("", socket.gethostname()) or (held and held == kernel_lock(lock.fileno()))
                if is_local or is_leased(place) or _is_abandoned(left):
                    fence()
                    shutil.rmtree(left, ignore_errors=True)


def _is_abandoned(folder: Path) -> bool:
    return all(time.time() - path.lstat().st_mtime > ABANDONED_SECONDS for path in folder.rglob("*"))


@contextmanager
def parents(folder: Path) -> Iterator[None]:
    """Create a folder with its parents. After an exception, remove those that were created and are still empty."""
    made = [path for path in (folder, *folder.parents) if not os.path.lexists(path)]
    try:
        folder.mkdir(parents=True, exist_ok=True)
        yield
    except BaseException:
        for path in made:
            with best_effort():
                path.rmdir()
        raise


def check_new_folder(out: Path) -> Path:
    """Return the real path of `out`. Raises UserError unless it is absent or an empty folder, and can be written."""
    real = Path(os.path.realpath(out))
    _sweep(real, real.name)
    if os.path.lexists(real) and (not real.is_dir() or any(real.iterdir())):
        raise UserError(f"{out} exists and is not an empty folder; name another")
    nearest = next(path for path in (real, *real.parents) if os.path.lexists(path))
    if not nearest.is_dir():
        raise UserError(f"{out} can't be written: {nearest} is a file; name another")
    if not os.access(nearest, os.W_OK | os.X_OK):
        raise UserError(f"{out} can't be written: no permission to write in {nearest}; name another")
    return real


@contextmanager
def new_folder(out: Path) -> Iterator[Path]:
    """Yield a folder whose contents become those of `out` at the end. A failure leaves nothing behind.

    `out` is absent or empty. It may be a symlink, a mount point or the working directory. Raises UserError.
    """
    real = check_new_folder(out)
    with scratch_for(real) as partial:
        yield partial
        publish(partial, real)


def scratch_for(folder: Path) -> AbstractContextManager[Path]:
    """Return a scratch folder from which files can be renamed into `folder`, a real path that need not exist."""
    _sweep(folder.parent, folder.name)
    return scratch(folder if folder.is_dir() else folder.parent, folder.name)


def publish(source: Path, target: Path, replace: bool = False, make_way: Callable[[], object] = lambda: None) -> None:
    """Flush a finished file or folder to disk, move it to `target`, and flush its new name.

    With `replace`, a file replaces `target` atomically. `make_way` may remove what is in the way: it is called only
    once the new copy is on disk.
    """
    entries = [*source.rglob("*"), source]
    restrict(entries, target)
    for entry in entries:
        fsync(entry)
        report_progress()
    fence()
    make_way()
    if replace:
        source.replace(target)
    else:
        move_into(source, target)
    if target.is_dir():
        fsync(target)
    fsync(target.parent)


def move_into(source: Path, target: Path) -> None:
    """Move the contents of a scratch folder to `target`, replacing nothing. Atomic if `target` doesn't exist."""
    if not os.path.lexists(target):
        fence()
        source.rename(target)
        return
    if not (source.is_dir() and target.is_dir()):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(target))
    for path in sorted(source.iterdir(), key=lambda path: (path.name in LAST, path.name)):
        move_into(path, target / path.name)


def remove_own(folder: Path, pattern: str) -> None:
    """Remove the files below `folder` whose relative path matches the regular expression, and the folders that this
    leaves empty. All else stays, and so does whatever can't be removed. Symlinks below `folder` are not ours."""
    own, emptied = re.compile(pattern), set()
    for root, _, names in os.walk(folder, topdown=False):
        here = Path(root)
        for file in (here / name for name in names):
            if own.fullmatch(file.relative_to(folder).as_posix()) and not file.is_symlink():
                fence()
                with best_effort():
                    file.unlink()
                    emptied.add(here)
                    report_progress()
        if here in emptied or here == folder:
            with best_effort():
                here.rmdir()
                emptied.add(here.parent)


def is_own(file: Path, signature: str) -> bool:
    """Return whether megarl may write `file`: it is absent or empty, or the regular expression `signature`, which
    describes how megarl begins such a file, matches at its start."""
    if not os.path.lexists(file):
        return True
    try:
        if not file.is_file():
            return False
        head = with_retries(lambda: _head(file), file)
    except OSError:
        return False
    return not head or bool(re.match(signature.encode(), head, re.DOTALL))


def _head(file: Path) -> bytes:
    with file.open("rb") as opened:
        return opened.read(HEAD_BYTES)


def check_own(file: Path, signature: str, fix: str = "move it away") -> None:
    """Raise UserError unless `is_own`. Call this before the work whose result the file gets."""
    if not is_own(file, signature):
        raise UserError(f"{file} was not written by megarl, and would be overwritten; {fix}")


def check_file_system(folder: Path, key: str) -> None:
    """Raise UserError unless the folder's file system can do what a run needs, unlike most mounts of object stores."""
    with scratch(folder, "trial") as place:
        file, inner = place / "file", place / "folder"
        needs: dict[str, Callable[[], object]] = {
            "write files": lambda: [path.write_bytes(b"1") for path in (file, place / "new")],
            "append to a file": lambda: append(file, b"2"),
            "replace a file": lambda: (place / "new").replace(file),
            "make a folder": inner.mkdir,
            "rename a folder": lambda: inner.rename(place / "renamed"),
        }
        for need, attempt in needs.items():
            try:
                attempt()
            except OSError as error:
                if error.errno not in UNSUPPORTED:
                    raise
                raise UserError(
                    f"{key}={folder}: its file system can't {need} ({error.strerror}); use a POSIX file system, such "
                    "as NFS or Lustre"
                ) from None


def keep_beside(file: Path) -> Path:
    """Rename a file that is in the way, and that may be the user's, to FILE.1.bak or the next free number; say so."""
    kept = next(path for i in count(1) if not os.path.lexists(path := file.with_name(f"{file.name}.{i}.bak")))
    fence()
    file.rename(kept)
    note(f"{file} is replaced; its former contents are in {kept.name}")
    return kept
