"""Read the rows of a data set one at a time, with their places: from files, folders, file patterns or the hub."""

from __future__ import annotations

import codecs
import glob
import json
import re
import sys
from collections import Counter
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import Any

from megarl.data.columns import ArrowRow, Row
from megarl.runtime.files import refuse_broken_links, refuse_pointer
from megarl.types import UserError

FILES = (".jsonl", ".parquet")
PATTERN = re.compile(r"[*?[]")
SHARD = re.compile(r"\d+(-of-(\d+)\.)")  # train-00000-of-00003.parquet
SPLIT_NAMES = {
    "train": "train",
    **dict.fromkeys(("val", "valid", "validation", "dev"), "validation"),
    **dict.fromkeys(("test", "eval"), "test"),
    "dropped": "dropped",  # rows that `megarl prepare-data` leaves out
}


def is_file_name(name: str) -> bool:
    """Return whether a source is a file (present or not), a folder or a file pattern, not a data set of the hub."""
    path = Path(name)
    return bool(path.is_file() or PATTERN.search(name) or (path.is_dir() and _inside(path))) or name.endswith(
        (*FILES, ".gz")
    )


def files_of(setting: str, name: str) -> list[Path]:
    """Return the files of a source that is_file_name, in the order of their names. Errors call it `setting`."""
    path = Path(name)
    if path.is_file():
        return [path]
    if path.is_dir() and (files := _inside(path)):
        _check_shards(setting, path, files)
        return files
    if PATTERN.search(name):
        if found := [file for match in sorted(glob.glob(name, recursive=True)) if (file := Path(match)).is_file()]:
            _check_parts(setting, found)
            return found
        raise UserError(f"{setting}={name} matches no file; expected .jsonl or .parquet files")
    kind = ".parquet file" if path.suffix == ".parquet" else ".jsonl file, a hub data set, or arithmetic"
    what = "is not a file" if path.exists() else "does not exist"
    raise UserError(f"{setting}={path} {what}; expected a {kind}")


def _check_parts(setting: str, files: list[Path]) -> None:
    """Raises UserError if rows that `megarl prepare-data` held out or dropped are among `files`, beside the rest."""
    for file in files:
        whole = re.sub(r"\.(?:eval|dropped)(?=\.jsonl$)", "", file.name)
        if whole != file.name and file.with_name(whole) in files:
            raise UserError(f"{setting} matches {file} too, which was left out of {whole}; name a narrower pattern")


def _inside(folder: Path) -> list[Path]:
    """Return the data files directly in a folder, not those in its subfolders."""
    names = sorted(path.name for path in folder.iterdir() if path.is_file() and not path.name.startswith("."))
    return [folder / name for name in names if name.endswith((*FILES, *(f"{kind}.gz" for kind in FILES)))]


def _check_shards(setting: str, folder: Path, files: list[Path]) -> None:
    """Raises UserError if a folder's files are not the shards of one set (several kinds or splits), or not all."""
    refuse_broken_links(folder)
    kinds: dict[tuple[str, str], Path] = {}
    for file in files:
        words = re.split(r"[^a-z]+", file.name.lower())
        split = next((SPLIT_NAMES[word] for word in reversed(words) if word in SPLIT_NAMES), "train")
        kinds.setdefault((split, file.name.removesuffix(".gz").rpartition(".")[2]), file)
    if len(kinds) > 1:
        first, second = list(kinds.values())[:2]
        raise UserError(
            f"{setting}={folder} holds {first.name} and {second.name}, which are not shards of one set; name a "
            f"file or a pattern, e.g. {folder}/{first.stem[:5]}*{first.suffix}"
        )
    named = [(file.name, SHARD.search(file.name)) for file in files]
    shards = Counter((SHARD.sub(r"*\1", name), int(found[2])) for name, found in named if found)
    for (pattern, count), found in shards.items():
        if found < count:
            raise UserError(f"{setting}={folder} holds {found} of the {count} shards {pattern}; get the others")


