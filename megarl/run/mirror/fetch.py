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
from megarl.run.metrics_file import METRICS, read_metrics
from megarl.run.mirror.bucket import Bucket, in_parallel
from megarl.run.mirror.layout import (
    COMPLETE,
    LATEST,
    RECORD,
    VERSIONS,
    Contents,
    Progress,
    checkpoint_name,
    checkpoint_steps,
    named_step,
    stamp,
)
from megarl.run.mirror.records import fetch_record
from megarl.run.privacy import keep_private
from megarl.run.resume import check_is_folder, check_unclaimed, held_by, recorded_config
from megarl.run.retention import KEPT, best_steps
from megarl.runtime.distributed.rank import launched_by_megarl
from megarl.runtime.files import locked, write_whole
from megarl.runtime.messages.log import ADVICE, CORRECTED, alarm, is_first, log
from megarl.runtime.messages.terminal import note, warn_once
from megarl.runtime.storage.formats.runs import migrate_mirrored_config
from megarl.runtime.storage.lease import LEASE
from megarl.runtime.storage.outputs import publish, scratch
from megarl.runtime.storage.records import CONFIG, config_name
from megarl.runtime.storage.shared import refresh
from megarl.runtime.storage.urls import cause_of, is_outage
from megarl.types import UserError

# Of a mirror without an index. No resume reads these, and they may be hundreds of GB.
NOT_FETCHED = re.compile(
    rf"(?!{KEPT})(checkpoints|exports|hf|adapter|history/mirror_\w+|{VERSIONS})/.*|samples/(step|added)_.*|{RECORD}"
)
RESULTS = ("exports", "hf", "adapter", "samples", "rollouts", "incidents", METRICS, "checkpoints")
START_SECONDS = 300  # for rank 0 to begin its download
ANSWER_SECONDS = 60  # after which a silent server counts as down


def fetch_run(config: Config, resume: bool, with_checkpoint: bool = True) -> bool:
    """Fetch a run that is resumed, if its folder is behind its mirror or that is rolled back; return whether it was.

    Rank 0 downloads, and other ranks wait for it. The config must be loaded again, for the run's recorded values.
    Raises UserError.
    """
    folder, url = Path(config.run.dir), config.run.mirror
    if not (url and resume) or launched_by_megarl() or not is_first((url, folder)):
        return False
    if not (contents := check_mirror(config, resume, writes=False)):
        return False
    if os.environ.get("RANK", "0") == "0":
        keep_private(folder, config)
        with _explained(url), locked(folder, "run.dir", "megarl fetch"):
            _fetch(config, Bucket(url), with_checkpoint)
        return True
    deadline = time.monotonic() + START_SECONDS
    while (not Progress.read(folder) or _step_to_fetch(config, contents)) and time.monotonic() < deadline:
        time.sleep(1)
        if refresh(folder / LEASE).exists():
            deadline = time.monotonic() + START_SECONDS
    return True


def check_mirror(config: Config, resume: bool, writes: bool = True) -> Contents | None:
    """Raise UserError unless the run may write to its mirror. Return what that holds, if it must first be fetched."""
    run, folder = config.run, Path(config.run.dir)
    assert run.mirror
    check_is_folder(folder)
    if run.mirror.startswith("file://") and Path(run.mirror.removeprefix("file://")).resolve() == folder.resolve():
        raise UserError(f"run.mirror={run.mirror} is run.dir itself; name a place that outlives this machine")
    is_held = held_by(folder) is not None  # first, since rank 0 may be fetching: it begins with the local record
    bucket, progress = Bucket(run.mirror), Progress.read(folder)
    if progress:
        _refuse_copy(run.mirror, folder, progress)
    can_continue = resume and is_held and progress is not None and bool(_local_step(folder) or not progress.latest)
    with _explained(run.mirror, may_be_down=can_continue):
        if not bucket.answers_within(ANSWER_SECONDS, RECORD):
            raise TimeoutError(f"no answer for {ANSWER_SECONDS} s")
        contents = Contents(bucket)
        is_known = bool(contents.index and progress and contents.index.megarl_run == progress.megarl_run)
        _check_owner(config, contents, resume, is_known, is_held)
        if writes:
            bucket.write("trial.partial", b"")
            bucket.remove("trial.partial")
        if resume and contents.index and (not is_known or not is_held or _step_to_fetch(config, contents)):
            return contents
    return None


