"""Copy a running job's folder to its mirror, on a thread of rank 0.

Each pass sends the records and exports that have changed, then the checkpoints, then LATEST, and only then deletes. So
whenever the machine is lost, LATEST names a whole checkpoint, and the records reach at least as far.
"""

import re
import secrets
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from megarl.config import Config
from megarl.models.storage.find_checkpoint import complete_checkpoints, latest_checkpoint, step_of
from megarl.run.mirror.bucket import Bucket, in_parallel
from megarl.run.mirror.layout import (
    COMPLETE,
    LATEST,
    VERSIONS,
    Contents,
    Index,
    Progress,
    checkpoint_name,
    checkpoint_steps,
    named_step,
    stamp,
)
from megarl.run.mirror.records import REDACTED, VERBATIM, RecordSender, send_version
from megarl.run.mirror.redaction import Redactor
from megarl.run.retention import is_expired_sample, spared_steps
from megarl.run.stopping import EXIT_SECONDS, got_sigterm, job_end
from megarl.runtime.messages.log import ADVICE, alarm
from megarl.runtime.phases import report_progress
from megarl.runtime.storage.io_errors import best_effort
from megarl.runtime.storage.lease import fence
from megarl.runtime.storage.outputs import LAST
from megarl.runtime.storage.records import CONFIG
from megarl.runtime.storage.urls import cause_of
from megarl.runtime.threads import in_thread, within
from megarl.types import ServiceDown, UserError

TRAINING_SAMPLES = ("samples/step_[0-9]*.jsonl", "samples/added_[0-9]*.jsonl")  # which no resume fetches
_LAST_FILES = tuple(f"/{name}" for name in LAST)  # which make a folder count as complete
POLL_SECONDS, RETRY_SECONDS = 0.5, 10.0
SILENT_SECONDS = 10.0  # without an answer or any progress, after which a run that is told to stop waits no longer
RECORD_SECONDS = 300.0  # between passes while no checkpoint is new
ALARM_SECONDS = 1800.0  # between the alarms of one outage


