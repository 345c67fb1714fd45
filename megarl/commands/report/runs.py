"""Read what a run folder holds, whichever version of megarl wrote it: settings and the metrics of every step."""

import math
import re
import shlex
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from megarl.config.load import read_yaml
from megarl.config.overrides import NAME_HASH
from megarl.models.storage.find_checkpoint import STEP, padded, step_of
from megarl.run.metrics_file import METRICS, metric_lines
from megarl.run.resume import HELD, held_by
from megarl.runtime.files import read_json
from megarl.runtime.libraries.versions import VERSION, satisfies
from megarl.runtime.messages.secrets import public
from megarl.runtime.storage.records import config_file
from megarl.samples.reader import SampleFile, evaluation_file, read_samples, remark_on_lines, run_file, run_files
from megarl.study.section import flatten
from megarl.types import Metrics, UserError

WHOLE_BYTES = 64_000_000  # sample files of one kind are read whole up to this size in all
EVALUATED_MODEL = re.compile(r"(?:exports_)?step_(\d+)(?:_hf|_adapter)?|hf|adapter")  # folders in RUN/evaluations
PHASES = ("rollout", "scatter", "annotate", "update", "weight_sync", "evaluate", "checkpoint")


@dataclass(frozen=True)
class Run:
    folder: Path
    settings: dict[str, Any]  # section.key -> value, and versions.package -> version
    rows: list[Metrics]  # one per step, in order; the first may be the evaluation before training
    remarks: list[str] = field(default_factory=list)  # what is left out of the run, and why
    is_evaluation: bool = False  # of `megarl eval`; it has no metrics
    until: int | None = None  # the last step that counts, if the run stands for one of its checkpoints

    def sample_files(self, kind: str) -> list[SampleFile]:
        if self.is_evaluation:
            return [evaluation_file(self.folder)] if kind == "eval" else []
        last = math.inf if self.until is None else self.until
        files = [file for file in run_files(self.folder) if file.kind == kind]
        if kind == "eval":
            evaluated = (files[-1].step or 0) if files else -1
            files += [file for file in self.later_evaluations() if (file.step or 0) > evaluated]
        return [file for file in files if (file.step or 0) <= last]

    def later_evaluations(self) -> list[SampleFile]:
        """Return the samples that `megarl eval` has made of the run's models, one file for each step, in order."""
        files = {}
        for result in sorted(self.folder.glob("evaluations/*/eval.json")):
            if (name := EVALUATED_MODEL.fullmatch(result.parent.name)) and self.rows:
                step = int(name[1] or self.rows[-1]["step"])
                files[step] = evaluation_file(result.parent)._replace(step=step)
        return [files[step] for step in sorted(files) if files[step].path.is_file()]

    def measured(self, pattern: str) -> dict[str, re.Match[str]]:
        """Return the metrics, of any step, whose names match the pattern."""
        names = sorted({name for metrics in self.rows for name in metrics})
        return {name: found for name in names if (found := re.fullmatch(pattern, name))}


def read_run(folder: Path) -> Run:
    """Read a run, a checkpoint or an evaluation. Raises UserError if the folder holds none, or nothing finished."""
    if STEP.fullmatch(folder.name) and folder.parent.name == "checkpoints":
        return _read_checkpoint(folder)
    if not folder.is_dir():
        raise UserError(f"{folder} is not a folder; expected a run folder (run.dir)")
    held = held_by(folder)
    if held == "study":
        raise UserError(f"{folder} holds {HELD[held]}, not a run; its runs are {folder}/*/seed_*")
    if held == "eval":
        if not any(read_samples(evaluation_file(folder))):
            raise UserError(f"{folder} holds an evaluation without a finished problem")
        return replace(read_so_far(folder), rows=[{"step": 0}], is_evaluation=True)
    run = read_so_far(folder)
    if not run.rows:
        why = "has no finished step yet" if (folder / "config.yaml").is_file() else "holds no run (no metrics.jsonl)"
        raise UserError(f"{folder} {why}")
    shown = run.sample_files("eval")
    if others := [str(file.path.parent) for file in run.later_evaluations() if file not in shown]:
        run.remarks.append(f"{folder} shows its own evaluations; for those of megarl eval, name {shlex.join(others)}")
    return run


def _read_checkpoint(checkpoint: Path) -> Run:
    """Read the checkpoint's own evaluation, or else its run up to that step, if the run has evaluated it."""
    folder, step = checkpoint.parents[1], step_of(checkpoint)
    if (evaluation := padded(folder / "evaluations" / checkpoint.name)).is_dir():
        return read_run(evaluation)
    if not run_file(folder, "eval", step).path.is_file():
        raise UserError(f"{checkpoint} is not evaluated; first run {shlex.join(['megarl', 'eval', str(checkpoint)])}")
    run = read_run(folder)
    return replace(run, rows=[row for row in run.rows if row["step"] <= step], until=step)


def read_so_far(folder: Path) -> Run:
    """Read whatever a run has written, which may be nothing."""
    remarks: list[str] = []
    lines = metric_lines(folder)
    remark_on_lines(folder / METRICS, [number for number, line in enumerate(lines, 1) if not line.metrics], remarks)
    rows = {line.metrics["step"]: _measured(line.metrics) for line in lines if line.metrics is not None}
    return Run(folder, _settings(folder, remarks), [rows[step] for step in sorted(rows)], remarks)


def _measured(row: dict[str, Any]) -> Metrics:
    """Return the numbers of a step, and those that follow from them."""
    metrics = {name: value for name, value in row.items() if isinstance(value, int | float) and math.isfinite(value)}
    if seconds := metrics.get("time/step"):
        metrics["time/other"] = max(seconds - sum(metrics.get(f"time/{phase}", 0.0) for phase in PHASES), 0.0)
        if "tokens/generated" in metrics:
            metrics["tokens/second"] = metrics["tokens/generated"] / seconds
    return metrics


def _settings(folder: Path, remarks: list[str]) -> dict[str, Any]:
    """Return the settings as written: another version's config need not be valid in this version."""
    settings: dict[str, Any] = {}
    try:
        settings |= flatten(public(read_yaml(config_file(folder), "sections of keys")))
        settings |= flatten(read_json(folder / "versions.json"), "versions.")
    except UserError as error:
        remarks.append(f"{error}: the {'versions' if settings else 'settings'} of {folder} are left out")
    settings.pop(f"recipe.{NAME_HASH}", None)  # not a setting
    made = str(settings.get("versions.megarl", VERSION))
    if not satisfies(made, f">=0.1,<={VERSION}"):  # earlier releases are migrated
        remarks.append(f"{folder} was written by megarl {made}: what version {VERSION} doesn't know is left out")
    return settings
