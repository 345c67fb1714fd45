"""TensorBoard, Prometheus, W&B and MLflow, each fed by a thread of its own: none can stop a run or hold it up."""

import queue
import textwrap
from collections.abc import Callable, Iterator
from concurrent.futures import wait
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

from megarl.config import Config
from megarl.data.prompts import stable_hash
from megarl.monitoring.catching_up import Alert, CatchingUp, Connection, Responses, Sent
from megarl.monitoring.mlflow_run import MlflowRun, import_mlflow
from megarl.monitoring.tracker_ids import tracker_ids
from megarl.monitoring.wandb_feed import Wandb
from megarl.monitoring.wandb_run import UPLOAD_SECONDS
from megarl.run.metrics_file import read_metrics
from megarl.run.resume import keys_of
from megarl.runtime.messages.error_text import first_line
from megarl.runtime.messages.log import ADVICE, Message, alarm, is_alarm, lasting_alarm
from megarl.runtime.messages.secrets import public, without_known_keys
from megarl.runtime.threads import in_thread
from megarl.samples.table import StoredSample
from megarl.types import Metrics

SHOWN_COLUMNS = ("set", "row_id", "prompt", "response", "answer", "status", "reward")
Event = Metrics | Responses | str | int  # a step's metrics with its number; a message of the log; last, the exit code
Feed = Callable[[Iterator[Event]], None]
CLOSE_SECONDS = UPLOAD_SECONDS + 10  # for all trackers together, and once more for W&B's offline copy


class Trackers:
    """The trackers of a run that goes on after step `start`. A failure is an alarm."""

    def __init__(self, config: Config, start: int, say: Callable[[str], object]) -> None:
        from torch.utils.tensorboard import SummaryWriter  # not on a thread, where imports can deadlock

        self._run, self._say, self._start = config.run, say, start
        run = config.run
        board = partial(SummaryWriter, str(Path(run.dir, "tensorboard").absolute()), purge_step=start + 1)
        feeds: dict[str, Feed] = {"TensorBoard": partial(_feed_tensorboard, board)}
        if run.prometheus_port:
            from megarl.monitoring.prometheus import Exporter

            feeds["Prometheus"] = partial(
                _feed_exporter, partial(Exporter, run.prometheus_port, run.prometheus_address)
            )
        self._wandb = Wandb(config, tracker_ids(run).wandb, say) if run.wandb_project else None
        if self._wandb:
            feeds["W&B"] = self._remote_feed("W&B", self._wandb.connect, self._wandb.connect_offline)
        if run.mlflow_experiment:
            import_mlflow()  # likewise
            settings = {key: public(value, key) for key, value in keys_of(config).items()}
            names = run.mlflow_experiment, Path(run.dir).resolve().name, tracker_ids(run).mlflow
            feeds["MLflow"] = self._remote_feed("MLflow", partial(MlflowRun, *names, settings))
        self._queues = {name: queue.SimpleQueue[Event | None]() for name in feeds}
        self._feeding = {name: in_thread(partial(self._feed, name, feed), name) for name, feed in feeds.items()}

    def _remote_feed(
        self, name: str, connect: Callable[[], Connection], last_resort: Callable[[], Connection] | None = None
    ) -> Feed:
        feed = CatchingUp(name, connect, read_metrics(Path(self._run.dir)), self._say).feed
        return lambda events: feed(_without_private_text(events, self._start, self._run.upload_samples), last_resort)

    def put(self, event: Event | None) -> None:
        for events in self._queues.copy().values():
            events.put(event)

    def show(self, step: int, rows: list[StoredSample]) -> None:
        """Pass on the first response to run.log_samples problems of an evaluation, which are the same every time."""
        firsts = sorted((row for row in rows if row.sample == 0), key=lambda row: stable_hash(row.set, row.prompt_id))
        if shown := firsts[: self._run.log_samples]:
            self.put(Responses(step, {name: [getattr(row, name) for row in shown] for name in SHOWN_COLUMNS}))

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
                    alarm(
                        ADVICE,
                        f"{name} didn't finish in time, and may lack steps; metrics.jsonl has all steps",
                        name="tracker_behind",
                    )
                )

    def _feed(self, name: str, feed: Feed) -> None:
        try:
            feed(iter(self._queues[name].get, None))
        except Exception as error:  # of a library, the disk or the network
            del self._queues[name]
            self._say(
                lasting_alarm(
                    ADVICE,
                    f"{name} has failed, and gets no more steps ({first_line(error)}); metrics.jsonl has all steps",
                    name="tracker_failed",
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


def _without_private_text(events: Iterator[Event], step: int, uploads_samples: bool) -> Iterator[Sent | int]:
    """Yield what may leave this machine: numbers, the names of metrics and alarms, and responses only on request."""
    for event in events:
        if isinstance(event, dict):
            step = int(event["step"])
        if isinstance(event, Message) and event.is_alarm:
            yield Alert(step, event.summary)
        elif isinstance(event, dict | int) or isinstance(event, Responses) and uploads_samples:
            yield event


def _as_code(text: str) -> str:
    """Return Markdown that shows the text literally, since it may be a response or quote one."""
    lines = without_known_keys(text).encode(errors="replace").decode().splitlines()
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