class Mirror:
    """Uploads from its creation until it is closed. `start`: the step after which this attempt continues."""

    def __init__(self, config: Config, start: int, say: Callable[[str], object]) -> None:
        assert config.run.mirror
        self._config, self._folder, self._start, self._say = config, Path(config.run.dir), start, say
        self._bucket, self._patience = Bucket(config.run.mirror), 60 * config.run.stall_minutes
        self._progress = Progress.read(self._folder) or Progress(secrets.token_hex(8))
        if self._progress.url not in ("", config.run.mirror):  # what it knows is about another mirror
            self._progress = Progress(self._progress.megarl_run)
        self._sizes: dict[str, int] = {}  # of the mirror's files
        self._redactor = Redactor(config)
        self._records: RecordSender | None = None  # once this attempt has begun to take the mirror over
        self._is_claimed = False
        self._exported = 0  # the step of the final export, once that is written
        self._error: Exception | None = None  # of the last pass
        self._alarmed = -ALARM_SECONDS
        self._is_ending, self._has_arrived = threading.Event(), False
        self.pinned: set[int] = set()  # the step that is being sent, whose local checkpoint must stay
        self.seconds = 0.0  # that the last checkpoint's upload took
        self._background = in_thread(self._keep_up, "mirror")

    def finish(self, exported: int, insists: bool) -> None:
        """Wait until all has arrived, with the final export of step `exported` unless that is 0.

        If it `insists`, this outwaits an outage for run.stall_minutes, and then raises ServiceDown.
        """
        began = time.monotonic()

        def send_the_rest() -> bool:
            self._background.result()
            self._exported = exported
            while not self._try_pass():
                is_late = time.monotonic() - began > self._patience
                if not insists or is_late or got_sigterm() or isinstance(self._error, UserError):
                    return False
                time.sleep(RETRY_SECONDS)
            return True

        self._is_ending.set()
        self._say(f"waiting for the uploads to {self._bucket.url}")
        self._has_arrived = self._wait_for(in_thread(send_the_rest, "mirror"), insists)
        if self._has_arrived:
            self._say(f"{self._bucket.url} is up to date, after a wait of {time.monotonic() - began:.1f} s")
            return
        failure = (
            f"run.mirror={self._bucket.url} is incomplete ({cause_of(self._error) if self._error else 'out of time'}); "
            f"keep {self._folder}, and upload the rest with --resume"
        )
        if insists:
            raise ServiceDown(failure)
        self._say(alarm(ADVICE, failure, name="mirror_incomplete"))

    def _wait_for(self, sending: Future[bool], insists: bool) -> bool:
        """Return whether all has arrived. A slow upload may report no progress for minutes, so another connection asks
        whether the server is silent."""
        began, last_moment, probe = time.monotonic(), job_end() - EXIT_SECONDS, Bucket(self._bucket.url)
        while not wait([sending], POLL_SECONDS).done and time.time() < last_moment:
            moved = self._bucket.moved
            if time.monotonic() - max(began, moved) > self._patience + RETRY_SECONDS:
                break
            if (got_sigterm() or not insists) and not _is_up(probe) and self._bucket.moved == moved:
                self._error = self._error or TimeoutError(f"no answer for {SILENT_SECONDS:.0f} s")
                break
            report_progress()
        return sending.done() and sending.result()

    def close(self) -> None:
        self._is_ending.set()
        if self._has_arrived:  # send the records of the attempt's end
            within(RETRY_SECONDS, self._try_pass, otherwise=False)
        self._bucket.is_closed = True

    def _keep_up(self) -> None:
        seen, due = None, 0.0
        while not self._is_ending.is_set():
            with best_effort():
                pointer = stamp(self._folder / LATEST)
                if pointer != seen and not self._error:
                    seen, due = pointer, 0.0
            if time.monotonic() >= due:
                pause = RECORD_SECONDS if self._try_pass() else RETRY_SECONDS
                due = time.monotonic() + pause
            self._is_ending.wait(POLL_SECONDS)

    def _try_pass(self) -> bool:
        try:
            self._pass()
        except Exception as error:  # each storage's library has its own types, and none may end the run
            self._error = error
            if time.monotonic() - self._alarmed >= ALARM_SECONDS and not self._bucket.is_closed:
                self._alarmed = time.monotonic()
                failure = f"run.mirror={self._bucket.url} can't be written ({cause_of(error)})"
                self._say(
                    alarm(
                        ADVICE,
                        f"{failure}; until it can, new results are only in {self._folder}",
                        name="mirror_unwritable",
                    )
                )
            return False
        finally:
            self.pinned = set()
        if self._error:
            self._say(f"run.mirror={self._bucket.url} works again")
        self._error, self._alarmed = None, -ALARM_SECONDS
        return True

    def _pass(self) -> None:
        latest = self._latest()  # before the records are read, which then have its step
        self.pinned = {latest}
        records = self._records if self._records and self._is_claimed else self._claim(latest)
        fence()
        self._sizes = self._bucket.sizes()
        records.check_writer(self._sizes)
        records.send(self._record_names(), latest, self._sizes)
        in_parallel(self._send_samples, self._files(TRAINING_SAMPLES))
        self._send_folders(self._files(["exports/**/*"]))
        steps = [step for step in map(step_of, complete_checkpoints(self._folder / "checkpoints")) if step <= latest]
        for step in sorted(spared_steps(self._config, steps)):
            self._send_checkpoint(step)
        is_whole = bool(latest) and self._send_checkpoint(latest)
        fence()
        records.check_writer(self._bucket.sizes(VERSIONS))
        if is_whole:
            self._point_to(latest)
            for step in steps[-self._config.run.keep_checkpoints :]:
                if self._latest() == latest:  # else a newer one matters more
                    self._send_checkpoint(step)
            self._remove_old(latest)
        if self._exported:
            self._keep_export(records, unless_of=self._exported)
            records.commit(replace(records.index, exported=self._exported), self._sizes)
            self._send_folders(self._files(["hf/**/*", "adapter/**/*"]))
        records.remove_old(self._sizes)
        self._progress.save(self._folder)

    def _claim(self, latest: int) -> RecordSender:
        """Become the mirror's writer. What lies beyond this attempt's start goes to history/, as in the folder."""
        contents = Contents(self._bucket)
        self._sizes = contents.sizes
        records = self._records = self._records or self._take_over(contents)
        records.check_writer(self._sizes)
        records.send(self._record_names(), min(latest, self._start), self._sizes)
        if records.index.exported > self._start:
            self._keep_export(records, unless_of=0)
        complete = [checkpoint_name(step) for step in checkpoint_steps(self._sizes)]
        later = [name for name in self._sizes if self._is_later(name)]
        whole = [name for name in later if not name.startswith("checkpoints/") or name.startswith(tuple(complete))]
        self._move(whole, f"history/mirror_{records.index.writer}")
        for step in self._begun_steps() | {*map(step_of, map(Path, complete))}:
            if step > self._start:
                self._bucket.remove_folder(checkpoint_name(step), self._sizes)
        self._is_claimed = True
        return records

    def _take_over(self, contents: Contents) -> RecordSender:
        """Return the sender of this attempt's records. Raises UserError if the folder mustn't write to the mirror."""
        run, progress = self._config.run, self._progress
        before = contents.index or Index(progress.megarl_run)
        if before.megarl_run != progress.megarl_run or contents.latest > max(progress.latest, self._start):
            raise UserError("it holds another run, or later steps of this one from another machine")
        if before.writer != progress.writer:  # who may have replaced records that this folder has sent
            progress.sent = {name: sent for name, sent in progress.sent.items() if name not in before.records}
        progress.writer, progress.url = secrets.token_hex(4), self._bucket.url
        progress.named = min(progress.named, contents.named or 0)
        progress.save(self._folder)
        versions = {name: version for name, version in before.records.items() if not self._is_later(name)}
        index = replace(before, seed=run.seed, init_from=run.init_from, writer=progress.writer, records=versions)
        return RecordSender(self._bucket, self._folder, progress, self._redactor, contents, index)

    def _is_later(self, name: str) -> bool:
        """Return whether a file is a result of a step after this attempt's start."""
        match = re.match(r"(?:checkpoints|exports|samples)/[a-z]+_(\d+)", name)
        return match is not None and int(match[1]) > self._start

    def _record_names(self) -> list[str]:
        """Until what lies beyond the start is out of the way, this attempt sends nothing that would replace it."""
        return [name for name in (*VERBATIM, *self._files(REDACTED)) if self._is_claimed or not self._is_later(name)]

    def _point_to(self, latest: int) -> None:
        """Write LATEST. Wherever this is cut off, the folder's record tells its effect from a rollback by the user."""
        progress, named = self._progress, named_step(self._bucket.read(LATEST))
        if named != latest:
            progress.latest, progress.named = max(latest, named or 0), min(latest, named or 0)
            progress.save(self._folder)
            self._bucket.write(LATEST, f"step_{latest:06d}\n".encode())
        progress.latest = progress.named = latest

    def _keep_export(self, records: RecordSender, unless_of: int) -> None:
        """Move the final export of an earlier end to exports/. The folder may not have it."""
        step = records.index.exported
        if step not in (0, unless_of):
            self._move(
                [name for name in self._sizes if name.startswith(("hf/", "adapter/"))], f"exports/step_{step:06d}"
            )
            records.commit(replace(records.index, exported=0), self._sizes)

    def _move(self, names: list[str], folder: str) -> None:
        """Move files into a folder, under their whole names. None is removed before all are copied."""
        last = {name for name in names if name.endswith(_LAST_FILES)}
        for group in ({*names} - last, last):
            in_parallel(lambda name: self._bucket.copy(name, f"{folder}/{name}", self._sizes[name]), group)
        for group in (last, {*names} - last):
            in_parallel(self._bucket.remove, group)
        self._sizes |= {f"{folder}/{name}": self._sizes.pop(name) for name in names}

    def _remove_old(self, latest: int) -> None:
        """Apply the run's retention to the mirror's own checkpoints: the folder may lack those of earlier machines."""
        run, sent = self._config.run, self._progress.sent
        steps, begun = [step for step in checkpoint_steps(self._sizes) if step <= latest], self._begun_steps()
        kept = {*steps[-run.keep_checkpoints :], *spared_steps(self._config, steps), *spared_steps(self._config, begun)}
        for step in begun - kept:
            self._bucket.remove(last := f"{checkpoint_name(step)}/{COMPLETE}")
            self._bucket.remove_folder(checkpoint_name(step), self._sizes.keys() - {last})
        expired = [name for name in self._sizes if is_expired_sample(run, name.removeprefix("samples/"), latest)]
        in_parallel(self._bucket.remove, expired)
        for name in [name for name in sent if not (self._folder / name).exists() and name != CONFIG]:
            del sent[name]

    def _begun_steps(self) -> set[int]:
        """Return the steps of the mirror's checkpoints, complete or not."""
        matches = (re.match(r"checkpoints/step_(\d+)/", name) for name in self._sizes)
        return {int(match[1]) for match in matches if match}

    def _latest(self) -> int:
        checkpoint = latest_checkpoint(self._folder / "checkpoints")
        return step_of(checkpoint) if checkpoint else 0

    def _files(self, patterns: Iterable[str]) -> list[str]:
        """Return the names that match, without hidden ones such as those of scratch folders."""
        files = (file for pattern in patterns for file in self._folder.glob(pattern) if file.is_file())
        names = (file.relative_to(self._folder).as_posix() for file in files)
        return [name for name in names if not re.search(r"/\.(?!metadata$)", name)]

    def _send_checkpoint(self, step: int) -> bool:
        """Return whether it is in the mirror: it may have been deleted just before it was pinned."""
        self.pinned = self.pinned | {step}
        last = f"{checkpoint_name(step)}/{COMPLETE}"
        if not self._is_sent(last, self._folder / last):
            began = time.monotonic()
            in_parallel(self._send, {*self._files([f"{checkpoint_name(step)}/**/*"])} - {last})
            self._send_last(last)
            self.seconds = time.monotonic() - began
        return bool(self._sizes.get(last))

    def _send_folders(self, names: list[str]) -> None:
        last = {name for name in names if name.endswith(_LAST_FILES)}
        in_parallel(self._send, {*names} - last)
        for name in last:  # one at a time, since their contents may be equal
            self._send_last(name)

    def _send_last(self, name: str) -> None:
        """Send a file that makes its folder count as complete, by a copy, so that no part of it ever has its name."""

        def put(name: str, file: Path) -> None:
            version = send_version(self._bucket, file.read_bytes(), self._sizes)
            self._bucket.copy(version.name, name, version.size)

        self._send(name, put)

    def _send_samples(self, name: str) -> None:
        self._send(name, lambda name, file: self._bucket.write(name, self._redactor.redacted(name, file.read_bytes())))

    def _send(self, name: str, put: Callable[[str, Path], object] | None = None) -> None:
        """Upload a file, unless it is there already or has been deleted."""
        file = self._folder / name
        try:
            if not self._is_sent(name, file):
                before = stamp(file)
                (put or self._bucket.put)(name, file)
                self._progress.sent[name], self._sizes[name] = before, before[0]
        except FileNotFoundError:
            if file.exists():
                raise

    def _is_sent(self, name: str, file: Path) -> bool:
        return name in self._sizes and (not file.exists() or self._progress.sent.get(name) == stamp(file))


def _is_up(bucket: Bucket) -> bool:
    with suppress(Exception):  # each storage's library has its own types
        return bucket.answers_within(SILENT_SECONDS, LATEST)
    return False
