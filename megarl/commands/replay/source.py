"""Which steps of a run folder to replay, and with which config. It only reads the folder."""

from dataclasses import dataclass, replace
from pathlib import Path

from megarl.config import Config, load_config
from megarl.models.storage.find_checkpoint import latest_checkpoint, step_of
from megarl.models.storage.hub import is_read
from megarl.rollout import journal
from megarl.rollout.graded import files_of
from megarl.run.fingerprints import edited_functions, has_same_adapter
from megarl.run.incidents import Incident, checkpoint_of, incidents_of
from megarl.run.metrics_file import read_metrics
from megarl.run.models import with_models
from megarl.run.resume import CHANGEABLE, HELD, differing, held_by, recorded_config
from megarl.run.stages import ORIGIN
from megarl.runtime.files import fingerprint, read_json
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import warn
from megarl.runtime.storage.records import config_file
from megarl.types import UserError

FREE = (
    "model.path",
    "model.reference",
    "model.base",
    *(key for key in CHANGEABLE if key.startswith("learner.")),
    "run.accept",
)


@dataclass(frozen=True)
class Steps:
    run: Path
    folder: Path  # that has their responses and verdicts
    incident: Incident  # for the journal's latest steps too, without `what`
    checkpoint: Path | None  # to start from: the run's own, or that of the stage before it
    others: list[int]  # the steps of the run's other incidents

    @property
    def numbers(self) -> range:
        return range(self.incident.first_step, self.incident.step + 1)

    def __str__(self) -> str:
        first, last = self.numbers[0], self.numbers[-1]
        return f"step {last}" if first == last else f"steps {first} to {last}"


def find_steps(run: Path, step: int | None) -> Steps:
    """Return the steps up to this one; by default up to the latest incident, else the journal's. Raises UserError."""
    held = held_by(run) if run.is_dir() else None
    if held != "train" and (held or not incidents_of(run)):
        raise UserError(f"{run} holds {HELD[held] if held else 'no run'}; name the run.dir of megarl train")
    kept = {
        one.step: one for one in incidents_of(run) if not one.checkpoint or checkpoint_of(run, one.checkpoint).is_dir()
    }
    latest = _latest_steps(run)
    serious = [number for number, one in kept.items() if one.spares_checkpoint or number > latest.step]
    has_latest = latest.first_step <= latest.step
    chosen = step or max(serious, default=latest.step if has_latest else max(kept, default=latest.step))
    if incident := kept.pop(chosen, None):
        folder = incident.folder(run)
    elif latest.first_step <= chosen <= latest.step:
        incident, folder = replace(latest, step=chosen), run / journal.FOLDER
    elif possible := sorted({*kept, *range(latest.first_step, latest.step + 1)}):
        raise UserError(f"--step {step}: {run} has not kept that step; use one of {', '.join(map(str, possible))}")
    else:
        raise UserError(
            f"{run} has nothing to replay: it has kept no step for NaN, a spike or a mismatch, and its journal has no "
            f"graded step {latest.first_step}; to see the steps so far, use megarl report"
        )
    checkpoint = checkpoint_of(run, incident.checkpoint) if incident.checkpoint else _origin(run)
    return Steps(run, folder, incident, checkpoint, sorted(kept))


def _latest_steps(run: Path) -> Incident:
    """Return the steps that the journal has after the last checkpoint; there may be none."""
    checkpoint = latest_checkpoint(run / "checkpoints")
    start = last = step_of(first) if (first := checkpoint or _origin(run)) else 0
    while all(file.is_file() for file in files_of(run / journal.FOLDER, last)):
        last += 1
    on_spike = recorded_config(run).run.on_spike
    return Incident(last, start if checkpoint else 0, start + 1, on_spike=on_spike, metrics=read_metrics(run))


def _origin(run: Path) -> Path | None:
    return Path(read_json(run / ORIGIN)["checkpoint"]) if recorded_config(run).run.init_from else None


def replay_config(run: Path, overrides: list[str]) -> Config:
    """Return the run's config in the layout of the overrides. Raises UserError."""
    config = load_config(config_file(run), overrides)
    for key, value, _ in differing(config, recorded_config(run), FREE):
        raise UserError(f"{key}={value!r}: a replay computes what the run did; change only the learner's layout")
    config = config.with_settings(
        learner={"offload": "none"}, optim={"max_refused_updates": 2**62}, rollout={"drafter": None}
    )
    return with_models(config, resume=True)


def check_models(config: Config, run: Path) -> None:
    """Raise UserError unless the models' files are those that the run began with."""
    if not has_same_adapter(config.model.adapter, read_json(run / "inputs.json")):
        raise UserError(f"{run} and model.path don't start from the same adapter; name the run's own model")
    for name, expected in read_json(run / "inputs.json").items():
        key, _, file = name.partition("/")
        folder = getattr(config.model, key.removeprefix("model.")) if key in FREE[:2] and is_read(file) else None
        if folder and not (Path(folder, file).is_file() and fingerprint(Path(folder, file)) == expected):
            raise UserError(f"{run} began with another {file} than {key}={folder} has; name the run's own model")


def warn_of_edits(config: Config, run: Path) -> None:
    """An edited function is allowed, since a replay is the way to try its fix."""
    for field in edited_functions(config, read_json(run / "inputs.json")):
        name = f"recipe.{field}={config.recipe.functions[field]}"
        warn(ADVICE, f"{name} has changed since {run} began; the replay uses the new code", f"recipe.{field}")