def _check_owner(config: Config, contents: Contents, resume: bool, is_known: bool, is_held: bool) -> None:
    """`is_known`: the folder has written to this mirror, or was fetched from it. `is_held`: it has results."""
    run, index = config.run, contents.index
    if index is None:
        return
    is_other = index.seed is not None and (
        run.seed not in (0, index.seed) or run.init_from not in (None, index.init_from)
    )
    if not is_known and (is_held or is_other):
        raise UserError(f"run.mirror={run.mirror} holds another run; name another URL")
    if not resume and (contents.latest or not is_known):
        raise UserError(f"run.mirror={run.mirror} already holds a run; name another URL, or continue with --resume")


def _refuse_copy(url: str, folder: Path, progress: Progress) -> None:
    """Raise UserError if the folder is a copy of a run, and would take that run's mirror over."""
    original, first = Path(progress.folder), None
    with suppress(UserError, OSError):
        if progress.url == url and not original.samefile(folder):
            first = Progress.read(original)
    if first and (first.megarl_run, first.url) == (progress.megarl_run, url):
        raise UserError(
            f"run.dir={folder} is a copy of {original}, which has run.mirror={url} too; use run.mirror=null or another "
            f"URL, or if the run has moved, delete {original / RECORD}"
        )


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


def _local_step(folder: Path) -> int:
    """Return the step that the folder would resume from by itself; 0 without a checkpoint."""
    with suppress(UserError):  # none is complete
        if refresh(folder / LATEST).exists() and (checkpoint := latest_checkpoint(folder / "checkpoints")):
            return step_of(checkpoint)
    return 0


def _step_to_fetch(config: Config, contents: Contents) -> int:
    """Return the mirror's step that the folder must continue from instead of its own; 0 if there is none."""
    folder = Path(config.run.dir)
    own, progress = _local_step(folder), Progress.read(folder) or Progress("")
    if not own or contents.latest > max(own, progress.latest):  # else the folder has had that step, and is rolled back
        return contents.latest
    steps = checkpoint_steps(contents.sizes)
    asked = named_step((folder / LATEST).read_bytes())
    if asked and asked < own and asked in steps:  # a rollback in the folder, to a checkpoint that only the mirror has
        return asked
    if not contents.named or contents.named >= min(own, progress.named) or progress.url != config.run.mirror:
        return 0
    if contents.named not in steps:
        kept = ", ".join(f"step_{step:06d}" for step in steps)
        raise UserError(f"{config.run.mirror}/{LATEST} names no checkpoint of the mirror; write one of {kept} into it")
    return contents.named


def _fetch(config: Config, bucket: Bucket, with_checkpoint: bool) -> None:
    """Fetch the records, then the checkpoints, and write LATEST last. An interrupted fetch is repeated."""
    folder, contents = Path(config.run.dir), Contents(bucket)
    assert contents.index
    check_unclaimed(folder, "train")
    step, progress = _step_to_fetch(config, contents), Progress.read(folder)
    if progress and held_by(folder) and _has_continued_elsewhere(contents, progress):
        _set_results_aside(folder)
        progress = None
    if not progress or progress.megarl_run != contents.index.megarl_run:
        progress = Progress(contents.index.megarl_run)
    progress.latest, progress.writer, progress.url = contents.latest, contents.index.writer, bucket.url
    progress.save(folder)
    _fetch_records(bucket, contents, folder, progress)
    if step and with_checkpoint:
        start = _fetch_checkpoints(config, bucket, contents, step, progress)
        write_whole(folder / LATEST, f"step_{start:06d}\n")
        progress.named = contents.named or 0
    progress.save(folder)


