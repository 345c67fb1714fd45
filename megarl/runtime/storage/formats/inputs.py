"""A folder's inputs.json: which release wrote it, and the fingerprints to compare with today's."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Mapping
from pathlib import Path

from megarl.runtime.files import fingerprint, read_json
from megarl.runtime.libraries.versions import version_line
from megarl.runtime.storage.formats import FORMAT_VERSION, KEY

Inputs = Mapping[str, str]  # the contents of inputs.json
BEGAN_WITH, WRITTEN_BY = "began_with", "written_by"
SOURCE = " (source)"  # ends the name of a data file's hash, or a hub data set's commit
UNKNOWN_SOURCE = "unknown"  # the value for rows from a pipe or from another package's code
BEFORE_FORMAT_6 = "a release up to 970f1acd"  # what a folder began with, if it doesn't say
CHECKS, CALLS = "data (checked rows)", "reward calls (revision)"  # notes of format 5
FIRST_NUMINA = "RLHFlow/numia_prompt_dpo1"  # what `numina` named up to edf48da
_NUMINA = "ScaleML-RLHF/numina_math"  # and since
_OF_PROBLEMS = re.compile(r"data\.(train|eval)/")


def stamped(record: Inputs) -> dict[str, str]:
    """Return the inputs.json of a folder that begins now."""
    return {**record, KEY: str(FORMAT_VERSION), BEGAN_WITH: version_line(), WRITTEN_BY: version_line()}


def is_outdated(record: Inputs) -> bool:
    """Return whether the record is from before format 6, the first that states its format."""
    return KEY not in record


def is_of_another_release(record: Inputs) -> bool:
    return record.get(BEGAN_WITH) != version_line()


def needs_upgrade(record: Inputs, now: Inputs) -> bool:
    """Return whether another release has written the record, or its data is now read differently."""
    return record.get(WRITTEN_BY) != version_line() or bool(other_problems(record, now))


def has_read_first_numina(record: Inputs) -> bool:
    """Return whether `numina`, if the run of this record names it, was FIRST_NUMINA."""
    is_evaluation = bool(record) and "command" not in record
    if is_evaluation or f"data/{_NUMINA} (revision)" in record:
        return False
    return is_outdated(record) or f"data/{FIRST_NUMINA} (revision)" in record


def migrate_origins(record: Inputs) -> dict[str, str]:
    """Return a record in which the commit of the set that `migrate_sources` renames has that set's name."""
    commit = record.get("data.train/numina (revision)")
    if commit and f"data/{_NUMINA} (revision)" not in record:
        return {**record, f"data/{FIRST_NUMINA} (revision)": commit}
    return dict(record)


def migrate_inputs(record: Inputs, now: Inputs) -> dict[str, str]:
    """Return the record to compare with the fingerprints `now`. Those of the model and of the code stay.

    Today's problems take the place of the recorded ones if they come from the same sources, since a reader has then
    been fixed. They also do before format 6, whose records can't show whether the sources have changed.
    """
    kept = {name: value for name, value in record.items() if name not in (CHECKS, CALLS)}
    if is_outdated(record) or _has_same_sources(record, now):
        kept = {name: value for name, value in kept.items() if not name.startswith("data")}
        kept |= {name: value for name, value in now.items() if name.startswith("data")}
    return stamped(kept) | {BEGAN_WITH: record.get(BEGAN_WITH, BEFORE_FORMAT_6)}


def migrate_evaluated_model(record: Inputs, model: Path) -> dict[str, str]:
    """Return an evaluation's record, in which a checkpoint's config.json counts as today's conversion writes it."""
    name, file = "model.path/config.json", model / "config.json"
    if not is_outdated(record) or not file.is_file():
        return dict(record)
    config = read_json(file)
    config["dtype"] = config.pop("torch_dtype", config.get("dtype"))
    as_converted = hashlib.sha256(f"{json.dumps(config, indent=2)}\n".encode()).hexdigest()
    return {**record, name: fingerprint(file)} if record.get(name) == f"sha256 {as_converted}" else dict(record)


def _has_same_sources(record: Inputs, now: Inputs) -> bool:
    """Files may move, so only their contents count."""
    before, today = (sorted(of[name] for name in of if name.endswith(SOURCE)) for of in (record, now))
    has_images = any(name.endswith(" (images)") for name in record)  # whose files are not among the sources
    if has_images and record.get(WRITTEN_BY) == version_line():
        return False
    is_built_in = not before and record.get(KEY) == "6"  # the built-in test set then had repeats
    return (bool(before) or is_built_in) and before == today and UNKNOWN_SOURCE not in before


def other_problems(record: Inputs, now: Inputs) -> list[str]:
    """Return a line for each source whose problems `migrate_inputs` replaces by others."""
    migrated, lines = migrate_inputs(record, now), dict[str, str]()
    for name, before in record.items():
        if _OF_PROBLEMS.match(name) and migrated.get(name) != before and not name.endswith("(revision)"):
            source = re.sub(r" \(\w+\)$", "", name)
            was, count = (of.get(source, "no problems").partition(",")[0] for of in (record, migrated))
            how = "other prompts or answers" if was == count else f"{count} instead of {was.split()[0]}"
            order = ", in another order" if was != count and source.startswith("data.train") else ""
            lines[source] = f"{source} now gives {how}{order} (see example_prompts.txt and unusable_rows.jsonl)"
    return [*lines.values()]


def unexplained_problems(record: Inputs, now: Inputs) -> list[str]:
    """Return `other_problems` if the record has no hashes of files, which would tell an edit from a fixed reader."""
    return other_problems(record, now) if is_outdated(record) else []
