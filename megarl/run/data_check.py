"""Keep a run's checked problems in its folder, so that a restart neither reads nor checks all rows again.

data_check.zip has the rows of each split, and what the checks have derived from them. It is used only with the same
source files, settings and tokenizer, and the same code of megarl and its libraries. One that is stale or fails a CRC-32
is ignored and replaced. Checks of services, sandboxes and users' functions are never kept.
"""

import hashlib
import json
import os
import pickle
import shutil
import sys
import zipfile
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from megarl.config import Config
from megarl.data.loading import Splits
from megarl.data.origins import Origins, commits_in, origins_in, source_key
from megarl.data.problems import STORABLE, Problems
from megarl.data.readers.folders import files_of, is_file_name
from megarl.data.sources import Rows
from megarl.data.tasks import load_tasks
from megarl.models.storage.restricted_pickle import RefusedPickle, restricted_loads
from megarl.run.fingerprints import MODEL_FILES
from megarl.runtime.files import sha256
from megarl.runtime.libraries.versions import package_versions
from megarl.runtime.messages.terminal import Finding, note, report, reporting
from megarl.runtime.storage.formats import SOURCE, UNKNOWN_SOURCE
from megarl.runtime.storage.io_errors import best_effort
from megarl.runtime.storage.outputs import is_own, publish, scratch
from megarl.runtime.storage.urls import URL
from megarl.types import UserError

FILE, KEY = "data_check.zip", "megarl key"
SIGNATURE = rf"PK.{{28}}{KEY}"  # the key is the archive's first member
LEAST_BYTES = 1 << 22  # of training rows; fewer are checked in a second or two
MOST_SHARE = 0.1  # of the free disk space, which checkpoints need more
_LIBRARIES = ("transformers", "tokenizers", "jinja2", "datasets", "pyarrow", "msgspec", "math-verify", "sympy")
_TOKENIZER_FILES = {*MODEL_FILES} - {".safetensors"}
_LOAD = "load"  # in Problems.derived of the training split


class _Load(NamedTuple):
    """What is known of problems that were read from their sources."""

    key: str
    sources: dict[str, str]  # file -> its hash if it was read, else its size and time
    findings: list[Finding]
    unusable: dict[str, int]  # split -> how many rows its loader has dropped; the checks add theirs each time


def load_checked(config: Config, command: str, begun: Origins | None) -> Splits:
    """Return what `load_tasks` does and report the same findings; from the run's folder, if that has them."""
    files = _source_files(config, begun) if command != "eval" else None
    if files is None:
        return load_tasks(config, command, begun)
    key = _key(config, command)
    if splits := _reused(Path(config.run.dir, FILE), key, files, begun):
        return splits
    with reporting() as findings:
        splits = load_tasks(config, command, begun)
    origins = {name: value for problems in splits.values() for name, value in problems.origins.items()}
    if _are_verifiable(origins, files) and all(_stamp(Path(file)) == stamp for file, stamp in files.items()):
        sources = {file: origins.get(source_key(file), stamp) for file, stamp in files.items()}
        dropped: dict[str, int] = {split: len(problems.unusable) for split, problems in splits.items()}
        splits["train"].derived[_LOAD] = _Load(key, sources, findings, dropped)
    return splits


def keep_checked(folder: Path, splits: Splits) -> None:
    """Store problems from `load_checked` that have passed the checks. A run can do without: a failure is ignored."""
    load = splits["train"].derived.pop(_LOAD, None) if "train" in splits else None
    if load is None or splits["train"].nbytes < LEAST_BYTES or not is_own(folder / FILE, SIGNATURE):
        return
    states = {split: problems.stored_state(load.unusable[split]) for split, problems in splits.items()}
    with best_effort(), suppress(RefusedPickle), scratch(folder, FILE) as new:
        if splits["train"].nbytes > MOST_SHARE * shutil.disk_usage(folder).free:
            return
        with zipfile.ZipFile(new / FILE, "w") as archive:
            archive.writestr(KEY, load.key)
            archive.writestr("state", state := pickle.dumps((load.sources, load.findings, states)))
            restricted_loads(state, STORABLE)
            for split, problems in splits.items():
                with archive.open(split, "w", force_zip64=True) as rows:
                    problems.store_rows(rows)
        publish(new / FILE, folder / FILE, replace=True)