class Rows:
    """Iterate over (where, row) of a source; `done` of `total` is the progress (bytes or rows; None: unknown).

    Errors call the source `setting`, e.g. data.train. With `streaming`, a hub data set is read as it downloads, without
    a copy on disk. Memory holds one row, or one batch of rows of a Parquet file.
    """

    def __init__(
        self, setting: str, name: str, subset: str | None = None, split: str = "train", streaming: bool = False
    ) -> None:
        self.setting, self.name, self.subset, self.split = setting, name, subset, split
        self.streaming = streaming
        self.done = 0
        self.total: int | None = None

    def __iter__(self) -> Iterator[tuple[str, Row]]:
        return self._of_files(files_of(self.setting, self.name)) if is_file_name(self.name) else self._of_hub()

    def id_of(self, where: str) -> str:
        """Return a row's id: its number and the part of its path that a pattern or folder leaves open.

        The id stays the same if the files move.
        """
        return where.removeprefix(f"{self._folder}/") if self._folder else where.rpartition("/")[2]

    @cached_property
    def _folder(self) -> Path | None:
        """The folder that holds all files of the source; None for the hub."""
        path = Path(self.name)
        if not is_file_name(self.name) or path.is_dir():
            return path if path.is_dir() else None
        return path.parent if path.is_file() else Path(f"{PATTERN.split(self.name)[0]}*").parent

    def _of_files(self, files: list[Path]) -> Iterator[tuple[str, Row]]:
        for file in files:
            refuse_pointer(file)
        self.done, self.total = 0, sum(map(_size, files))
        for file in files:
            yield from self._of_parquet(file) if file.suffix == ".parquet" else self._of_jsonl(file)

    def _of_jsonl(self, path: Path) -> Iterator[tuple[str, Row]]:
        try:
            lines = path.open("rb")
        except OSError as error:
            raise UserError(f"{self.setting}={path} can't be read: {error.strerror}") from None
        blank: int | None = None
        with lines:
            for number, line in enumerate(lines, 1):
                self.done += len(line)
                if not line.strip():
                    blank = blank or number  # blank lines are allowed if no row follows
                    continue
                if blank:
                    raise UserError(f"{path}:{blank} is empty; expected one JSON object per line")
                yield f"{path}:{number}", _row(f"{path}:{number}", line if number > 1 else _beginning(path, line))

    def _of_parquet(self, path: Path) -> Iterator[tuple[str, Row]]:
        import pyarrow
        import pyarrow.parquet

        number = 0
        try:
            with pyarrow.parquet.ParquetFile(path) as file:
                for batch in file.iter_batches(batch_size=1024):
                    for row in batch.to_pylist():
                        number += 1
                        self.done += 1
                        yield f"{path}:{number}", ArrowRow(row)
        except (pyarrow.ArrowException, OSError, ValueError) as error:  # ValueError: text that isn't UTF-8
            reason = (str(error).splitlines() or [type(error).__name__])[0]
            raise UserError(f"{path} is not a readable Parquet file: {reason} (behind row {number})") from None

    def _of_hub(self) -> Iterator[tuple[str, Row]]:
        import datasets
        from huggingface_hub.utils import logging

        logging.set_verbosity_error()  # hides failed attempts; the error below reports the last one
        try:
            rows = datasets.load_dataset(self.name, self.subset, split=self.split, streaming=self.streaming)
            splits = rows.info.splits or {}
            self.done, self.total = 0, splits[self.split].num_examples if self.split in splits else None
            for number, row in enumerate(rows):
                self.done += 1
                yield f"{self.name}[{self.split}]:{number}", ArrowRow(row)
        except Exception as error:  # the hub client raises dozens of types; all mean that this name can't be had
            reason, *more = str(error).splitlines() or [type(error).__name__]
            if reason.startswith("Config name is missing"):
                names, setting = more[0].rpartition(": ")[2], "--subset "
                if self.setting.startswith("data."):
                    setting = "data.subset="
                raise UserError(
                    f"{self.setting}={self.name} has several subsets; set {setting}NAME to one of {names}"
                ) from None
            raise UserError(
                f"{self.setting}={self.name}: neither a file nor a data set that could be loaded "
                f"(split {self.split}): {reason}"
            ) from None


def _size(path: Path) -> int:
    """Return the bytes of a JSONL file or the rows of a Parquet file; 0 if unreadable, which reading reports later."""
    if path.suffix != ".parquet":
        return path.stat().st_size
    import pyarrow.parquet

    try:
        return pyarrow.parquet.read_metadata(path).num_rows
    except (pyarrow.ArrowException, OSError):
        return 0


def _beginning(path: Path, line: bytes) -> bytes:
    """Return a file's first line without a byte order mark. Raises UserError for a compressed file."""
    if line.startswith(b"\x1f\x8b"):
        raise UserError(f"{path} is compressed; unpack it with gunzip")
    return line.removeprefix(codecs.BOM_UTF8)


class _RepeatedKey(ValueError):
    """A JSON object has the same key twice."""


def _object(pairs: list[tuple[str, Any]]) -> Row:
    row = dict(pairs)
    if len(row) < len(pairs):
        names = [name for name, _ in pairs]
        raise _RepeatedKey(next(name for name in names if names.count(name) > 1))
    return row


_DECODER = json.JSONDecoder(object_pairs_hook=_object)


def _row(where: str, line: bytes) -> Row:
    """Parse a row. Raises UserError if it is not a JSON object, or can't be written as text again."""
    try:
        row = _DECODER.decode(line.decode())
        if b"\\u" in line:
            json.dumps(row, ensure_ascii=False).encode()
    except UnicodeDecodeError:
        raise UserError(f"{where} is not UTF-8 text; save the file as UTF-8") from None
    except UnicodeEncodeError:
        raise UserError(f"{where} has half a character, an escape of \\ud800 to \\udfff alone; remove it") from None
    except RecursionError:
        raise UserError(f"{where} is nested too deeply; expected an object of texts and numbers") from None
    except json.JSONDecodeError as error:
        what = f"is not JSON ({error.msg} at column {error.colno})"
        raise UserError(f"{where} {what}; expected one JSON object per line") from None
    except _RepeatedKey as error:
        raise UserError(f"{where} has the key {error.args[0]!r} twice; keep one") from None
    except ValueError:  # int() limits the number of digits
        digits = sys.get_int_max_str_digits()
        raise UserError(f"{where} has an integer of more than {digits} digits; write it as a string") from None
    if not isinstance(row, dict):
        raise UserError(f"{where} is not a JSON object; expected one per line")
    return row
