"""megarl status: the state of a run that was started elsewhere, read from its folder without changing it."""

import json
import shlex
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import mean

from megarl.commands.report.eval_status import read_eval_status
from megarl.commands.report.held_out import add_intervals
from megarl.commands.report.runs import Run, read_so_far
from megarl.models.storage.find_checkpoint import complete_checkpoints, step_of
from megarl.monitoring.alarm_rules import alarms
from megarl.monitoring.progress import RECENT, span
from megarl.monitoring.step_line import SHOWN, in_short, shown_scores
from megarl.run.attempts import Restart, last_attempt, read_attempts
from megarl.run.metrics_file import trained_steps
from megarl.run.resume import HELD, held_by
from megarl.run.saved_code import code_changes
from megarl.runtime.files import holder
from megarl.runtime.messages.log import DAMAGE_FILE
from megarl.runtime.messages.terminal import printable
from megarl.runtime.storage.formats.runs import exports_without_checkpoints
from megarl.runtime.storage.records import config_file
from megarl.samples.figures import ABSTENTIONS, MISSING, figure_of, left_out
from megarl.types import Metrics, UserError
from megarl.workers.services.waits import read_waits

SHOWN_RESTARTS = 5  # the latest; --json and the report have all


@dataclass(frozen=True)
class Status:
    folder: str
    state: str  # running, finished, stopped (by a file STOP), dead, or unknown (neither lease nor flock tells)
    step: int
    steps: int
    step_seconds: float | None
    seconds_left: float | None  # only of a running run
    seconds_since_step: float | None
    metrics: Metrics  # of the last step, those that a run shows on the console
    evaluations: list[Metrics]
    checkpoint: str | None
    logs: str
    alarms: list[str]  # those of the report, each with what to try, and those of lasting damage
    remarks: list[str]  # what couldn't be read
    go_on: str | None  # the command that resumes the run
    restarts: list[Restart] = field(default_factory=list)
    goodput: float | None = None  # the share of `wall_seconds` that went into steps that were kept
    wall_seconds: float = 0.0
    ended: str | None = None  # why a dead run did, if that is recorded
    waits_for: list[str] = field(default_factory=list)  # services
    code_changes: list[str] = field(default_factory=list)  # resumes with edited code


def show_status(folder: Path, as_json: bool) -> None:
    held, state = _held_and_state(folder)
    status = read_eval_status(folder, state) if held == "eval" else read_status(folder)
    if as_json:
        print(json.dumps(asdict(status), indent=2))
        return
    for name, text in _sentences(status) if isinstance(status, Status) else status.sentences():
        print(f"{name:<12}{printable(text)}")


def _held_and_state(folder: Path) -> tuple[str | None, str]:
    """Return the command that the folder belongs to, and what its lock says: running, dead or unknown."""
    if not folder.is_dir():
        raise UserError(f"{folder} is not a folder; expected a run folder (run.dir)")
    try:
        state = "running" if (who := holder(folder)) is not None else "dead"
    except OSError:
        state, who = "unknown", None
    return held_by(folder) or next((command for command, words in HELD.items() if words == who), None), state


def read_status(folder: Path) -> Status:
    """Return the status of a run of train or sft. Raises UserError if there is none."""
    held, state = _held_and_state(folder)
    if held == "eval":
        done = read_eval_status(folder, state).problems
        raise UserError(f"{folder} holds {HELD[held]}, {done} problems so far; read_eval_status reads it")
    if held == "study":
        rows = sorted(file.parent for file in folder.glob("*/seed_*/config.yaml"))
        raise UserError(f"{folder} holds {HELD[held]}; name one of its runs{f', such as {rows[-1]}' if rows else ''}")
    if not (folder / "config.yaml").is_file():
        hint = "it is starting: try again" if state == "running" else "a run writes config.yaml when it begins"
        raise UserError(f"{folder} holds no run yet; {hint}")
    return _of_run(folder, held or "train", state)


def _of_run(folder: Path, command: str, state: str) -> Status:
    run = read_so_far(folder)
    if not isinstance(planned := run.settings.get("run.steps"), int):
        raise UserError(f"{config_file(folder)} is damaged, or not a run's: run.steps can't be read from it")
    steps = trained_steps(run.rows)
    step = int(steps[-1]["step"]) if steps else 0
    checkpoint = next(reversed(complete_checkpoints(folder / "checkpoints")), None)
    saved = step_of(checkpoint) if checkpoint else 0
    attempts = read_attempts(folder)
    if state != "running":
        weights = [*folder.glob("hf/model*.safetensors")]
        cut_short = (folder / "hf/config.json").exists() and not weights
        if weights and checkpoint and last_attempt(folder) and attempts.ended != "finished":
            # A failed export leaves that of an earlier step in place.
            cut_short = weights[0].stat().st_mtime < (checkpoint / "state.json").stat().st_mtime
        exported = ((folder / "hf").is_dir() and not cut_short) or not run.settings.get("run.export")
        never_saves = exports_without_checkpoints(folder)
        ended_early = attempts.ended == "finished" and saved == step  # by a callback
        if exported and (ended_early or planned == (step if never_saves else saved)):
            state = "finished"
        elif (folder / "STOP").exists() and saved == step:
            state = "stopped"
    seconds = [row["time/step"] for row in steps[-RECENT:] if "time/step" in row]
    since = max(time.time() - (folder / "metrics.jsonl").stat().st_mtime, 0.0) if steps else None
    left = None
    if seconds and state == "running":  # the step under way counts as at most complete, however long it has taken
        left = max((planned - step) * mean(seconds) - min(since or 0, mean(seconds)), 0.0)
    return Status(
        folder=str(folder),
        state=state,
        step=step,
        steps=planned,
        step_seconds=mean(seconds) if seconds else None,
        seconds_left=left,
        seconds_since_step=since,
        metrics={name: steps[-1][name] for name in (*shown_scores(steps[-1]), *SHOWN) if name in steps[-1]}
        if steps
        else {},
        evaluations=[_evaluation(row) for row in run.rows if "eval/prompts" in row],
        checkpoint=str(checkpoint) if checkpoint else None,
        logs=str(folder / ("train.log" if (folder / "train.log").is_file() else "logs")),  # a study writes the first
        alarms=_alarms(run),
        remarks=[] if state == "running" else run.remarks,  # it may be in the middle of a line
        go_on=_go_on(command, run) if state in ("stopped", "dead") else None,
        restarts=attempts.restarts,
        goodput=attempts.goodput,
        wall_seconds=attempts.wall_seconds,
        ended=attempts.ended if state == "dead" else None,
        waits_for=read_waits(folder) if state == "running" else [],
        code_changes=code_changes(folder),
    )


