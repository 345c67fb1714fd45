"""TensorBoard, Prometheus and W&B, each fed by a thread of its own: none of them can stop a run or hold it up."""

from __future__ import annotations

import itertools
import json
import os
import queue
import shlex
import subprocess
import textwrap
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import wait
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from secrets import token_hex
from typing import Any

from megarl.config import Config
from megarl.data.prompts import stable_hash
from megarl.monitoring.wandb_run import NOT_UPLOADED, UPLOAD_SECONDS
from megarl.plugins.loader import first_line
from megarl.runtime.log import ADVICE, CORRECTED, alarm, is_alarm, lasting_alarm
from megarl.runtime.processes import describe_exit, kill_tree, python_command, python_path
from megarl.runtime.secrets import public
from megarl.runtime.threads import in_thread
from megarl.types import Metrics

Event = Metrics | str | int  # a step's metrics with its number; a message of the log; last, the exit code
CLOSE_SECONDS = UPLOAD_SECONDS + 10  # for all trackers together, and once more for W&B's offline copy


class Trackers:
    """The trackers of a run that goes on after step `start`. A failure is an alarm."""

    def __init__(self, config: Config, start: int, say: Callable[[str], object]) -> None:
        from torch.utils.tensorboard import SummaryWriter  # not on a thread, where imports can deadlock

        run, self._say = config.run, say
        board = partial(SummaryWriter, str(Path(run.dir, "tensorboard").absolute()), purge_step=start + 1)
        feeds: dict[str, Callable[[Iterator[Event]], None]] = {"TensorBoard": partial(_feed_tensorboard, board)}
        if run.prometheus_port:
            from megarl.monitoring.prometheus import Exporter

            feeds["Prometheus"] = partial(
                _feed_exporter, partial(Exporter, run.prometheus_port, run.prometheus_address)
            )
        self._wandb = WandbFeed(config, say) if run.wandb_project else None
        if self._wandb:
            feeds["W&B"] = self._wandb.feed
        self._queues = {name: queue.SimpleQueue[Event | None]() for name in feeds}
        self._feeding = {name: in_thread(partial(self._feed, name, feed), name) for name, feed in feeds.items()}

    def put(self, event: Event | None) -> None:
        for events in self._queues.copy().values():
            events.put(event)

    def close(self, failed: bool) -> None:
        self.put(int(failed))
        self.put(None)
        wait(self._feeding.values(), CLOSE_SECONDS)
        if self._wandb and not self._feeding["W&B"].done():
            self._wandb.give_up(online_only=True)
            wait([self._feeding["W&B"]], CLOSE_SECONDS)
            self._wandb.give_up(online_only=False)
        for name, feeding in self._feeding.items():
            if not feeding.done():
                self._say(
                    alarm(ADVICE, f"{name} didn't finish in time, and may lack steps; metrics.jsonl has all steps")
                )

    def _feed(self, name: str, feed: Callable[[Iterator[Event]], None]) -> None:
        try:
            feed(iter(self._queues[name].get, None))
        except Exception as error:  # of a library, the disk or the network
            del self._queues[name]
            self._say(
                lasting_alarm(
                    ADVICE,
                    f"{name} has failed, and gets no more steps ({first_line(error)}); metrics.jsonl has all steps",
                )
            )


def _feed_tensorboard(open_board: Callable[[], Any], events: Iterator[Event]) -> None:
    """Write one event for each step: TensorBoard opens and closes its file for every event."""
    from tensorboard.compat.proto.summary_pb2 import Summary  # already imported with SummaryWriter

    with closing(open_board()) as board:
        for step, metrics in _steps(events, lambda step, alarm: board.add_text("alarms", _as_code(alarm), step)):
            scalars = [Summary.Value(tag=name, simple_value=float(value)) for name, value in metrics.items()]
            board.file_writer.add_summary(Summary(value=scalars), step)


