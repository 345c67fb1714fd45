"""A run's ids at W&B and MLflow. They follow the run to another folder or machine, but a copy gets its own."""

import json
from contextlib import suppress
from pathlib import Path
from secrets import token_hex
from typing import NamedTuple

from megarl.config.run import RunConfig
from megarl.runtime.files import read_json, write_whole
from megarl.runtime.storage.formats.runs import earlier_tracker_id
from megarl.runtime.storage.outputs import is_own, keep_beside
from megarl.runtime.storage.records import SIGNATURES, TRACKERS
from megarl.types import UserError


class TrackerIds(NamedTuple):
    wandb: str
    mlflow: str
    folder: str  # where the run was when it last used them
    mirror: str | None


def tracker_ids(run: RunConfig) -> TrackerIds:
    """Return the run's ids, and record them in its folder."""
    folder = Path(run.dir).resolve()
    ids = _recorded(folder)
    if ids is None or _is_copy(ids, folder, run.mirror):
        earlier = [None if ids else earlier_tracker_id(folder, tracker) for tracker in ("wandb", "mlflow")]
        ids = TrackerIds(earlier[0] or token_hex(8), earlier[1] or token_hex(8), "", None)
    if not is_own(folder / TRACKERS, SIGNATURES[TRACKERS]):
        keep_beside(folder / TRACKERS)
    ids = ids._replace(folder=str(folder), mirror=run.mirror)
    write_whole(folder / TRACKERS, json.dumps(ids._asdict()) + "\n")
    return ids


def _recorded(folder: Path) -> TrackerIds | None:
    with suppress(UserError, TypeError):
        return TrackerIds(**read_json(folder / TRACKERS))
    return None


def _is_copy(ids: TrackerIds, folder: Path, mirror: str | None) -> bool:
    """Return whether the run is still where it was. One that continues its mirror is the same run even then."""
    if ids.folder == str(folder) or mirror and mirror == ids.mirror:
        return False
    original = _recorded(Path(ids.folder))
    return original is not None and original.wandb == ids.wandb
