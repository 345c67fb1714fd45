"""Log a run to an MLflow server; the only file that imports mlflow."""

import importlib.util
import json
import os
import re
import time
from collections.abc import Mapping
from typing import Any

from megarl.monitoring.catching_up import Alert, Responses, Sent
from megarl.types import UserError

ID_TAG, STEP_TAG = "megarl.id", "megarl.step"  # the run's id here, and the last step that it has sent
TABLES_TAG, LISTED_TABLES = "mlflow.loggedArtifacts", 80  # the files that MLflow shows as tables; 5,000 characters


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
        experiment_id = self._experiment_id(experiment)
        begun = self._client.search_runs([experiment_id], f"tags.`{ID_TAG}` = '{identity}'")
        tags = {ID_TAG: identity, STEP_TAG: "-1"}
        run = begun[0] if begun else self._client.create_run(experiment_id, tags=tags, run_name=name)
        self._id = run.info.run_id
        self._client.update_run(self._id, status="RUNNING")
        if not run.data.params:
            params = [self._entities.Param(_valid(key), str(value)) for key, value in settings.items()]
            self._client.log_batch(self._id, params=params)
        self.last_step = int(run.data.tags[STEP_TAG]) if STEP_TAG in run.data.tags else None

    def _experiment_id(self, name: str) -> str:
        if not (experiment := self._client.get_experiment_by_name(name)):
            try:
                return str(self._client.create_experiment(name))
            except import_mlflow().MlflowException as error:
                if error.error_code != "RESOURCE_ALREADY_EXISTS":  # else another run was faster
                    raise
        return str((experiment or self._client.get_experiment_by_name(name)).experiment_id)

    def send(self, event: Sent) -> None:
        if isinstance(event, Alert):
            self._client.set_tag(self._id, "megarl.last_alarm", f"step {event.step}: {event.summary}")
        elif isinstance(event, Responses):
            self._send_table(event)
        else:
            step, now = int(event["step"]), int(1000 * time.time())
            values = {name: float(value) for name, value in event.items() if name != "step"}
            metrics = [self._entities.Metric(_valid(name), value, now, step) for name, value in values.items()]
            self._client.log_batch(self._id, metrics=metrics, tags=[self._entities.RunTag(STEP_TAG, str(step))])

    def _send_table(self, responses: Responses) -> None:
        """Do as log_table, which fails once its list of all tables has outgrown a tag. This lists only the latest."""
        rows = [*map(list, zip(*responses.columns.values(), strict=True))]
        table = {"columns": [*responses.columns], "data": rows}
        self._client.log_dict(self._id, table, f"responses/step_{responses.step:06d}.json")
        paths = sorted(artifact.path for artifact in self._client.list_artifacts(self._id, "responses"))
        tables = [{"path": path, "type": "table"} for path in paths[-LISTED_TABLES:]]
        self._client.set_tag(self._id, TABLES_TAG, json.dumps(tables))

    def finish(self, has_failed: bool) -> None:
        self._client.set_terminated(self._id, "FAILED" if has_failed else "FINISHED")


def _valid(name: str) -> str:
    """Return a name that MLflow accepts, which is a normalised path without special characters: avg@8 is avg_at_8."""
    parts = re.sub(r"[^\w./ -]", "_", name.replace("@", "_at_")).split("/")
    return "/".join(part for part in parts if part.strip("."))[:250]