def _alarms(run: Run) -> list[str]:
    if any(alarm["metric"].startswith("eval/") for alarm in alarms(run)):
        add_intervals(run)  # which tell whether it is chance; only then, since they take reading the samples
    found = [f"{alarm['says']}. {alarm['try']}" for alarm in alarms(run)]
    with suppress(FileNotFoundError):
        found += (run.folder / DAMAGE_FILE).read_text(encoding="utf-8", errors="replace").splitlines()
    stalled = run.folder / "logs/stalled"
    if any(stalled.glob("rank_*.txt")) or (stalled.is_dir() and not any(stalled.iterdir())):  # empty on a full disk
        found.append(f"The run stalled. {stalled} has the stack traces of all ranks.")
    return found


def _evaluation(row: Metrics) -> Metrics:
    names = [name for name in row if name.startswith(("eval/avg@", "eval/pass@", "eval/maj@"))]
    names += [name for name in (f"eval/{MISSING}", f"eval/{ABSTENTIONS}") if row.get(name)]
    results = {name.removeprefix("eval/"): row[name] for name in names}
    accuracy = next((name for name in row if name.startswith("eval/avg@")), "")
    results |= {label: row[name] for name, label in shown_scores(row, "eval/score", accuracy).items()}
    if "eval/trained_prompts" in row:
        results["trained_prompts"] = row["eval/trained_prompts"]
    return {"step": row["step"], **results}


def _go_on(command: str, run: Run) -> str:
    folder, run_dir = run.folder, Path(str(run.settings.get("run.dir")))
    moved = [] if run_dir.resolve() == folder.resolve() else [f"run.dir={folder}"]
    again = shlex.join(["megarl", command, str(config_file(folder)), *moved, "--resume"])
    stop = folder / "STOP"
    return f"{shlex.join(['rm', str(stop)])} && {again}" if stop.exists() else again


def _evaluation_sentences(first: Metrics, last: Metrics) -> Iterator[tuple[str, str]]:
    ends = [first] if first is last else [first, last]
    names = dict.fromkeys(name.removesuffix("/min").removesuffix("/max") for name in last)
    results = []
    for name in names:
        figures = [figure_of(evaluation, name) for evaluation in ends]
        if all(figures) and name not in ("step", "trained_prompts", MISSING, ABSTENTIONS):
            results.append(f"{name} {' -> '.join(map(str, figures))}")
    steps = f"step {last['step']}" if first is last else f"steps {first['step']} and {last['step']}"
    yield "evaluation", f"{', '.join(results)} ({steps})"
    for evaluation in ends:
        if counts := left_out(evaluation.get(MISSING, 0), evaluation.get(ABSTENTIONS, 0)):
            yield "left out", f"{counts} (step {evaluation['step']})"
    if "trained_prompts" in last:
        yield "overlap", f"{last['trained_prompts']:.0f} of the evaluation problems are also trained on"


def _sentences(status: Status) -> Iterator[tuple[str, str]]:
    why = (
        " whether it still runs: it sends no heartbeat, and no file lock shows its state"
        if status.state == "unknown"
        else ""
    )
    yield "run", f"{status.folder}: {status.state}{why}"
    yield "step", f"{status.step} of {status.steps}"
    if status.step_seconds is not None and status.seconds_since_step is not None:
        left = "" if status.seconds_left is None else f", about {span(status.seconds_left)} left"
        since = span(status.seconds_since_step)
        yield "time", f"{status.step_seconds:.1f} s per step{left}; the last one ended {since} ago"
    for service in status.waits_for:
        yield "waits for", service
    if status.metrics:
        yield "last step", in_short(status.metrics)
    if status.evaluations:
        yield from _evaluation_sentences(status.evaluations[0], status.evaluations[-1])
    else:
        yield "evaluation", "none so far; data.eval names the held-out problems of a run"
    yield "checkpoint", status.checkpoint or "none yet"
    if status.goodput is not None:
        count = len(status.restarts)
        yield (
            "goodput",
            f"{status.goodput:.1%} of {span(status.wall_seconds)}, with {count} restart{'s' * (count != 1)}",
        )
    for restart in status.restarts[-SHOWN_RESTARTS:]:
        yield "restart", str(restart)
    for change in status.code_changes:
        yield "code", change
    if status.ended:
        yield "ended", status.ended
    yield "logs", status.logs
    for alarm in status.alarms:
        yield "alarm", alarm
    for remark in status.remarks:
        yield "remark", remark
    if status.go_on:
        yield "go on", status.go_on
