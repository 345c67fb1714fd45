"""Before a run starts: check its mirror, and fetch the run from there if its folder is behind."""

import hashlib
import json
import os
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import xxhash

from megarl.config import Config
from megarl.models.storage.find_checkpoint import latest_checkpoint, step_of
from megarl.run.mirror.bucket import (
    COMPLETE,
    LATEST,
    RECORD,
    Bucket,
    checkpoint_name,
    checkpoint_steps,
    in_parallel,
    local_record,
    stamp,
)
from megarl.run.privacy import keep_private
from megarl.run.resume import check_is_folder, check_unclaimed, held_by
from megarl.run.retention import KEPT, spared_steps
from megarl.runtime.distributed.rank import launched_by_megarl
from megarl.runtime.files import locked, write_whole
from megarl.runtime.messages.log import ADVICE, CORRECTED, alarm, is_first, log
from megarl.runtime.messages.terminal import note, warn_once
from megarl.runtime.storage.lease import LEASE
from megarl.runtime.storage.outputs import publish, scratch
from megarl.runtime.storage.records import CONFIG, config_name
from megarl.runtime.storage.shared import refresh
from megarl.runtime.storage.urls import cause_of, is_outage
from megarl.types import UserError

# No resume reads these, and they may be hundreds of GB.
NOT_FETCHED = re.compile(
    rf"(?!{KEPT})(checkpoints|exports|hf|adapter|history/mirror_\w+)/.*|samples/(step|added)_.*|{RECORD}"
)
RESULTS = ("exports", "hf", "adapter", "samples", "rollouts", "incidents", "metrics.jsonl", "checkpoints")
START_SECONDS = 300  # for rank 0 to begin its download


def fetch_run(config: Config, resume: bool, with_checkpoint: bool = True) -> bool:
    """Fetch a run that is resumed, if its folder is behind its mirror; return whether it was. Raises UserError.

    Rank 0 downloads, and other ranks wait for it. The config must be loaded again, for the run's recorded values.
    """
    folder, url = Path(config.run.dir), config.run.mirror
    if not (url and resume) or launched_by_megarl() or not is_first((url, folder)):
        return False
    if not check_mirror(config, resume, writes=False):
        return False
    bucket = Bucket(url)
    with _explained(url):
        if os.environ.get("RANK", "0") == "0":
            keep_private(folder, config)
            with locked(folder, "run.dir", "megarl fetch"):
                _fetch(config, bucket, with_checkpoint)
            return True
        step = bucket.latest()
    deadline = time.monotonic() + START_SECONDS
    while (not local_record(folder) or _is_behind(folder, step)) and time.monotonic() < deadline:
        time.sleep(1)
        if refresh(folder / LEASE).exists():
            deadline = time.monotonic() + START_SECONDS
    return True


def check_mirror(config: Config, resume: bool, writes: bool = True) -> bool:
    """Raise UserError unless the run may write to its mirror. Return whether it must first be fetched from there."""
    run, folder = config.run, Path(config.run.dir)
    assert run.mirror
    check_is_folder(folder)
    if run.mirror.startswith("file://") and Path(run.mirror.removeprefix("file://")).resolve() == folder.resolve():
        raise UserError(f"run.mirror={run.mirror} is run.dir itself; name a place that outlives this machine")
    is_held = held_by(folder) is not None  # first, since rank 0 may be fetching: it begins with the local record
    bucket, local = Bucket(run.mirror), local_record(folder)
    can_continue = resume and is_held and bool(local) and not _is_behind(folder, local.get("latest", 0))
    with _explained(run.mirror, may_be_down=can_continue):
        record = bucket.record()
        step = bucket.latest() if record else 0
        is_known = record.get("megarl_run") == local.get("megarl_run")
        is_other = run.seed not in (0, record.get("seed")) or run.init_from not in (None, record.get("init_from"))
        if record and not is_known and (is_held or is_other):
            raise UserError(f"run.mirror={run.mirror} holds another run; name another URL")
        if record and not resume and (step or not is_known):
            raise UserError(f"run.mirror={run.mirror} already holds a run; name another URL, or continue with --resume")
        if writes:
            bucket.write("trial.partial", b"")
            bucket.remove("trial.partial")
        return resume and bool(record) and (not is_known or not is_held or _is_behind(folder, step))
    return False


