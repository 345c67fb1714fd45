"""Copy a running job's folder to its mirror, on a thread of rank 0.

Each pass sends the records and exports that have changed, then the checkpoints, then LATEST, and only then deletes. So
whenever the machine is lost, LATEST names a whole checkpoint, and the records reach at least as far.
"""

import json
import os
import re
import secrets
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import wait
from pathlib import Path
from typing import Any

from megarl.config import Config
from megarl.models.storage.find_checkpoint import complete_checkpoints, latest_checkpoint, step_of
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
from megarl.run.retention import KEPT, is_expired_sample, spared_steps
from megarl.run.stopping import EXIT_SECONDS, got_sigterm, job_end
from megarl.runtime.files import write_whole
from megarl.runtime.messages.log import ADVICE, alarm
from megarl.runtime.messages.recorded_secrets import with_placeholders
from megarl.runtime.messages.secret_parts import is_key_variable
from megarl.runtime.messages.secrets import HIDDEN
from megarl.runtime.phases import report_progress
from megarl.runtime.storage.io_errors import best_effort
from megarl.runtime.storage.lease import fence
from megarl.runtime.storage.outputs import LAST
from megarl.runtime.storage.records import CONFIG, config_file
from megarl.runtime.storage.urls import cause_of
from megarl.runtime.threads import in_thread, within
from megarl.types import ServiceDown, UserError

SETTINGS = (CONFIG, "inputs.json", "versions.json", "origin.json", "logs/exported.json", KEPT)
# Only these, since the folder may hold the user's files too. The user's code and its output may have any key in them.
RECORDS = (
    *("metrics.jsonl", "example_prompts.txt", "unusable_rows.jsonl", "saved_code/changes.jsonl", "logs/megarl.log"),
    *("logs/attempts/*", "tensorboard/**/events.*", "samples/*_[0-9]*.jsonl", "history/[0-9]*/*.*"),
)
POLL_SECONDS, RETRY_SECONDS = 0.5, 10.0
RECORD_SECONDS = 300.0  # between passes while no checkpoint is new
ALARM_SECONDS = 1800.0  # between the alarms of one outage


def _keys_of(config: Config) -> list[bytes]:
    """Return the keys of the config and the environment, longest first. A tool may have printed one into a sample."""
    variables = os.environ | with_placeholders(config.model_dump(mode="json"))[1]
    keys = {value.split()[-1] for name, value in variables.items() if is_key_variable(name, value.strip())}
    return [key.encode() for key in sorted(keys, key=len, reverse=True)]