def _reused(file: Path, key: str, files: dict[str, str], begun: Origins | None) -> Splits | None:
    if not file.is_file():
        return None
    try:
        with zipfile.ZipFile(file) as archive:
            if archive.read(KEY).decode() != key:
                return None
            sources, findings, states = restricted_loads(archive.read("state"), STORABLE)
            if [*sources] != [*files]:
                return None
            if any(then != files[name] and then != f"sha256 {sha256(Path(name))}" for name, then in sources.items()):
                return None
            splits = {split: Problems.restored(state, archive.open(split)) for split, state in states.items()}
    except Exception as error:  # a damaged archive can raise any type
        note(f"{file} can't be used ({error}); the data is checked again", "run.dir")
        return None
    if any(origins_in(problems.origins).items() - (begun or {}).items() for problems in splits.values()):
        return None  # the run isn't pinned to this commit or split of a hub data set
    for finding in findings:
        report(finding)
    return splits


def _source_files(config: Config, begun: Origins | None) -> dict[str, str] | None:
    """Return every file that the sources may read, with its `_stamp`; None if the check is not to be kept."""
    files: list[Path] = []
    for data in (task.data for task in config.of_tasks.values()):
        if data.images:  # rows then name further files
            return None
        train = data.train if isinstance(data.train, list) else [*data.train_shares]
        sources = [("data.train", source) for source in train] + [("data.eval", of.source) for of in data.eval_sets]
        if data.validation:
            sources.append(("data.validation", data.validation))
        for setting, source in sources:
            try:
                name = Rows(setting, source, is_begun=begun is not None).name  # of a URL, its download
                if Path(name).is_dir():
                    files += sorted(Path(name).rglob("*"))
                elif is_file_name(name):
                    files += files_of(setting, name)
            except UserError, OSError:  # which the loader reports, if the command reads this source
                return None
    return {str(file): _stamp(file) for file in files if file.is_file()}


def _stamp(file: Path) -> str:
    with suppress(OSError):
        status = file.stat()
        return f"{status.st_size} bytes at {status.st_mtime_ns}, {status.st_ctime_ns}"
    return "missing"


def _are_verifiable(origins: Origins, files: dict[str, str]) -> bool:
    """Return whether all rows came from these files or from a commit, not from a pipe or another package's code."""
    listed, commits = {*map(source_key, files)}, commits_in(origins).values()
    return UNKNOWN_SOURCE not in origins.values() and all(
        name in listed or content in commits or URL.match(name.removeprefix("data/"))
        for name, content in origins.items()
        if name.endswith(SOURCE)
    )


def _key(config: Config, command: str) -> str:
    folders = [Path(folder) for folder in (config.model.path, config.model.adapter) if folder]
    inside = (file for folder in folders for file in sorted([*folder.glob("*"), *folder.glob("*/*.jinja")]))
    of_model = [
        file for file in inside if file.suffix in _TOKENIZER_FILES and file.is_file() and os.access(file, os.R_OK)
    ]
    package = Path(__file__).parents[1]
    parts = {
        "command": command,
        "config": config.model_dump(exclude={"run", "optim", "learner"}),
        "run": config.run.model_dump(include={"accept", "init_from"}),
        "tokenizer": {str(file): sha256(file) for file in of_model},
        "code": [sha256(file) for file in sorted(package.rglob("*.py"))],
        "versions": [sys.version, package_versions(_LIBRARIES)],
    }
    return hashlib.sha256(json.dumps(parts, default=str).encode()).hexdigest()
