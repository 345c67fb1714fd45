"""Write a run's policy in Hugging Face's format: to exports/ while it trains, and to hf/ at its end."""

import json
from pathlib import Path

from megarl.config import Config
from megarl.learner.learner import Learner
from megarl.learner.mesh import Mesh
from megarl.models.storage.export import PolicyFiles
from megarl.monitoring.logger import RunLog
from megarl.run.checked_run import CheckedRun
from megarl.run.model_card import results_section
from megarl.runtime.files import read_json, write_whole
from megarl.types import Metrics

EXPORTED = "logs/exported.json"  # the step of the model in hf/


class Exports:
    """Every method but `files` is collective."""

    def __init__(self, config: Config, mesh: Mesh, files: PolicyFiles) -> None:
        """`files`: those beside the weights, without any results. Only rank 0's are written."""
        self._run = config.run
        self._mesh = mesh
        self._files = files
        self.latest_metrics = Metrics()  # they are recorded only after the step's checkpoint is written

    def files(self, log: RunLog) -> PolicyFiles:
        """Return the files of an export or a checkpoint of the last completed step."""
        return self._files.with_results(results_section([*log.recorded(), self.latest_metrics]))

    def is_due(self, step: int) -> bool:
        return self._run.is_due(step, self._run.export_every)

    def is_missing(self, step: int, log: RunLog) -> bool:
        """Return whether run.export_every asks for an export of this step that isn't there."""
        return self.is_due(step) and not self._mesh.broadcast(_folder_of(step, log).is_dir())

    def write(self, learner: Learner, step: int, log: RunLog) -> None:
        folder = _folder_of(step, log)
        with log.phase("export"):
            learner.export(folder, files=self.files(log), keep_in=folder.parent)

    def write_final(self, learner: Learner, step: int, log: RunLog) -> None:
        """Write hf/ and any adapter/. The model that an earlier end of the run has left there goes to exports/."""
        record = log.folder / EXPORTED
        earlier = "earlier"
        if self._mesh.rank == 0 and record.is_file():
            earlier = f"step_{read_json(record)['step']:06d}"
        learner.export(log.folder / "hf", files=self.files(log), keep_in=log.folder / "exports" / earlier)
        if self._mesh.rank == 0:
            record.parent.mkdir(exist_ok=True)
            write_whole(record, json.dumps({"step": step}))


def _folder_of(step: int, log: RunLog) -> Path:
    return log.folder / "exports" / f"step_{step:06d}" / "hf"


def as_trained(config: Config, checked: CheckedRun | None) -> Config:
    """Return the config without its templates if no row gets them, so that the model card doesn't ask for them."""
    if not (checked and config.is_offline and config.data.has_templates):
        return config
    if any(problem.form == "problem" for problem in checked.problems["train"]):
        return config
    return config.model_copy(update={"data": config.data.without_templates()})