class Mirror:
    """Uploads from its creation until it is closed. `start`: the step after which this attempt continues."""

    def __init__(self, config: Config, start: int, say: Callable[[str], object]) -> None:
        assert config.run.mirror
        self._config, self._folder, self._start, self._say = config, Path(config.run.dir), start, say
        self._bucket, self._patience = Bucket(config.run.mirror), 60 * config.run.stall_minutes
        self._local: dict[str, Any] = {"megarl_run": secrets.token_hex(8), "latest": 0, "sent": {}}
        self._local |= local_record(self._folder)
        self._sent, self._names = self._local["sent"], set[str]()  # name -> its stamp then; the mirror's files
        self._writer, self._is_claimed = secrets.token_hex(4), False
        self._keys = _keys_of(config)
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
        sending, last_moment = in_thread(send_the_rest, "mirror"), job_end() - EXIT_SECONDS
        while not wait([sending], POLL_SECONDS).done and time.time() < last_moment:
            if time.monotonic() - max(began, self._bucket.moved) > self._patience + RETRY_SECONDS:
                break
            report_progress()
        self._has_arrived = sending.done() and sending.result()
        if self._has_arrived:
            self._say(f"{self._bucket.url} is up to date, after a wait of {time.monotonic() - began:.1f} s")
            return
        failure = (
            f"run.mirror={self._bucket.url} is incomplete ({cause_of(self._error) if self._error else 'out of time'}); "
            f"keep {self._folder}, and upload the rest with --resume"
        )
        if insists:
            raise ServiceDown(failure)
        self._say(alarm(ADVICE, failure))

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
                self._say(alarm(ADVICE, f"{failure}; until it can, new results are only in {self._folder}"))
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
        self._names = self._bucket.names()
        if not self._is_claimed:
            self._claim()
        self._check_writer()
        in_parallel(self._send_record, SETTINGS)
        in_parallel(self._send_record, self._files(RECORDS))
        self._send_folders(self._files(["exports/**/*"]))
        steps = [step for step in map(step_of, complete_checkpoints(self._folder / "checkpoints")) if step <= latest]
        for step in sorted(spared_steps(self._config, steps)):
            self._send_checkpoint(step)
        if latest and self._send_checkpoint(latest):
            self._local["latest"] = max(latest, self._bucket.latest())
            self._save_local()
            self._check_writer()
            self._bucket.write(LATEST, f"step_{latest:06d}\n".encode())
            for step in steps[-self._config.run.keep_checkpoints :]:
                if self._latest() == latest:  # else a newer one matters more
                    self._send_checkpoint(step)
            self._remove_old(latest)
        if self._exported:
            self._keep_export(unless_of=self._exported)
            self._write_record(self._exported)
            self._send_folders(self._files(["hf/**/*", "adapter/**/*"]))
        self._save_local()

    def _claim(self) -> None:
        """Become the mirror's writer. What lies beyond this attempt's start goes to history/, as in the folder."""
        self._save_local()
        record = self._bucket.record()
        is_ahead = self._bucket.latest() > max(self._local["latest"], self._start)
        if record and (record["megarl_run"] != self._local["megarl_run"] or is_ahead):
            raise UserError("it holds another run, or later steps of this one from another machine")
        self._write_record(record.get("exported", 0))
        if record.get("exported", 0) > self._start:
            self._keep_export(unless_of=0)
        complete = checkpoint_steps(self._names)
        for name in sorted(self._names, key=lambda name: not name.endswith(COMPLETE)):
            match = re.match(r"(checkpoints|exports|samples)/[a-z]+_(\d+)", name)
            if match and int(match[2]) > self._start and (match[1] != "checkpoints" or int(match[2]) in complete):
                self._move(name, f"history/mirror_{self._writer}/{name}")
        for step in self._begun_steps() | {*complete}:
            if step > self._start:
                self._bucket.remove(checkpoint_name(step))
        self._names = self._bucket.names()
        self._is_claimed = True

    def _check_writer(self) -> None:
        fence()
        record = self._bucket.record()
        if not record:  # someone has emptied it
            self._write_record(0)
        elif record.get("writer") != self._writer:
            raise UserError("another job has taken it over")

    def _write_record(self, exported: int) -> None:
        run = self._config.run
        record = {"megarl_run": self._local["megarl_run"], "seed": run.seed, "init_from": run.init_from}
        self._bucket.write(RECORD, json.dumps(record | {"writer": self._writer, "exported": exported}).encode())

    def _save_local(self) -> None:
        write_whole(self._folder / RECORD, json.dumps(self._local))

    def _keep_export(self, unless_of: int) -> None:
        """Move the final export of an earlier end to exports/. The folder may not have it."""
        step = self._bucket.record().get("exported", 0)
        if step not in (0, unless_of):
            for name in [name for name in self._names if name.startswith(("hf/", "adapter/"))]:
                self._move(name, f"exports/step_{step:06d}/{name}")
            self._write_record(0)

    def _move(self, name: str, target: str) -> None:
        self._bucket.move(name, target)
        self._names.remove(name)
        self._names.add(target)

    def _remove_old(self, latest: int) -> None:
        """Apply the run's retention to the mirror's own checkpoints: the folder may lack those of earlier machines."""
        run = self._config.run
        steps = [step for step in checkpoint_steps(self._names) if step <= latest]
        kept = {*steps[-run.keep_checkpoints :], *spared_steps(self._config, steps)}
        for step in self._begun_steps() - kept:
            self._bucket.remove(f"{checkpoint_name(step)}/{COMPLETE}")
            self._bucket.remove(checkpoint_name(step))
        for name in self._names:
            if is_expired_sample(run, name.removeprefix("samples/"), latest):
                self._bucket.remove(name)
        for name in [name for name in self._sent if not (self._folder / name).exists() and name != CONFIG]:
            del self._sent[name]

    def _begun_steps(self) -> set[int]:
        """Return the steps of the mirror's checkpoints, complete or not."""
        matches = (re.match(r"checkpoints/step_(\d+)/", name) for name in self._names)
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
            self._send(last)
            self.seconds = time.monotonic() - began
        return last in self._names

    def _send_folders(self, names: list[str]) -> None:
        last = {name for name in names if name.endswith(tuple(f"/{file}" for file in LAST))}
        in_parallel(self._send, {*names} - last)
        in_parallel(self._send, last)

    def _send_record(self, name: str) -> None:
        def without_keys(name: str, file: Path) -> None:
            content = file.read_bytes()
            for key in self._keys:
                content = content.replace(key, HIDDEN.encode())
            self._bucket.write(name, content)

        self._send(name, without_keys)

    def _send(self, name: str, put: Callable[[str, Path], object] | None = None) -> None:
        """Upload a file, unless it is there already or has been deleted."""
        file = config_file(self._folder) if name == CONFIG else self._folder / name
        try:
            if not self._is_sent(name, file):
                before = stamp(file)
                (put or self._bucket.put)(name, file)
                self._sent[name] = before
                self._names.add(name)
        except FileNotFoundError:
            if file.exists():
                raise

    def _is_sent(self, name: str, file: Path) -> bool:
        return name in self._names and (not file.exists() or self._sent.get(name) == stamp(file))
