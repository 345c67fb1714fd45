"""Check that the files of a checkpoint are as they were written. files.json holds the size and hash of each."""

from __future__ import annotations

import errno
import json
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import xxhash

from megarl.learner.checkpoints.shards import Shards, Unreadable
from megarl.learner.mesh import TIMEOUT, Mesh
from megarl.learner.shared_progress import shared_progress
from megarl.runtime.io_progress import Pace
from megarl.runtime.phases import get_on
from megarl.runtime.shared import catch_up, listing

FILES = "files.json"
READ_BYTES = 2**24  # at a time, at most


def digest(file: Path, advance: Callable[[], None] = get_on) -> list[Any]:
    """Return the file's size and hash, or None and why it can't be read."""
    hashed, size, pace = xxhash.xxh3_64(), 0, Pace(READ_BYTES)
    try:
        with file.open("rb") as opened:
            while True:
                with pace.timed():
                    part = opened.read(pace.size)
                if not part:
                    break
                advance()
                hashed.update(part)
                size += len(part)
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.EIO):  # the file may be intact, and readable the next time
            raise
        return [None, f"can't be read ({error.strerror})"]
    return [size, hashed.hexdigest()]


def record(checkpoint: Path, known: Mapping[Path, list[Any]]) -> None:
    """Write files.json for all files now in the folder; `known` has the digests that needn't be computed again."""
    files = sorted({*known, *(file for file in checkpoint.rglob("*") if file.is_file())})
    written = {str(file.relative_to(checkpoint)): known.get(file) or digest(file) for file in files}
    (checkpoint / FILES).write_text(json.dumps(written, indent=1))


def recorded(checkpoint: Path) -> dict[str, list[Any]] | None:
    """Return the content of files.json: empty for a checkpoint that has none; None if it is damaged."""
    try:
        written = {name: [int(size), hashed] for name, (size, hashed) in _load(checkpoint / FILES).items()}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, TypeError):
        return None
    inside = not any(Path(name).is_absolute() or ".." in Path(name).parts for name in written)
    return written if written and inside else None


def find_damage(checkpoint: Path, mesh: Mesh) -> str | None:
    """Describe the first file that isn't as it was written, or return None. Collective: each rank reads its share, as
    far as possible the files that it wrote."""
    catch_up(mesh.broadcast(listing(checkpoint) if mesh.rank == 0 else None))
    written = mesh.broadcast(recorded(checkpoint) if mesh.rank == 0 else None)
    if written is None:
        return f"{FILES} can't be read"
    with shared_progress(mesh, TIMEOUT.total_seconds()):
        own = _hash_damage(checkpoint, written, mesh) if written else _crc_damage(checkpoint, mesh)
    return next(filter(None, mesh.gather(own)), None)


def how_verified(checkpoint: Path) -> str:
    """Say what it means that `find_damage` found nothing."""
    if recorded(checkpoint):
        return f"every file in {FILES} has the size and hash that were recorded when it was written"
    return "every stored tensor has the CRC-32 that was recorded when it was written"


def _hash_damage(checkpoint: Path, written: dict[str, list[Any]], mesh: Mesh) -> str | None:
    for name, expected in written.items():
        if _writer(name) % mesh.world_size == mesh.rank and (found := digest(checkpoint / name)) != expected:
            return f"{name} {found[1] if found[0] is None else 'fails its checksum'}"
    return None


def _crc_damage(checkpoint: Path, mesh: Mesh) -> str | None:
    for folder in (checkpoint, *(file.parent for file in sorted(checkpoint.glob("*/.metadata")))):
        try:
            if name := Shards(folder).first_crc_error(mesh.rank, mesh.world_size):
                return f"{(folder / name).relative_to(checkpoint)} fails its checksum"
        except Unreadable as error:
            return str(error)
    return None


def _load(file: Path) -> dict[str, Any]:
    return dict(json.loads(file.read_text()))


def _writer(name: str) -> int:
    """Return the rank that wrote a file, as torch's names for shards tell; 0 for other files."""
    match = re.match(r"__(\d+)_", Path(name).name)
    return int(match[1]) if match else 0
