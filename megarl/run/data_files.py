"""The local files behind a config's data, and whether an old run's have been edited."""

import glob
import os
from collections.abc import Iterator, Mapping
from pathlib import Path

from megarl.config import Config
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import harmful
from megarl.runtime.storage.formats.inputs import unexplained_problems


def sources_by_split(config: Config) -> dict[str, list[str]]:
    """Return the sources of all tasks under train, and those of evaluations and validation under eval."""
    sources: dict[str, list[str]] = {"train": [], "eval": []}
    for task in config.of_tasks.values():
        data = task.data
        sources["train"] += [data.train] if isinstance(data.train, str) else [*data.train]
        sources["eval"] += filter(None, [data.validation, *(eval_set.source for eval_set in data.eval_sets)])
    return sources


def paths_of(source: str) -> Iterator[Path]:
    """Yield the files and folders that a source names, with all that they hold; none unless it is local."""
    for match in [source, *glob.glob(source, recursive=True)]:
        if os.path.exists(match):
            yield from [Path(match), *Path(match).rglob("*")]


def check_unedited(config: Config, record_file: Path, record: Mapping[str, str], now: Mapping[str, str]) -> None:
    """Refuse other problems from a file that is newer than a record without hashes of files.

    From an older file, they can only come from a reader that has been fixed since.
    """
    changes = unexplained_problems(record, now)
    if not changes:
        return
    recorded_at = record_file.stat().st_mtime
    for split, sources in sources_by_split(config).items():
        change = next((line.partition(" (see ")[0] for line in changes if line.startswith(f"data.{split}/")), None)
        paths = (path for source in sources for path in paths_of(source))  # a folder's time tells of a deleted file
        if change and (
            newer := next((path for path in paths if path.exists() and path.stat().st_mtime > recorded_at), None)
        ):
            fix = "restore that file, or continue in a new stage (run.init_from)"
            harmful(Harmful.EDITED_DATA, f"{newer} is newer than {record_file}, and {change}; {fix}", f"data.{split}")