def _has_continued_elsewhere(contents: Contents, progress: Progress) -> bool:
    assert contents.index
    is_rolled_back = contents.latest < progress.named
    return contents.latest > progress.latest or is_rolled_back and contents.index.writer != progress.writer


def _set_results_aside(folder: Path) -> None:
    aside = folder / f"history/outdated_{time.time_ns()}"
    aside.mkdir(parents=True)
    for name in RESULTS:
        if (folder / name).exists():
            (folder / name).rename(aside / name)
    note(f"the run has continued on another machine; the earlier results of {folder} are now in {aside}")


def _fetch_records(bucket: Bucket, contents: Contents, folder: Path, progress: Progress) -> None:
    """Fetch those that the folder hasn't sent or fetched yet."""
    assert contents.index
    names = contents.index.records if contents.indexes else {n for n in contents.sizes if not NOT_FETCHED.fullmatch(n)}
    wanted = {name for name in names if name not in progress.sent or not (folder / name).exists()}
    current: set[str] = set()  # those that the mirror has intact under their own names

    def download(name: str) -> None:
        if not contents.indexes:
            bucket.get(name, new / name)
        elif fetch_record(bucket, contents, name, new / name):
            current.add(name)

    with scratch(folder, "fetch") as new:
        in_parallel(download, wanted)
        if CONFIG in wanted and not contents.indexes:
            migrate_mirrored_config(new / CONFIG, bucket.url)
        arrived = [name for name in sorted(wanted) if (new / name).exists()]
        for name in sorted(arrived, key=lambda name: "/" in name or name == METRICS):  # results after settings
            target = folder / (config_name(folder) if name == CONFIG else name)
            target.parent.mkdir(parents=True, exist_ok=True)
            publish(new / name, target, replace=True)
            progress.sent[name] = stamp(target) if name in current else []


def _fetch_checkpoints(config: Config, bucket: Bucket, contents: Contents, last: int, progress: Progress) -> int:
    """Fetch the newest intact checkpoint up to step `last`, and the best before it. Return the newest one's step."""
    folder = Path(config.run.dir)

    def is_fetched(step: int) -> bool:
        name = checkpoint_name(step)
        if (folder / name / COMPLETE).exists():  # the resume verifies it
            return True
        note(f"fetching {bucket.url}/{name}")
        with scratch(folder / "checkpoints", "fetch") as new:
            files = [file.removeprefix(f"{name}/") for file in contents.sizes if file.startswith(f"{name}/")]
            in_parallel(lambda file: bucket.get(f"{name}/{file}", new / file), files)
            if damage := _damage(new):
                log(
                    alarm(
                        CORRECTED,
                        f"{bucket.url}/{name} is damaged ({damage}): it is skipped",
                        name="damaged_checkpoint",
                    )
                )
                return False
            publish(new, folder / name)
        progress.sent[f"{name}/{COMPLETE}"] = stamp(folder / name / COMPLETE)
        return True

    steps = [step for step in checkpoint_steps(contents.sizes) if step <= last]
    start = next(filter(is_fetched, reversed(steps)), None)
    if start is None:
        raise UserError(f"run.mirror={bucket.url} has no intact checkpoint; restore one, or start another run")
    rows = read_metrics(folder)
    if not any(row["step"] == start for row in rows):
        lacks = f"{bucket.url}/{METRICS} is damaged: it lacks step {start}"
        log(
            alarm(
                CORRECTED,
                f"{lacks}; checkpoints without metrics are kept, since one of them may be the best",
                name="damaged_record",
            )
        )
    for run in (config.run, recorded_config(folder).run):  # this config may lack what the run has recorded
        for step in best_steps(run, rows, [step for step in steps if step <= start]):
            is_fetched(step)
    return start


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
