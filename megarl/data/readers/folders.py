"""Find the data files of a folder or a file pattern."""

import glob
import json
import re
from collections import Counter
from pathlib import Path

from megarl.data.readers import EXPECTED, EXTENSION, format_of
from megarl.runtime.files import refuse_broken_links
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import harmful, warn
from megarl.types import UserError

FILES = (".jsonl", ".parquet")  # a folder with such files is a set of shards; any other is laid out like a hub data set
PATTERN = re.compile(r"[*?[]")
SHARD = re.compile(r"\d+(-of-(\d+)\.)")  # train-00000-of-00003.parquet
SPLIT_NAMES = {
    "train": "train",
    **dict.fromkeys(("val", "valid", "validation", "dev"), "validation"),
    **dict.fromkeys(("test", "eval"), "test"),
    "dropped": "dropped",  # rows that `megarl prepare-data` leaves out
}
METADATA = re.compile(r"(dataset_infos?|dataset_dict|state|.*\.manifest)\.json")


def is_file_name(name: str) -> bool:
    """Return whether a source is a file (present or not), a folder of shards or a file pattern.

    Anything else is a data set with splits: on the hub, or in a folder.
    """
    path = Path(name)
    if path.is_file() or PATTERN.search(name) or name.endswith((*FILES, ".gz")):
        return True
    if path.is_dir():
        return any(file.name.removesuffix(".gz").endswith(FILES) for file in data_files(path))
    return bool(EXTENSION.search(name)) and (name.count("/") != 1 or path.parent.is_dir())  # or else OWNER/NAME.csv


def files_of(setting: str, name: str) -> list[Path]:
    """Return the files of a source that is_file_name, in the order of their names. Errors call it `setting`."""
    path = Path(name)
    if path.is_file():
        return [path]
    if path.is_dir() and (files := data_files(path)):
        files = [file for file in files if format_of(file.name) in ("jsonl", "parquet")] or files
        _check_shards(setting, path, files)
        return files
    if PATTERN.search(name):
        if found := [file for match in sorted(glob.glob(name, recursive=True)) if (file := Path(match)).is_file()]:
            _check_parts(setting, found)
            return found
        raise UserError(f"{setting}={name} matches no file")
    what = "is not a file" if path.exists() else "does not exist"
    raise UserError(f"{setting}={path} {what}; expected a file ({EXPECTED}), a hub data set, or arithmetic")


def data_files(folder: Path) -> list[Path]:
    """Return the data files directly in a folder, not those in its subfolders."""
    names = sorted(path.name for path in folder.iterdir() if path.is_file() and not path.name.startswith("."))
    return [folder / name for name in names if format_of(name) and not METADATA.fullmatch(name)]


def warn_of_others(setting: str, folder: Path, known: list[Path]) -> None:
    """Warn if a folder has data files besides the `known` ones."""
    names = {file.name for file in known}
    if others := [file.name for file in data_files(folder) if file.name not in names]:
        more = f" and {len(others) - 1} more files" if len(others) > 1 else ""
        warn(
            ADVICE, f"{setting}={folder}: not read: {others[0]}{more}; to read all, name a pattern such as '{folder}/*'"
        )


def check_split(setting: str, folder: Path, files: list[Path], split: str) -> None:
    """Report a folder whose files are all read, although their names say that some belong to another split."""
    named = [file for file in files if re.search(rf"(?<![a-z]){re.escape(split.lower())}(?![a-z])", file.name.lower())]
    other = _split_of(files[0])
    if 0 < len(named) < len(files):
        harmful(
            Harmful.WRONG_SPLIT,
            f"{setting}={folder}: all {len(files)} files are read, not only those of the split {split}; to read that, "
            f"name {named[0] if len(named) == 1 else folder / f'*{split}*'}",
            setting,
        )
    elif not named and other and split in SPLIT_NAMES and (other == "train") != (split == "train"):
        harmful(
            Harmful.WRONG_SPLIT,
            f"{setting}={folder} has no split {split}, only {other}; name other problems or, if you mean these, set "
            f"{split_key(setting)}{other} or name "
            f"{files[0] if len(files) == 1 else folder / f'*{files[0].suffix}'}",
            setting,
        )


def split_key(setting: str) -> str:
    """Return how the split of the source in `setting` is named, up to its value."""
    if not setting.startswith("data."):
        return "--split "
    return "data.train_split=" if setting == "data.train" else "data.eval_split="


def _split_of(file: Path) -> str | None:
    words = re.split(r"[^a-z]+", file.name.lower())
    return next((SPLIT_NAMES[word] for word in reversed(words) if word in SPLIT_NAMES), None)


def saved_files(setting: str, folder: Path, split: str) -> list[Path] | None:
    """Return the Arrow files of a folder that `save_to_disk` wrote, of `split` if it has several; None for another."""
    index = folder / "dataset_dict.json"
    try:
        if index.is_file():
            splits = json.loads(index.read_bytes())["splits"]
            if split not in splits:
                names = ", ".join(splits)
                raise UserError(
                    f"{setting}={folder} has no split {split}; it has: {names}; set {split_key(setting)}NAME"
                )
            folder = folder / split
        elif not ((folder / "state.json").is_file() and (folder / "dataset_info.json").is_file()):
            return None
        index = folder / "state.json"
        return [folder / file["filename"] for file in json.loads(index.read_bytes())["_data_files"]]
    except UserError:
        raise
    except OSError, ValueError, LookupError, TypeError, RecursionError:
        raise UserError(f"{index} is missing or damaged; save the data set again") from None


def _check_parts(setting: str, files: list[Path]) -> None:
    """Raises UserError if rows that `megarl prepare-data` held out or dropped are among `files`, beside the rest."""
    for file in files:
        whole = re.sub(r"\.(?:eval|dropped)(?=\.jsonl$)", "", file.name)
        if whole != file.name and file.with_name(whole) in files:
            raise UserError(f"{setting} matches {file} too, which was left out of {whole}; name a narrower pattern")


def _check_shards(setting: str, folder: Path, files: list[Path]) -> None:
    """Raises UserError if a folder's files are not the shards of one set (several kinds or splits), or not all."""
    refuse_broken_links(folder)
    kinds: dict[tuple[str, str | None], Path] = {}
    for file in files:
        kinds.setdefault((_split_of(file) or "train", format_of(file.name)), file)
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