def _feed_exporter(open_exporter: Callable[[], Any], events: Iterator[Event]) -> None:
    with closing(open_exporter()) as exporter:
        for step, metrics in _steps(events, lambda step, alarm: exporter.alarms.inc()):
            exporter.update(step, metrics)


def _as_code(text: str) -> str:
    """Return Markdown that shows the text literally, since an alarm may quote a response."""
    return textwrap.indent(textwrap.fill(text, 100), "    ")


def _steps(events: Iterator[Event], on_alarm: Callable[[int, str], object]) -> Iterator[tuple[int, Metrics]]:
    """Yield each step's metrics, and give each alarm to `on_alarm` with the latest step."""
    step = 0
    for event in events:
        if isinstance(event, dict):
            step = int(event["step"])
            yield step, {name: value for name, value in event.items() if name != "step"}
        elif isinstance(event, str) and is_alarm(event):
            on_alarm(step, event)


class WandbFeed:
    """Feeds the process of wandb_run.py. If that fails, another one logs everything again, offline."""

    def __init__(self, config: Config, say: Callable[[str], object]) -> None:
        self._config, self._folder, self._say = config, Path(config.run.dir).resolve(), say
        self._process: subprocess.Popen[bytes] | None = None
        self._is_fallback = False
        self._reason = ""  # why the process was killed

    def feed(self, events: Iterator[Event]) -> None:
        first, again = itertools.tee(events)
        if reason := self._run(first, {"resume": "allow"}):
            self._is_fallback = True
            self._say(
                alarm(
                    CORRECTED, f"W&B is unavailable ({reason}); logging offline. To upload: {self._sync('offline-*')}"
                )
            )
            if reason := self._run(again, {"mode": "offline"}):
                raise RuntimeError(reason)

    def give_up(self, online_only: bool) -> None:
        if self._process and not (online_only and self._is_fallback):
            self._reason = f"no answer within {CLOSE_SECONDS:.0f} s of the run's end"
            kill_tree(self._process, 1.0)

    def _run(self, events: Iterable[Event], arguments: dict[str, Any]) -> str:
        """Return why the process has failed, or nothing."""
        first = self._arguments() | arguments
        variables = {name: value for name, value in os.environ.items() if name != "WANDB_SERVICE"} | python_path()
        command, pipe = python_command("megarl.monitoring.wandb_run"), subprocess.PIPE
        (self._folder / "logs").mkdir(exist_ok=True)
        with (self._folder / "logs/wandb.log").open("ab") as errors:
            self._process = process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=errors, env=variables)
        assert process.stdin and process.stdout
        with suppress(BrokenPipeError), process.stdin:
            for message in itertools.chain([first], events):
                event = ["alarm" if is_alarm(message) else "line", message] if isinstance(message, str) else message
                process.stdin.write(json.dumps(event).encode() + b"\n")
                process.stdin.flush()
        with process.stdout:
            said, code = process.stdout.read().decode(errors="replace"), process.wait()
        if code == NOT_UPLOADED:
            sync = f"{self._sync(shlex.quote(said))} --no-skip-online"
            self._say(alarm(ADVICE, f"W&B's upload is incomplete. To finish it: {sync}"))
        return "" if code in (0, NOT_UPLOADED) else said or self._reason or f"its process {describe_exit(code)}"

    def _arguments(self) -> dict[str, Any]:
        """Of wandb.init."""
        token = self._folder / "wandb_id"  # so that a resumed run goes on there too, but not a copy of its folder
        if not token.is_file():
            token.write_text(token_hex(8))
        return {
            "project": self._config.run.wandb_project,
            "name": Path(self._config.run.dir).name,
            "id": f"{stable_hash(token.read_text(), str(self._folder)):x}",
            "dir": str(self._folder),
            "config": public(self._config.model_dump(mode="json")),
        }

    def _sync(self, runs: str) -> str:
        return f"wandb sync {shlex.quote(str(self._folder))}/wandb/{runs}"
