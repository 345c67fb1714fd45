"""The files with fixed names that commands write into their folders, and how to tell them from a user's."""

from __future__ import annotations

import shutil
from collections.abc import Iterable
from pathlib import Path

from megarl.runtime.storage.outputs import check_own, is_own

CONFIG = "config.yaml"
CONFIG_BESIDE = "config.megarl.yaml"  # takes its place in a folder whose config.yaml is the user's
TRACKERS = "tracker_ids.json"  # a run's ids at W&B and MLflow
JOURNAL_FILES = r"(step|whole|graded)_\d{6,}"  # other files in rollouts/ are the user's
NEVER = r"(?!)"  # for files that are megarl's only if another record says that it has worked in the folder
# Name -> how the file begins, in every released version.
SIGNATURES = {
    # A complete dump, without comments.
    CONFIG: r"(?!.*\n( {0,2}|  \w+: [\w.-]+ +)#)run:\n  dir: .*\n  base: none\n.*\neval:\n",
    "versions.json": r'\{\s*"(megarl|torch)": ',
    "inputs.json": r'\{\s*"(command": "(train|sft|dpo)"|model\.path/)',
    "eval.json": r'\{\s*"model": .*"samples_per_prompt": ',
    "example_prompts.txt": r"==> data\.(train|eval): ",
    "unusable_rows.jsonl": r'\{"split": "(train|eval)", "source": ',
    "checkpoints/LATEST": r"step_\d+\s*\Z",
    "report.html": r"<!doctype html>.{0,1000}<title>megarl report</title>",
    "replay.html": r"<!doctype html>.{0,1000}<title>megarl replay</title>",
    "report.md": r"# \d+ recipes, \d+ seeds, ",
    "results.json": r'\{\s*"scale": ',
    TRACKERS: r'\{"wandb": ',
    "row.json": r'\{"finished": ',
}


def check_records(folder: Path, names: Iterable[str], key: str = "run.dir") -> None:
    """Raise UserError if one of these files of the folder, which the setting `key` names, is not megarl's."""
    for name in names:
        check_own(folder / name, SIGNATURES.get(name, NEVER), f"move it away, or name another {key}")


def config_file(folder: Path) -> Path:
    """Return the file in which a run or an evaluation has recorded its config."""
    return folder / (CONFIG_BESIDE if (folder / CONFIG_BESIDE).is_file() else CONFIG)


def config_name(folder: Path) -> str:
    """Return the name under which to record a config in the folder."""
    return config_file(folder).name if is_own(folder / CONFIG, SIGNATURES[CONFIG]) else CONFIG_BESIDE


def new_history(folder: Path, *copied: str) -> Path:
    """Return a new numbered folder in history/, with copies of those of these files that exist."""
    history = folder / "history"
    aside = history / f"{max([0, *(int(path.name) for path in history.glob('*') if path.name.isdecimal())]) + 1:03d}"
    aside.mkdir(parents=True)
    for name in copied:
        if (folder / name).is_file():
            shutil.copyfile(folder / name, aside / name)
    return aside


def recorded_in(file: Path) -> Path | None:
    """Return the folder of the run or evaluation that has recorded its config in this file, if any."""
    folder = file.parent if file.parent.name else file.absolute().parent
    if file.name != config_file(folder).name or not (folder / "versions.json").is_file():
        return None
    if folder.name.isdecimal() and folder.absolute().parent.name == "history":
        return folder.absolute().parents[1]
    has_results = any((folder / name).exists() for name in ("metrics.jsonl", "problems.jsonl", "checkpoints", "lock"))
    return folder if has_results and is_own(folder / "versions.json", SIGNATURES["versions.json"]) else None
