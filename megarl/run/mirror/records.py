"""Send a run's records to its mirror, and fetch them from there, as versions that an index vouches for (layout.py)."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from megarl.run.mirror.bucket import Bucket, in_parallel
from megarl.run.mirror.layout import (
    INDEX,
    OWN_VERSIONS,
    RECORD,
    VERSIONS,
    Contents,
    Index,
    Progress,
    Version,
    index_names,
    stamp,
)
from megarl.run.mirror.redaction import Redactor
from megarl.run.retention import KEPT
from megarl.runtime.messages.log import CORRECTED, alarm, log
from megarl.runtime.storage.records import CONFIG, TRACKERS, config_file
from megarl.types import UserError

ESSENTIAL = (CONFIG, "inputs.json", "origin.json", KEPT)  # without which a resume would be another run
# A resume reads these, so they go as they are. megarl has kept secrets out of them when it wrote them.
VERBATIM = (*ESSENTIAL, "versions.json", "logs/exported.json", TRACKERS, "metrics.jsonl", "saved_code/changes.jsonl")
# Only these besides, since the folder may hold the user's files too. The user's code and its output may have any key.
REDACTED = (
    *("example_prompts.txt", "unusable_rows.jsonl", "logs/megarl.log", "logs/attempts/*"),
    *("tensorboard/**/events.*", "samples/eval_[0-9]*.jsonl", "history/[0-9]*/*.*"),
)


class RecordSender:
    """The indexes of one attempt. `sizes`, the mirror's files, is kept up to date."""

    def __init__(
        self, bucket: Bucket, folder: Path, progress: Progress, redactor: Redactor, begun: Contents, index: Index
    ) -> None:
        self._bucket, self._folder, self._progress, self._redactor = bucket, folder, progress, redactor
        self._kept = dict(reversed(begun.indexes.items()))  # the last two indexes by name, the newest last
        self._attempt = 1 + max(
            (int(found["attempt"]) for found in map(INDEX.fullmatch, begun.sizes) if found), default=0
        )
        self._serial = 0
        self.index = index

    def send(self, names: Iterable[str], step: int, sizes: dict[str, int]) -> None:
        """Send the new versions of these records, then an index of `step`, and then copy them to their own names."""
        records, stamps = dict(self.index.records), dict[str, list[int]]()

        def send_changed(name: str) -> None:
            file = config_file(self._folder) if name == CONFIG else self._folder / name
            if not file.exists() or self._is_sent(name, file, sizes):
                return
            before, content = stamp(file), file.read_bytes()
            content = content if name in VERBATIM else self._redactor.redacted(name, content)
            records[name], stamps[name] = send_version(self._bucket, content, sizes), before

        def copy(name: str) -> None:
            self._bucket.copy(records[name].name, name, records[name].size)
            sizes[name], self._progress.sent[name] = records[name].size, stamps[name]

        in_parallel(send_changed, names)
        self.commit(replace(self.index, step=step, records=records), sizes)
        in_parallel(copy, stamps)

    def commit(self, index: Index, sizes: dict[str, int]) -> None:
        """Make this the index that counts. An attempt's first one takes the mirror over."""
        is_first = not self._serial or not self._kept.keys() & sizes.keys()  # or someone has emptied the mirror
        if index == self.index and not is_first:
            return
        name = f"{VERSIONS}/index_{self._attempt:06d}_{index.writer}_{self._serial + 1:09d}.json"
        self._bucket.write(name, content := index.as_bytes())
        before, self.index, sizes[name] = self.index, index, len(content)
        self._kept, self._serial = dict([*self._kept.items(), (name, index)][-2:]), self._serial + 1
        if is_first or index.exported != before.exported:
            self._bucket.write(RECORD, index.as_record())

    def check_writer(self, names: Iterable[str]) -> None:
        """Raise UserError if another attempt has written an index since this one's first."""
        newest = index_names(names)[-1:]
        if self._serial and newest and f"_{self.index.writer}_" not in newest[0]:
            raise UserError("another job has taken it over")

    def remove_old(self, names: Iterable[str]) -> None:
        """Remove the earlier indexes, and then the versions that only they had."""
        versions = {version.name for index in self._kept.values() for version in index.records.values()}
        old = {*filter(OWN_VERSIONS.fullmatch, names)} - versions - self._kept.keys()
        in_parallel(self._bucket.remove, index_names(old))
        in_parallel(self._bucket.remove, old - {*index_names(old)})

    def _is_sent(self, name: str, file: Path, sizes: dict[str, int]) -> bool:
        version = self.index.records.get(name)
        is_there = version is not None and sizes.get(name) == sizes.get(version.name) == version.size
        return is_there and self._progress.sent.get(name) == stamp(file)


def send_version(bucket: Bucket, content: bytes, sizes: dict[str, int]) -> Version:
    """Write the content under its hash, unless the mirror's files, `sizes`, have it already."""
    version = Version.of(content)
    if sizes.get(version.name) != version.size:
        bucket.write(version.name, content)
        sizes[version.name] = version.size
    return version


def fetch_record(bucket: Bucket, contents: Contents, name: str, file: Path) -> bool:
    """Download an intact version of an indexed record, and return whether it was the one under the record's own name.

    If there is none, `file` is absent. Raises UserError if a resume needs it.
    """
    current, earlier, *_ = [*(index.records.get(name) for index in contents.indexes.values()), None]
    found = _download(bucket, name, file)
    if found == current:
        return True
    for version in _versions(bucket, contents, name):
        if _download(bucket, version.name, file) == version:
            if found != earlier or version != current:  # else its upload was only cut off before the copy
                which = "its verified copy" if version == current else "another version"
                log(alarm(CORRECTED, f"{bucket.url}/{name} is damaged: {which} is used", name="damaged_record"))
            return False
    file.unlink(missing_ok=True)
    if name in ESSENTIAL:
        raise UserError(
            f"run.mirror={bucket.url} has no intact {name}; restore it, or delete {VERSIONS}/ there to resume from "
            "unverified files"
        )
    log(alarm(CORRECTED, f"{bucket.url}/{name} is damaged, and so is its copy: it is left out", name="damaged_record"))
    return False


def _versions(bucket: Bucket, contents: Contents, name: str) -> Iterator[Version]:
    """Yield the indexed version, and then those of today's indexes: a job that still runs may have replaced it."""
    assert contents.index
    yield contents.index.records[name]
    yield from (index.records[name] for index in Contents(bucket).indexes.values() if name in index.records)


def _download(bucket: Bucket, name: str, file: Path) -> Version | None:
    with suppress(FileNotFoundError):
        bucket.get(name, file)
        return Version.of(file.read_bytes())
    return None