@contextmanager
def _explained(url: str, may_be_down: bool = False) -> Iterator[None]:
    try:
        yield
    except UserError:
        raise
    except Exception as error:  # each storage's library has its own types
        failure = f"run.mirror={url} can't be used ({cause_of(error)})"
        if not (may_be_down and is_outage(error)):
            raise UserError(f"{failure}; check the URL, the credentials and the network") from None
        warn_once(ADVICE, f"{failure}; the run continues, and uploads once it is back", "run.mirror", topic=url)


def _is_behind(folder: Path, step: int) -> bool:
    """Return whether to fetch the mirror's latest `step`. Not if the folder has had it: that is a rollback."""
    checkpoint = None
    with suppress(UserError):  # none is complete
        checkpoint = latest_checkpoint(refresh(folder / LATEST).parent) if (folder / LATEST).exists() else None
    if checkpoint is None:
        return step > 0
    return step > max(step_of(checkpoint), local_record(folder).get("latest", 0))


def _fetch(config: Config, bucket: Bucket, with_checkpoint: bool) -> None:
    """Fetch the records, then the checkpoints, and write LATEST last. An interrupted fetch is repeated."""
    folder, record, latest, names = Path(config.run.dir), bucket.record(), bucket.latest(), bucket.names()
    check_unclaimed(folder, "train")
    local = local_record(folder)
    if held_by(folder) and latest > local.get("latest", 0):
        aside = folder / f"history/outdated_{time.time_ns()}"
        aside.mkdir(parents=True)
        for name in RESULTS:
            if (folder / name).exists():
                (folder / name).rename(aside / name)
        note(f"the run has continued on another machine; the earlier results of {folder} are now in {aside}")
        local = {}
    sent = local.get("sent", {}) if local.get("megarl_run") == record["megarl_run"] else {}
    local = {"megarl_run": record["megarl_run"], "latest": latest, "sent": sent}
    write_whole(folder / RECORD, json.dumps(local))
    with scratch(folder, "fetch") as new:
        wanted = {name for name in names if not NOT_FETCHED.fullmatch(name)}
        wanted -= {name for name in sent if (folder / name).exists()}
        in_parallel(lambda name: bucket.get(name, new / name), wanted)
        for name in sorted(wanted, key=lambda name: "/" in name or name == "metrics.jsonl"):  # results after settings
            target = folder / (config_name(folder) if name == CONFIG else name)
            target.parent.mkdir(parents=True, exist_ok=True)
            publish(new / name, target, replace=True)
            sent[name] = stamp(target)

    def is_fetched(step: int) -> bool:
        name = checkpoint_name(step)
        if (folder / name / COMPLETE).exists():  # the resume verifies it
            return True
        note(f"fetching {bucket.url}/{name}")
        with scratch(folder / "checkpoints", "fetch") as new:
            files = [file.removeprefix(f"{name}/") for file in names if file.startswith(f"{name}/")]
            in_parallel(lambda file: bucket.get(f"{name}/{file}", new / file), files)
            if damage := _damage(new):
                log(alarm(CORRECTED, f"{bucket.url}/{name} is damaged ({damage}): it is skipped"))
                return False
            publish(new, folder / name)
        sent[f"{name}/{COMPLETE}"] = stamp(folder / name / COMPLETE)
        return True

    if latest and with_checkpoint:
        steps = [step for step in checkpoint_steps(names) if step <= latest]
        start = next(filter(is_fetched, reversed(steps)), None)
        if start is None:
            raise UserError(f"run.mirror={bucket.url} has no intact checkpoint; restore one, or start another run")
        only_best = config.with_settings(run={"keep_every": 0})
        for step in spared_steps(only_best, [step for step in steps if step <= start]):
            is_fetched(step)
        write_whole(folder / LATEST, f"step_{start:06d}\n")
    write_whole(folder / RECORD, json.dumps(local))


def _damage(checkpoint: Path) -> str | None:
    """Describe the first file of a fetched checkpoint that isn't as it was written, or return None."""
    name = "files.json"
    try:
        for name, (_, expected) in json.loads((checkpoint / "files.json").read_bytes()).items():
            with (checkpoint / name).open("rb") as file:
                if expected and hashlib.file_digest(file, xxhash.xxh3_64).hexdigest() != expected:  # type: ignore[arg-type]
                    return f"{name} fails its checksum"
    except FileNotFoundError, ValueError, TypeError, AttributeError:
        return f"{name} is missing or malformed"
    return None
