"""What a mirror holds beside the run's own files, so that no upload that is cut off can damage it.

records/HASH                              a version of a record, such as metrics.jsonl; it is never overwritten
records/index_ATTEMPT_WRITER_SERIAL.json  whose run this is, and the version of each record; likewise
mirror.json                               whose run this is, for a mirror without an index, as those of format 6 are

The last intact index counts, and the one before it stays too. The records under their own names are copies.
"""

import json
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import xxhash

from megarl.run.mirror.bucket import Bucket
from megarl.runtime.files import read_json, write_whole
from megarl.runtime.storage.outputs import check_own
from megarl.runtime.storage.shared import refresh
from megarl.types import UserError

RECORD, LATEST, VERSIONS = "mirror.json", "checkpoints/LATEST", "records"
COMPLETE = "metadata.json"  # a checkpoint's last file to arrive, and its first to be deleted
INDEX = re.compile(rf"{VERSIONS}/index_(?P<attempt>\d+)_(?P<writer>\w+)_\d+\.json")
OWN_VERSIONS = re.compile(rf"{VERSIONS}/[0-9a-f]{{32}}|{INDEX.pattern}")
_RECORDED = ("megarl_run", "seed", "init_from", "writer", "exported")  # the fields of an index in mirror.json
Sizes = Mapping[str, int]  # of a mirror's files, by name


class Version(NamedTuple):
    """The contents of a record."""

    size: int
    digest: str

    @classmethod
    def of(cls, content: bytes) -> Version:
        return cls(len(content), xxhash.xxh3_128_hexdigest(content))

    @property
    def name(self) -> str:
        return f"{VERSIONS}/{self.digest}"


@dataclass(frozen=True)
class Index:
    megarl_run: str  # the run's id
    seed: int | None = None
    init_from: str | None = None
    writer: str = ""  # the attempt that may write
    exported: int = 0  # the step of the model in hf/
    step: int | None = None  # of the last checkpoint that the records belong to; None without an index
    records: dict[str, Version] = field(default_factory=dict)

    def as_bytes(self) -> bytes:
        values = asdict(self)
        return json.dumps(values | {"checksum": Version.of(json.dumps(values).encode()).digest}).encode()

    def as_record(self) -> bytes:
        """Return the contents of mirror.json."""
        return json.dumps({key: getattr(self, key) for key in _RECORDED}).encode()


class Contents:
    """A mirror at one moment. Raises UserError if it has files that aren't known as a run's."""

    def __init__(self, bucket: Bucket) -> None:
        self.sizes = bucket.sizes()
        intact = filter(None, (_index(name, bucket.read(name)) for name in index_names(self.sizes)[::-1]))
        self.indexes = dict(islice(intact, 2))  # by name, the newest first
        self.index = next(iter(self.indexes.values()), None) or self._unindexed(bucket)  # None: the mirror is empty
        self.named = named_step(bucket.read(LATEST)) if LATEST in self.sizes else None

    @property
    def latest(self) -> int:
        """The step to resume from: that of LATEST or, if that is damaged, the newest one; 0 if there is none."""
        step = max(checkpoint_steps(self.sizes), default=0) if self.named is None else self.named
        return step if self.index is None or self.index.step is None else min(step, self.index.step)

    def _unindexed(self, bucket: Bucket) -> Index | None:
        if all(map(OWN_VERSIONS.fullmatch, self.sizes)):
            return None
        with suppress(ValueError, TypeError, AttributeError):
            return Index(**{key: value for key, value in json.loads(bucket.read(RECORD)).items() if key in _RECORDED})
        if self.sizes.get(RECORD) == 0 and "inputs.json" in self.sizes:  # an upload was cut off
            return Index(Version.of(bucket.url.encode()).digest)
        raise UserError(f"run.mirror={bucket.url} has files but no valid {RECORD}; restore that, or name another URL")


@dataclass
class Progress:
    """The mirror.json of a run's folder: what the folder has sent to its mirror, or fetched from there."""

    megarl_run: str
    latest: int = 0  # the last step that the mirror may have from this folder
    sent: dict[str, list[int]] = field(default_factory=dict)  # name -> its `stamp` then
    named: int = 0  # the mirror's LATEST names at least this step, unless someone has rolled it back
    writer: str = ""  # the last attempt that this folder has made, or fetched
    folder: str = ""  # where that was, which tells a copy of the folder
    url: str = ""

    @classmethod
    def read(cls, folder: Path) -> Progress | None:
        check_own(refresh(folder / RECORD), r'\{"megarl_run": ')
        return cls(**read_json(folder / RECORD)) if (folder / RECORD).is_file() else None

    def save(self, folder: Path) -> None:
        self.folder = str(folder.resolve())
        write_whole(folder / RECORD, json.dumps(vars(self)))


def index_names(names: Iterable[str]) -> list[str]:
    """Return those of indexes, intact or not, the newest last."""
    return sorted(filter(INDEX.fullmatch, names))


def _index(name: str, content: bytes) -> tuple[str, Index] | None:
    with suppress(ValueError, TypeError, KeyError, AttributeError):
        values = json.loads(content)
        if values.pop("checksum") == Version.of(json.dumps(values).encode()).digest:
            records = {record: Version(*version) for record, version in values.pop("records").items()}
            is_inside = not any({"", ".."} & {*record.split("/")} for record in records)
            return (name, Index(**values, records=records)) if is_inside else None
    return None


def named_step(pointer: bytes) -> int | None:
    """Return the step in the text of a LATEST; None if that is damaged or cut off."""
    match = re.fullmatch(rb"step_(\d{6,}|\d+(?=\s))\s*", pointer)
    return int(match[1]) if match else None


def checkpoint_name(step: int) -> str:
    return f"checkpoints/step_{step:06d}"


def checkpoint_steps(sizes: Sizes) -> list[int]:
    """Return the steps of the complete checkpoints among a mirror's files, in order."""
    matches = (re.fullmatch(rf"checkpoints/step_(\d+)/{COMPLETE}", name) for name, size in sizes.items() if size)
    return sorted(int(match[1]) for match in matches if match)


def stamp(file: Path) -> list[int]:
    """Return what tells whether a file has changed since it was sent or fetched."""
    stat = file.stat()
    return [stat.st_size, stat.st_mtime_ns]
