"""Check that the files of a checkpoint are as they were written. files.json holds the size and hash of each."""

import json
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import xxhash

from megarl.learner.checkpoints.shards import Shards, Unreadable
from megarl.learner.mesh import TIMEOUT, Mesh
from megarl.learner.shared_progress import shared_progress
from megarl.runtime.phases import report_progress
from megarl.runtime.storage.formats.checkpoints import UNHASHED, migrate_file_entry
from megarl.runtime.storage.io_errors import read_bytes, with_retries
from megarl.runtime.storage.io_progress import Pace
from megarl.runtime.storage.shared import catch_up, listing

FILES = "files.json"
READ_BYTES = 2**24  # at a time, at most
OR_EARLIER = "; if the file is lost for good, write the name of an earlier checkpoint into LATEST"


def digest(file: Path, advance: Callable[[], None] = report_progress, advice: str = "") -> list[Any]:
    """Return the file's size and hash. Raises StorageError, with the `advice`, if reading it keeps failing."""

    def read() -> list[Any]:
        hashed, size, pace = xxhash.xxh3_64(), 0, Pace(READ_BYTES)
        with file.open("rb") as opened:
            while True:
                with pace.timed():
                    part = opened.read(pace.size)
                if not part:
                    return [size, hashed.hexdigest()]
                advance()
                hashed.update(part)
                size += len(part)

    return with_retries(read, file, advice)


def record(checkpoint: Path, known: Mapping[Path, list[Any]]) -> None:
    """Write files.json for all files now in the folder; `known` has the digests that needn't be computed again."""
    files = sorted({*known, *(file for file in checkpoint.rglob("*") if file.is_file())})
    written = {str(file.relative_to(checkpoint)): known.get(file) or digest(file) for file in files}
    (checkpoint / FILES).write_text(json.dumps(written, indent=1))


def recorded(checkpoint: Path) -> dict[str, list[Any]] | None:
    """Return the content of files.json: empty for a checkpoint that has none; None if it is damaged."""
    try:
        entries = dict(json.loads(read_bytes(checkpoint / FILES))).items()
        written = {name: migrate_file_entry(size, hashed) for name, (size, hashed) in entries}
    except FileNotFoundError:
        return {}
    except IsADirectoryError, ValueError, TypeError:
        return None
    inside = not any(Path(name).is_absolute() or ".." in Path(name).parts for name in written)
    return written if written and inside else None


def find_damage(checkpoint: Path, mesh: Mesh) -> str | None:
    """Describe the first file that isn't as it was written, or return None. Collective: each rank reads its share, as
    far as possible the files that it wrote."""
    catch_up(mesh.broadcast(listing(checkpoint) if mesh.rank == 0 else None))
    written = mesh.broadcast(recorded(checkpoint) if mesh.rank == 0 else None)
    if written is None:
        return f"{FILES} is malformed"
    with shared_progress(mesh, TIMEOUT.total_seconds()):
        damage = _hash_damage(checkpoint, written, mesh)
        if damage is None and not _has_all_hashes(written):
            damage = _crc_damage(checkpoint, mesh)
    return next(filter(None, mesh.gather(damage)), None)


def how_verified(checkpoint: Path) -> str:
    """Say what it means that `find_damage` found nothing."""
    if _has_all_hashes(recorded(checkpoint) or {}):
        return f"every file in {FILES} has the size and hash that were recorded when it was written"
    return "every stored tensor has the CRC-32 that was recorded when it was written"


def _has_all_hashes(written: dict[str, list[Any]]) -> bool:
    return bool(written) and UNHASHED not in written.values()


def _hash_damage(checkpoint: Path, written: dict[str, list[Any]], mesh: Mesh) -> str | None:
    for name, expected in written.items():
        if _writer(name) % mesh.world_size != mesh.rank:
            continue
        try:
            if digest(checkpoint / name, advice=OR_EARLIER) != expected and expected != UNHASHED:
                return f"{name} fails its checksum"
        except FileNotFoundError as error:
            return f"{name} can't be read ({error.strerror})"
    return None


def _crc_damage(checkpoint: Path, mesh: Mesh) -> str | None:
    for folder in (checkpoint, *(file.parent for file in sorted(checkpoint.glob("*/.metadata")))):
        try:
            if name := Shards(folder).first_crc_error(mesh.rank, mesh.world_size):
                return f"{(folder / name).relative_to(checkpoint)} fails its checksum"
        except Unreadable as error:
            return str(error)
    return None


def _writer(name: str) -> int:
    """Return the rank that wrote a file, as torch's names for shards tell; 0 for other files."""
    match = re.match(r"__(\d+)_", Path(name).name)
    return int(match[1]) if match else 0
