"""A run's copies of the user's code, for the user to restore. megarl never imports them.

saved_code/1a2b3c4d/        the files of one version, which is named by their fingerprints
saved_code/changes.jsonl    a line for each resume with edited code
"""

import hashlib
import json
import shlex
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from megarl.runtime.files import fingerprint
from megarl.runtime.storage.io_errors import append
from megarl.runtime.storage.json_lines import intact_records
from megarl.runtime.storage.outputs import publish, scratch

_FOLDER = "saved_code"
_CHANGES = f"{_FOLDER}/changes.jsonl"
Code = Mapping[str, str]  # KEY/FILE -> fingerprint, as in inputs.json


def code_in(inputs: Mapping[str, str]) -> Code:
    return {name: value for name, value in inputs.items() if name.endswith(".py") and not name.startswith("data")}


def code_version(code: Code) -> str:
    return hashlib.sha256(json.dumps(sorted(code.items())).encode()).hexdigest()[:8]


def save_code(run: Path, code: Code) -> None:
    """Copy the files into the run's folder, unless they are there. No copy is more widely readable than its file."""
    for name in code:
        file, copy = _file(name), _copy(run, code, name)
        if copy.exists():
            continue
        with scratch(copy.parent, copy.name) as folder:
            new = folder / copy.name
            new.touch(file.stat().st_mode & 0o666 | 0o600)
            shutil.copyfile(file, new)
            publish(new, copy)


def restore_command(run: Path, recorded: Code, now: Code) -> str:
    """Return the command that restores the files that differ, and backs up their edits; "" without the copies."""
    commands = []
    for name in (name for name in recorded if now.get(name) != recorded[name]):
        file, copy = _file(name), _copy(run, recorded, name)
        if not copy.is_file() or fingerprint(copy) != recorded[name]:
            return ""
        if not file.parent.is_dir():
            commands.append(shlex.join(["mkdir", "-p", str(file.parent)]))
        if not file.is_file() or fingerprint(file) != recorded[name]:  # else it is merely no longer imported
            commands.append(shlex.join(["cp", "--backup=numbered", str(copy), str(file)]))
    return " && ".join(dict.fromkeys(commands))


def record_change(run: Path, step: int, recorded: Code, now: Code) -> str:
    """Record that the run continues after `step` with the code `now`. Return the change in words."""
    files = sorted({str(_file(name)) for name, _ in recorded.items() ^ now.items()})
    change = {"after_step": step, "files": files, "from": code_version(recorded), "to": code_version(now)}
    (run / _FOLDER).mkdir(exist_ok=True)
    append(run / _CHANGES, (json.dumps(change) + "\n").encode())
    return _described(run, change)


def code_changes(run: Path) -> list[str]:
    """Return each recorded change in words."""
    with suppress(OSError):
        return intact_records((run / _CHANGES).read_bytes().splitlines(), lambda change: _described(run, change))
    return []


def _described(run: Path, change: Mapping[str, Any]) -> str:
    before, after = (run / _FOLDER / change[key] for key in ("from", "to"))
    return f"{', '.join(change['files'])} changed after step {change['after_step']}, from {before} to {after}"


def _file(name: str) -> Path:
    return Path(name.partition("/")[2])


def _copy(run: Path, code: Code, name: str) -> Path:
    parts = (part for part in _file(name).parts if part not in ("/", ".."))  # of a file outside the working folder
    return run.joinpath(_FOLDER, code_version(code), *parts)
