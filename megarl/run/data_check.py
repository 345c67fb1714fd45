"""Keep a run's checked problems in its folder, so that a restart neither reads nor checks all rows again.

data_check.zip has the rows of each split, and the results of their checks. It is used only with the same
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
from dataclasses import dataclass
from pathlib import Path

from megarl.config import Config
from megarl.config.jobs import OFFLINE_JOBS
from megarl.data.checked import CheckedData
from megarl.data.loading import LoadedData
from megarl.data.origins import Origins, commits_in, origins_in, source_key
from megarl.data.problems import STORABLE, Problems
from megarl.data.readers.folders import files_of, is_file_name
from megarl.data.sft.limits import ROW_LIMITS
from megarl.data.sources import Rows
from megarl.models.storage.restricted_pickle import RefusedPickle, restricted_loads
from megarl.run.fingerprints import MODEL_FILES
from megarl.runtime.files import sha256
from megarl.runtime.libraries.versions import package_versions
from megarl.runtime.messages.terminal import Finding, note
from megarl.runtime.storage.formats.inputs import SOURCE, UNKNOWN_SOURCE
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


@dataclass(frozen=True)
class DataCheck:
    """The result of the checks that read all rows."""

    data: CheckedData
    chat_template: bool | None  # the values of the config that follow from the rows
    eval_prompt_tokens: int | None
    findings: list[Finding]


@dataclass(frozen=True)
class NewDataCheck:
    """A check that the run's folder lacks, and what it is valid for."""

    check: DataCheck
    keys: set[str]  # of the config as it was given, and as the run records it
    sources: dict[str, str]  # file -> its hash if it was read, else its size and time

    def keep(self, folder: Path) -> None:
        """Store the check. A run can do without: a failure is ignored."""
        check = self.check
        problems = check.data.problems
        size = problems["train"].nbytes
        if size < LEAST_BYTES or not is_own(folder / FILE, SIGNATURE):
            return
        state = {
            "sources": self.sources,
            "splits": {split: members.stored_state() for split, members in problems.items()},
            "loaded": {name: value for name, value in vars(problems).items() if name != "splits"},
            "selections": check.data.selections,
            "check": {name: value for name, value in vars(check).items() if name != "data"},
        }
        with best_effort(), suppress(RefusedPickle), scratch(folder, FILE) as new:
            if size > MOST_SHARE * shutil.disk_usage(folder).free:
                return
            with zipfile.ZipFile(new / FILE, "w") as archive:
                archive.writestr(KEY, " ".join(sorted(self.keys)))
                archive.writestr("state", pickled := pickle.dumps(state))
                restricted_loads(pickled, STORABLE)
                for split, members in problems.items():
                    with archive.open(split, "w", force_zip64=True) as rows:
                        members.store_rows(rows)
            publish(new / FILE, folder / FILE, replace=True)


class DataCheckFile:
    """The run's data_check.zip, for the source files as they are now. Create this before reading them."""

    def __init__(self, config: Config, command: str, begun: Origins | None) -> None:
        self._config, self._command, self._begun = config, command, begun
        self._files = _source_files(config, begun) if command != "eval" else None

    def read(self) -> DataCheck | None:
        """Return the stored check, unless there is none, or it is stale or damaged."""
        file = Path(self._config.run.dir, FILE)
        if self._files is None or not file.is_file():
            return None
        try:
            with zipfile.ZipFile(file) as archive:
                check = self._read(archive, self._files)
        except Exception as error:  # a damaged archive can raise any type
            note(f"{file} can't be used ({error}); the data is checked again", "run.dir")
            return None
        if check and origins_in(check.data.problems.origins).items() - (self._begun or {}).items():
            return None  # the run isn't pinned to this commit or split of a hub data set
        return check

    def replacement(self, check: DataCheck) -> NewDataCheck | None:
        """Return what to store of a check that was just made; None if a restart couldn't tell whether it is stale."""
        files, origins = self._files, check.data.problems.origins
        if files is None or check.data.problems["train"].nbytes < LEAST_BYTES or not _are_verifiable(origins, files):
            return None
        if any(_stamp(Path(file)) != stamp for file, stamp in files.items()):
            return None
        sources = {file: origins.get(source_key(file), stamp) for file, stamp in files.items()}
        recorded = self._config.with_prompt_settings(check.chat_template, check.eval_prompt_tokens)
        return NewDataCheck(check, {_key(self._config, self._command), _key(recorded, self._command)}, sources)

    def _read(self, archive: zipfile.ZipFile, files: dict[str, str]) -> DataCheck | None:
        if _key(self._config, self._command) not in archive.read(KEY).decode().split():
            return None
        state = restricted_loads(archive.read("state"), STORABLE)
        if [*state["sources"]] != [*files]:
            return None
        for name, content in state["sources"].items():
            if content != files[name] and content != f"sha256 {sha256(Path(name))}":
                return None
        splits = {split: Problems.restored(rows, archive.open(split)) for split, rows in state["splits"].items()}
        return DataCheck(CheckedData(LoadedData(splits, **state["loaded"]), state["selections"]), **state["check"])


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
        "sequence limit": config.learner.model_dump(include=ROW_LIMITS) if command in OFFLINE_JOBS else None,
        "tokenizer": {str(file): sha256(file) for file in of_model},
        "code": [sha256(file) for file in sorted(package.rglob("*.py"))],
        "versions": [sys.version, package_versions(_LIBRARIES)],
    }
    return hashlib.sha256(json.dumps(parts, default=str).encode()).hexdigest()
