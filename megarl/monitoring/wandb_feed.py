"""Connections to Weights & Biases, each of which is a process of wandb_run.py."""

import json
import os
import shlex
import subprocess
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from megarl.config import Config
from megarl.monitoring.catching_up import Sent
from megarl.monitoring.wandb_run import NOT_UPLOADED
from megarl.runtime.messages.log import ADVICE, CORRECTED, alarm
from megarl.runtime.messages.secrets import public
from megarl.runtime.processes import describe_exit, kill_tree, python_command, python_path


class Wandb:
    """Opens a run's connections, one at a time."""

    def __init__(self, config: Config, identity: str, say: Callable[[str], object]) -> None:
        self._folder, self._say = Path(config.run.dir).resolve(), say
        self._arguments = {  # of wandb.init
            "project": config.run.wandb_project,
            "name": Path(config.run.dir).name,
            "id": identity,
            "dir": str(self._folder),
            "config": public(config.model_dump(mode="json")),
        }
        self._process: subprocess.Popen[bytes] | None = None
        self._is_offline = self._has_given_up = False

    def connect(self) -> WandbConnection:
        if self._has_given_up:
            raise TimeoutError("no answer at the run's end")
        return self._opened({"resume": "allow"})

    def connect_offline(self) -> WandbConnection:
        self._is_offline = True
        connection = self._opened({"mode": "offline"})
        words = f"W&B's missing steps are logged offline. To upload them: {self._sync('offline-*')}"
        self._say(alarm(CORRECTED, words, name="tracker_behind"))
        return connection

    def give_up(self, online_only: bool) -> None:
        """Kill the process, from another thread."""
        self._has_given_up = True
        if self._process and not (online_only and self._is_offline):
            kill_tree(self._process, 1.0)

    def _opened(self, arguments: dict[str, Any]) -> WandbConnection:
        variables = {name: value for name, value in os.environ.items() if name != "WANDB_SERVICE"} | python_path()
        command, pipe = python_command("megarl.monitoring.wandb_run"), subprocess.PIPE
        (self._folder / "logs").mkdir(exist_ok=True)
        with (self._folder / "logs/wandb.log").open("ab") as errors:
            self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=errors, env=variables)
        return WandbConnection(self._process, self._arguments | arguments, self._report_incomplete)

    def _report_incomplete(self, run: str) -> None:
        sync = f"{self._sync(shlex.quote(run))} --no-skip-online"
        self._say(alarm(ADVICE, f"W&B's upload is incomplete. To finish it: {sync}", name="tracker_behind"))

    def _sync(self, runs: str) -> str:
        return f"wandb sync {shlex.quote(str(self._folder))}/wandb/{runs}"


class WandbConnection:
    """`on_incomplete` gets the name of the process's folder, if that has more than was uploaded."""

    def __init__(
        self, process: subprocess.Popen[bytes], arguments: dict[str, Any], on_incomplete: Callable[[str], None]
    ) -> None:
        assert process.stdin and process.stdout
        self._process, self._input, self._output = process, process.stdin, process.stdout
        self._on_incomplete = on_incomplete
        self._write(arguments)
        if not (said := self._output.readline()).endswith(b"\n"):
            raise self._failure(said + self._end())
        self.last_step: int | None = json.loads(said)

    def send(self, event: Sent) -> None:
        self._write(event if isinstance(event, dict) else [type(event).__name__, *event])

    def finish(self, has_failed: bool) -> None:
        self._write(int(has_failed))
        said = self._end()
        if self._process.returncode == NOT_UPLOADED:
            self._on_incomplete(said.decode(errors="replace"))
        elif self._process.returncode:
            raise self._failure(said)

    def _write(self, message: object) -> None:
        try:
            self._input.write(json.dumps(message).encode() + b"\n")
            self._input.flush()
        except BrokenPipeError:
            raise self._failure(self._end()) from None

    def _end(self) -> bytes:
        """Wait for the process, and return its last words."""
        with suppress(BrokenPipeError):
            self._input.close()
        with self._output:
            said = self._output.read()
        self._process.wait()
        return said

    def _failure(self, said: bytes) -> RuntimeError:
        return RuntimeError(said.decode(errors="replace") or f"its process {describe_exit(self._process.returncode)}")
