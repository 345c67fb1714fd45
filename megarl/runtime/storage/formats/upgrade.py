"""Bring a folder that another release has written to today's format, once, before it is continued."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from megarl.runtime.files import read_json, write_whole
from megarl.runtime.messages.log import CORRECTED
from megarl.runtime.messages.terminal import warn
from megarl.runtime.storage.formats.changes import changed_reward_calls, changes_of_run
from megarl.runtime.storage.formats.inputs import WRITTEN_BY, Inputs, is_outdated, migrate_inputs, other_problems
from megarl.runtime.storage.lease import fence
from megarl.runtime.storage.records import JOURNAL_FILES, config_file, new_history
from megarl.types import UserError


def upgrade_run(folder: Path, record: Inputs, now: Inputs, config: dict[str, Any]) -> None:
    """Bring a run to today's format, and say what changes. `config`: the plain values of its config.yaml."""
    changes = [*changes_of_run(record, now, config)]
    # The journal knows a response by its seed alone, so it would give the old prompt's response to the new prompt.
    if journal := [file for file in folder.glob("rollouts/*") if re.fullmatch(JOURNAL_FILES, file.name)]:
        changes.append("the steps since the checkpoint are sampled and graded again")
    aside = _set_aside(folder, journal)
    migrated = migrate_inputs(record, now)
    write_whole(folder / "inputs.json", json.dumps(migrated, indent=2, ensure_ascii=False) + "\n")
    said = f": {'; '.join(changes)}" if changes else ""
    warn(CORRECTED, f"{folder} is upgraded to {migrated[WRITTEN_BY]}{said}. Its old records are in {aside}")


def upgrade_evaluation(folder: Path, now: Inputs, adds_episodes: bool) -> bool:
    """Move results to history/ that must not be mixed with today's, and return whether there were such.

    `adds_episodes`: it is unfinished, and has episodes. Old ones can't be graded again, as other responses are.
    """
    try:
        record = read_json(folder / "inputs.json")
    except UserError:  # reported where it is compared
        return False
    changes = other_problems(record, now)
    if adds_episodes:
        changes += changed_reward_calls(record)
    has_adapter = is_outdated(record) and "model.path (adapter)/adapter_model.safetensors" in now
    if has_adapter and "precision: fp32" not in config_file(folder).read_text(encoding="utf-8"):
        changes.append("its adapter was merged into bf16 weights, which dropped small changes")
    if changes:
        aside = _set_aside(folder, folder.glob("eval.json"), [folder / "problems.jsonl"])
        warn(CORRECTED, f"{folder} is evaluated again: {'; '.join(changes)}. Its old results are in {aside}")
    return bool(changes)


def _set_aside(folder: Path, *groups: Iterable[Path]) -> Path:
    """Copy the folder's records to a new folder in history/, and move these files there."""
    fence()
    aside = new_history(folder, "inputs.json", "versions.json", config_file(folder).name)
    for file in (file for files in groups for file in files):
        (target := aside / file.relative_to(folder)).parent.mkdir(exist_ok=True)
        file.rename(target)
    return aside
