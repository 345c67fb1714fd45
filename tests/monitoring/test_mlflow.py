"""What a RunLog has logged, read back from a real MLflow server on loopback, whose telemetry is off."""

import json
import os
import shutil
import socket
import subprocess
import sys
from contextlib import suppress
from urllib.request import ProxyHandler, build_opener

import pytest
from analysis_libraries import FOLDER, analysis  # noqa: F401
from stored_evaluations import stored
from waiting import wait_until

from megarl.config import parse_config
from megarl.loop.preflight.services import check_trackers
from megarl.monitoring.logger import RunLog
from megarl.monitoring.mlflow_run import MlflowRun, import_mlflow
from megarl.runtime.processes import kill_tree
from megarl.types import UserError

pytestmark = [pytest.mark.full, pytest.mark.processes]
QUIET = {"MLFLOW_DISABLE_TELEMETRY": "true", "DO_NOT_TRACK": "true", "MLFLOW_MODEL_CATALOG_URI": ""}
QUIET |= {"MLFLOW_SERVER_ENABLE_JOB_EXECUTION": "false", "no_proxy": "127.0.0.1"}


def config_of(folder, **run):
    run = {"dir": str(folder), "mlflow_experiment": "sums", "callback_arguments": {"api_key": "hunter2-hunter2"}} | run
    return parse_config({"run": run, "model": {"path": "m"}, "data": {"train": "arithmetic"}})


@pytest.fixture
def server(analysis, tmp_path, monkeypatch):  # noqa: F811
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    for name, value in (QUIET | {"MLFLOW_TRACKING_URI": f"http://127.0.0.1:{port}"}).items():
        monkeypatch.setenv(name, value)
    command = [sys.executable, "-m", "mlflow", "server", "--host=127.0.0.1", f"--port={port}", "--workers=1"]
    command.append("--backend-store-uri=sqlite:///mlflow.db")
    process = subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(FOLDER)})

    def answers():
        assert process.poll() is None
        with suppress(OSError):
            return build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{port}/health").status == 200

    try:
        wait_until(answers, seconds=200)
        yield process
    finally:
        kill_tree(process, 5.0)


def logged(config, step, error=None):
    with suppress(RuntimeError), RunLog(config, leads=True, start=step - 1) as log:
        log._trackers.show(step, [stored("p1", "<b>private</b>", 0, "correct")])
        log.step(step, {"eval/avg@8": step / 4, "data_source//odd/../name?/score": 1})
        if error:
            raise error


def test_the_server_has_the_steps_of_a_resumed_run_and_responses_only_on_request(server, tmp_path, monkeypatch, capsys):
    logged(config_of(tmp_path / "run"), 1, RuntimeError())
    mlflow = import_mlflow()
    client = mlflow.MlflowClient()
    experiments = [client.get_experiment_by_name("sums").experiment_id]
    (run,) = client.search_runs(experiments)
    assert (run.info.run_name, run.info.status, run.data.params["run.steps"]) == ("run", "FAILED", "100")
    assert "hunter2" not in str(run) and client.list_artifacts(run.info.run_id) == []

    logged(config_of(tmp_path / "run", steps=200, upload_samples=True), 2)
    (run,) = client.search_runs(experiments)
    history = client.get_metric_history(run.info.run_id, "eval/avg_at_8")
    assert run.info.status == "FINISHED" and [(entry.step, entry.value) for entry in history] == [(1, 0.25), (2, 0.5)]
    assert run.data.metrics["data_source/odd/name_/score"] == 1
    with open(client.download_artifacts(run.info.run_id, "responses/step_000002.json", str(tmp_path))) as file:
        assert json.load(file)["data"] == [["test", "p1", "<b>private</b>", "response 0", "1", "correct", 1.0]]
    logged(config_of(shutil.copytree(tmp_path / "run", tmp_path / "copy")), 3)
    assert len(client.search_runs(experiments)) == 2 and "MLflow" not in capsys.readouterr().out

    kill_tree(server, 5.0)
    monkeypatch.setenv("MLFLOW_HTTP_REQUEST_MAX_RETRIES", "0")
    logged(config_of(tmp_path / "run"), 3)
    assert "MLflow lacks steps" in capsys.readouterr().out
    assert len((tmp_path / "run/metrics.jsonl").read_text().splitlines()) == 3


def test_it_catches_up_after_outages_and_takes_any_number_of_tables(server, tmp_path, monkeypatch):
    uri, config = os.environ["MLFLOW_TRACKING_URI"], config_of(tmp_path / "run", upload_samples=True)
    monkeypatch.setenv("MLFLOW_HTTP_REQUEST_MAX_RETRIES", "0")
    monkeypatch.setattr("megarl.monitoring.trackers.CLOSE_SECONDS", 300)
    with monkeypatch.context() as outage, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        outage.setenv("MLFLOW_TRACKING_URI", f"http://127.0.0.1:{closed.getsockname()[1]}")
        logged(config, 1)
    with RunLog(config, leads=True, start=1) as log:
        for step in range(2, 152):
            log._trackers.show(step, [stored("p1", "private", 0, "correct")])
            log.step(step, {"eval/avg@8": step / 4})
    client = import_mlflow().MlflowClient(uri)
    (run,) = client.search_runs([client.get_experiment_by_name("sums").experiment_id])
    assert [entry.step for entry in client.get_metric_history(run.info.run_id, "eval/avg_at_8")] == [*range(1, 152)]
    assert len(client.list_artifacts(run.info.run_id, "responses")) == 150
    assert json.loads(run.data.tags["mlflow.loggedArtifacts"])[-1]["path"] == "responses/step_000151.json"

    known = iter([None, client.get_experiment_by_name("sums")])  # as if another run had just created it
    monkeypatch.setattr(type(client), "get_experiment_by_name", lambda *_: next(known))
    assert MlflowRun("sums", "other", "1a2b", {"run.steps": 1}).last_step == -1


def test_megarl_turns_the_telemetry_off_before_the_import(analysis):  # noqa: F811
    """A finder takes the place of the library, so that this test can't turn it on."""
    code = """if True:
        import os, sys
        from megarl.monitoring.mlflow_run import import_mlflow

        class Finder:
            def find_spec(self, name, *_):
                if name == "mlflow":
                    sys.exit(os.environ.get("MLFLOW_DISABLE_TELEMETRY") != "true")

        sys.meta_path.insert(0, Finder())
        import_mlflow()
    """
    variables = {name: value for name, value in os.environ.items() if name != "MLFLOW_DISABLE_TELEMETRY"}
    assert subprocess.run([sys.executable, "-c", code], env=variables).returncode == 0


def test_an_experiment_without_a_server_is_refused(analysis, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.delenv("MLFLOW_TRACKING_URI", raising=False)
    with pytest.raises(UserError, match="also set MLFLOW_TRACKING_URI"):
        check_trackers(config_of(tmp_path))
