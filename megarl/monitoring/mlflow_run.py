"""Log a run to an MLflow server; the only file that imports mlflow."""

import importlib.util
import os
import re
import time
from collections.abc import Mapping
from typing import Any

from megarl.types import Metrics, UserError

ID_TAG = "megarl.id"


def check_mlflow() -> None:
    """Raise UserError if nothing can be logged. It contacts nobody."""
    if importlib.util.find_spec("mlflow") is None:
        raise UserError("run.mlflow_experiment is set but mlflow is not installed; pip install mlflow-skinny")
    if not os.environ.get("MLFLOW_TRACKING_URI"):
        raise UserError("run.mlflow_experiment is set; also set MLFLOW_TRACKING_URI to your server's address")


def import_mlflow() -> Any:
    """Import mlflow, which decides at that moment whether it sends usage data to its makers."""
    os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")
    os.environ.setdefault("MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT", "true")
    import mlflow

    return mlflow


class MlflowRun:
    """Continues the experiment's run that has this `identity`, or else creates one with these `settings`."""

    def __init__(self, experiment: str, name: str, identity: str, settings: Mapping[str, Any]) -> None:
        mlflow = import_mlflow()
        self._client, self._entities = mlflow.MlflowClient(), mlflow.entities
        existing = self._client.get_experiment_by_name(experiment)
        experiment_id = existing.experiment_id if existing else self._client.create_experiment(experiment)
        if begun := self._client.search_runs([experiment_id], f"tags.`{ID_TAG}` = '{identity}'"):
            self._id = begun[0].info.run_id
            self._client.update_run(self._id, status="RUNNING")
        else:
            self._id = self._client.create_run(experiment_id, tags={ID_TAG: identity}, run_name=name).info.run_id
            params = [self._entities.Param(_valid(key), str(value)) for key, value in settings.items()]
            self._client.log_batch(self._id, params=params)

    def log(self, step: int, metrics: Metrics) -> None:
        now = int(1000 * time.time())
        entries = [self._entities.Metric(_valid(name), float(value), now, step) for name, value in metrics.items()]
        self._client.log_batch(self._id, metrics=entries)

    def log_alarm(self, step: int, alarm: str) -> None:
        self._client.set_tag(self._id, "megarl.last_alarm", f"step {step}: {alarm}")

    def log_samples(self, step: int, columns: Mapping[str, list[Any]]) -> None:
        self._client.log_table(self._id, dict(columns), f"responses/step_{step:06d}.json")

    def finish(self, has_failed: bool) -> None:
        self._client.set_terminated(self._id, "FAILED" if has_failed else "FINISHED")


def _valid(name: str) -> str:
    """Return a name that MLflow accepts, which is a normalised path without special characters: avg@8 is avg_at_8."""
    parts = re.sub(r"[^\w./ -]", "_", name.replace("@", "_at_")).split("/")
    return "/".join(part for part in parts if part.strip("."))[:250]
