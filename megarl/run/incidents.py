"""The steps that a run keeps for `megarl replay` after NaN, a spike or a mismatch. No run learns from them.

incidents/step_000042/   incident.json, and hard links to the journal's files from the checkpoint before to that step

An incident lasts as long as that checkpoint. The checkpoint of the first one is spared, if the disk has room for it.
"""

import json
import re
import shutil
from collections.abc import Collection
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path

from megarl.models.storage.find_checkpoint import STEP, complete_checkpoints, unless_unreadable
from megarl.runtime.files import total_size, write_whole
from megarl.runtime.storage.outputs import remove_own
from megarl.types import Metrics

FOLDER, RECORD = "incidents", "incident.json"
OWN_FILES = rf"(step|graded)_\d{{6,}}|{re.escape(RECORD)}"


@dataclass(frozen=True)
class Incident:
    """Steps count from 1, as in metrics.jsonl."""

    step: int
    checkpoint: int  # the step of the run's own checkpoint that a replay starts from; 0: it starts as the run did
    first_step: int
    what: str = ""  # the run has observed
    on_spike: str = "warn"
    spares_checkpoint: bool = True
    metrics: list[Metrics] = field(default_factory=list)  # of these steps and some before, as far as there are any

    def folder(self, run: Path) -> Path:
        return run / FOLDER / f"step_{self.step:06d}"

    def write(self, run: Path) -> None:
        """Write the record, which makes the folder count."""
        write_whole(self.folder(run) / RECORD, json.dumps(asdict(self)) + "\n")

    def remove(self, run: Path) -> None:
        remove_own(self.folder(run), OWN_FILES)
        with suppress(OSError):  # it holds others
            (run / FOLDER).rmdir()


def incidents_of(run: Path) -> list[Incident]:
    """Return the run's incidents, in the order of their steps."""
    found = []
    for file in sorted((run / FOLDER).glob(f"step_*/{RECORD}")):
        with suppress(OSError, ValueError, TypeError):  # not ours
            if STEP.fullmatch(file.parent.name):
                found.append(Incident(**json.loads(file.read_text())))
    return [incident for incident in found if (incident.folder(run) / RECORD).is_file()]


def spared_for_replay(run: Path, steps: Collection[int]) -> set[int]:
    """Return the step of the checkpoint that the first incident needs, unless the next checkpoint needs its room."""
    first = next((one.checkpoint for one in incidents_of(run) if one.spares_checkpoint and one.checkpoint in steps), 0)
    if not first:
        return set()
    size, checkpoint = 0, checkpoint_of(run, first)
    with unless_unreadable(checkpoint):
        size = total_size(checkpoint)
    return {first} if shutil.disk_usage(run).free > 2 * size else set()


def forget_incidents(run: Path) -> None:
    """Remove those whose checkpoint is gone, and likewise those before the first checkpoint that spare none."""
    is_past = len(complete_checkpoints(run / "checkpoints")) > 1
    for incident in incidents_of(run):
        is_there, checkpoint = True, checkpoint_of(run, incident.checkpoint)
        with unless_unreadable(checkpoint):
            is_there = (checkpoint / "metadata.json").exists()
        if not is_there if incident.checkpoint else is_past and not incident.spares_checkpoint:
            incident.remove(run)


def checkpoint_of(run: Path, step: int) -> Path:
    return run / "checkpoints" / f"step_{step:06d}"
