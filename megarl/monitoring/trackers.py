"""TensorBoard, Prometheus, W&B and MLflow, each fed by a thread of its own: none can stop a run or hold it up."""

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
from typing import Any, NamedTuple

from megarl.config import Config
from megarl.data.prompts import stable_hash
from megarl.monitoring.mlflow_run import MlflowRun, import_mlflow
from megarl.monitoring.wandb_run import NOT_UPLOADED, UPLOAD_SECONDS
from megarl.run.resume import keys_of
from megarl.runtime.messages.error_text import first_line
from megarl.runtime.messages.log import ADVICE, CORRECTED, alarm, is_alarm, lasting_alarm
from megarl.runtime.messages.secrets import public
from megarl.runtime.processes import describe_exit, kill_tree, python_command, python_path
from megarl.runtime.threads import in_thread
from megarl.samples.table import StoredSample
from megarl.types import Metrics

SHOWN_COLUMNS = ("set", "row_id", "prompt", "response", "answer", "status", "reward")


class Responses(NamedTuple):
    """One response to each of a few held-out problems."""

    step: int
    columns: dict[str, list[Any]]


Event = Metrics | Responses | str | int  # a step's metrics with its number; a message of the log; last, the exit code
CLOSE_SECONDS = UPLOAD_SECONDS + 10  # for all trackers together, and once more for W&B's offline copy


class Trackers:
    """The trackers of a run that goes on after step `start`. A failure is an alarm."""

    def __init__(self, config: Config, start: int, say: Callable[[str], object]) -> None:
        from torch.utils.tensorboard import SummaryWriter  # not on a thread, where imports can deadlock

        self._run, self._say = config.run, say
        run = config.run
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
        if run.mlflow_experiment:
            import_mlflow()  # likewise
            feeds["MLflow"] = partial(_feed_mlflow, config)
        self._queues = {name: queue.SimpleQueue[Event | None]() for name in feeds}
        self._feeding = {name: in_thread(partial(self._feed, name, feed), name) for name, feed in feeds.items()}

    def put(self, event: Event | None) -> None:
        for events in self._queues.copy().values():
            events.put(event)

    def show(self, step: int, rows: list[StoredSample]) -> None:
        """Pass on the first response to run.log_samples problems of an evaluation, which are the same every time."""
        firsts = sorted((row for row in rows if row.sample == 0), key=lambda row: stable_hash(row.set, row.prompt_id))
        shown = firsts[: self._run.log_samples]
        responses = Responses(step, {name: [getattr(row, name) for row in shown] for name in SHOWN_COLUMNS})
        for name, events in self._queues.copy().items():
            if shown and (name == "TensorBoard" or self._run.upload_samples):
                events.put(responses)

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
        for step, event in _with_steps(events):
            if isinstance(event, dict):
                scalars = [Summary.Value(tag=name, simple_value=float(value)) for name, value in event.items()]
                board.file_writer.add_summary(Summary(value=scalars), step)
            elif isinstance(event, str):
                board.add_text("alarms", _as_code(event), step)
            elif isinstance(event, Responses):
                for number, row in enumerate(zip(*event.columns.values(), strict=True), 1):
                    text = "\n".join(f"{name}: {value}" for name, value in zip(event.columns, row, strict=True))
                    board.add_text(f"responses/{number}", _as_code(text), step)


def _feed_exporter(open_exporter: Callable[[], Any], events: Iterator[Event]) -> None:
    with closing(open_exporter()) as exporter:
        for step, event in _with_steps(events):
            if isinstance(event, dict):
                exporter.update(step, event)
            elif isinstance(event, str):
                exporter.alarms.inc()


def _feed_mlflow(config: Config, events: Iterator[Event]) -> None:
    folder = Path(config.run.dir).resolve()
    settings = {key: public(value, key) for key, value in keys_of(config).items()}
    run = MlflowRun(str(config.run.mlflow_experiment), folder.name, _identity(folder / "mlflow_id"), settings)
    for step, event in _with_steps(events):
        if isinstance(event, dict):
            run.log(step, event)
        elif isinstance(event, str):
            run.log_alarm(step, event)
        elif isinstance(event, Responses):
            run.log_samples(step, event.columns)
        else:
            run.finish(has_failed=bool(event))


def _as_code(text: str) -> str:
    """Return Markdown that shows the text literally, since it may be a response or quote one."""
    lines = text.encode(errors="replace").decode().splitlines()
    return textwrap.indent("\n".join(textwrap.fill(line, 100) for line in lines), "    ")


def _with_steps(events: Iterator[Event]) -> Iterator[tuple[int, Event]]:
    """Yield the events with their steps; an alarm has the latest. Other messages of the log are left out."""
    step = 0
    for event in events:
        if isinstance(event, dict):
            step = int(event["step"])
            yield step, {name: value for name, value in event.items() if name != "step"}
        elif isinstance(event, Responses):
            yield event.step, event
        elif not isinstance(event, str) or is_alarm(event):
            yield step, event


def _identity(token: Path) -> str:
    """Return a run's id at a tracker, by which a resumed run goes on there too, but not a copy of its folder."""
    if not token.is_file():
        token.write_text(token_hex(8))
    return f"{stable_hash(token.read_text(), str(token.parent)):x}"


def _for_wandb(event: Event) -> Any:
    """Return an event as wandb_run.py reads it."""
    if isinstance(event, Responses):
        return ["responses", event]
    if isinstance(event, str):
        kind = "alarm" if is_alarm(event) else "line"
        return [kind, event]
    return event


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
                process.stdin.write(json.dumps(_for_wandb(message)).encode() + b"\n")
                process.stdin.flush()
        with process.stdout:
            said, code = process.stdout.read().decode(errors="replace"), process.wait()
        if code == NOT_UPLOADED:
            sync = f"{self._sync(shlex.quote(said))} --no-skip-online"
            self._say(alarm(ADVICE, f"W&B's upload is incomplete. To finish it: {sync}"))
        return "" if code in (0, NOT_UPLOADED) else said or self._reason or f"its process {describe_exit(code)}"

    def _arguments(self) -> dict[str, Any]:
        """Of wandb.init."""
        return {
            "project": self._config.run.wandb_project,
            "name": Path(self._config.run.dir).name,
            "id": _identity(self._folder / "wandb_id"),
            "dir": str(self._folder),
            "config": public(self._config.model_dump(mode="json")),
        }

    def _sync(self, runs: str) -> str:
        return f"wandb sync {shlex.quote(str(self._folder))}/wandb/{runs}"
