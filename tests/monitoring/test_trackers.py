"""What a RunLog has logged, read back from TensorBoard's event files and from W&B's offline run."""

import gzip
import json
import re
import socket
import struct
import subprocess
import sys
import threading
from contextlib import suppress
from types import SimpleNamespace

import psutil
import pytest
from loopback import serving
from stored_evaluations import stored
from waiting import wait_until

from megarl.config import parse_config
from megarl.config.environment import EnvironmentConfig
from megarl.loop.preflight.services import check_trackers
from megarl.monitoring.logger import RunLog
from megarl.types import Rollout, UserError

STEPS = {
    1: {"reward/pass_rate": 0.25, "engines/preemptions": 3, "time/step": 1.5},
    2: {"reward/pass_rate": 0.75, "engines/preemptions": 0, "time/step": 2.0},
}
BLOCK, CHUNK = 32768, struct.Struct("<IHB")  # W&B's file is a LevelDB log; a chunk's checksum, length and kind


def config_of(folder, **run):
    return parse_config({"run": {"dir": str(folder), **run}, "model": {"path": "m"}, "data": {"train": "arithmetic"}})


def logged(config, error=None):
    with suppress(RuntimeError), RunLog(config, leads=True) as log:
        for step, metrics in STEPS.items():
            log.step(step, metrics)
        if error:
            raise error


def test_tensorboard_has_every_value_at_its_step(tmp_path):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    logged(config_of(tmp_path))
    events, found = EventAccumulator(str(tmp_path / "tensorboard")).Reload(), {}
    for name in events.Tags()["scalars"]:
        for event in events.Scalars(name):
            found.setdefault(event.step, {})[name] = event.value
    assert found == STEPS


def shown(config):
    """Two evaluations of ten problems, which the second has in another order."""
    rows = [
        stored(f"p{i}", f"private {i}", j, "wrong", response=f"<b>{j}</b>\n# so") for i in range(10) for j in (0, 1)
    ]
    with RunLog(config, leads=True) as log:
        log._trackers.show(0, rows)
        log._trackers.show(5, rows[::-1])


def test_tensorboard_shows_the_same_few_problems_as_text(tmp_path):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
    from tensorboard.plugin_util import markdown_to_safe_html

    shown(config_of(tmp_path, log_samples=2))
    events = EventAccumulator(str(tmp_path / "tensorboard")).Reload()
    assert len(tags := events.Tags()["tensors"]) == 2
    for first, second in map(events.Tensors, tags):
        assert (first.step, second.step) == (0, 5) and first.tensor_proto == second.tensor_proto
        assert "response: &lt;b&gt;0&lt;/b&gt;\n# so" in markdown_to_safe_html(first.tensor_proto.string_val[0])


def test_a_steps_samples_are_written_in_the_background_and_a_failure_is_not_lost(tmp_path, monkeypatch):
    release = threading.Event()

    def slowly_failing(*_):
        assert release.wait(60)
        raise OSError("No space left on device")

    monkeypatch.setattr(RunLog, "samples", slowly_failing)
    with pytest.raises(OSError, match="No space"), RunLog(config_of(tmp_path), leads=True) as log:
        log.step(1, STEPS[1], Rollout([]))
        release.set()


@pytest.fixture
def wandb(monkeypatch, tmp_path):
    variables = {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "WANDB_CONSOLE": "off"}
    variables |= {"WANDB_DISABLE_GIT": "true", "WANDB_X_DISABLE_STATS": "true", "WANDB_X_DISABLE_META": "true"}
    variables |= {f"WANDB_{name}_DIR": str(tmp_path / "home") for name in ("CACHE", "CONFIG", "DATA")}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("WANDB_BASE_URL", "http://127.0.0.1:9")
    monkeypatch.delenv("WANDB_API_KEY", raising=False)


@pytest.fixture
def online(wandb, monkeypatch):
    """W&B's server, as far as a run needs it: what it was sent, and whether it is down."""
    state = SimpleNamespace(is_down=False, sent=b"", bucket=None)

    def respond(request):
        if state.is_down:
            return 503, {}
        state.sent += gzip.decompress(request.body) if request.body[:2] == b"\x1f\x8b" else request.body
        project = {"id": "p", "name": "tests", "entity": {"id": "e", "name": "team"}}
        run = {
            "id": "b",
            "name": (request.json.get("variables") or {}).get("name"),
            "displayName": "run",
            "config": "{}",
            "project": project,
        }
        viewer = {"id": "u", "entity": "team", "username": "me", "flags": "{}", "teams": {"edges": []}}
        data = {"viewer": viewer, "model": project | {"bucket": state.bucket}, "serverInfo": {"features": []}}
        data |= {"upsertBucket": {"bucket": run, "inserted": True}, "createRunFiles": {"runID": "b", "files": []}}
        return 200, {"data": data}

    with serving(respond) as url:
        for name, value in {"MODE": "online", "BASE_URL": url, "API_KEY": "0" * 40}.items():
            monkeypatch.setenv(f"WANDB_{name}", value)
        yield state


def offline_records(folder):
    from wandb.proto.wandb_internal_pb2 import Record

    (file,) = folder.glob("wandb/offline-*/*.wandb")
    data, at, content, records = file.read_bytes(), CHUNK.size, b"", []  # the file's header is as long as a chunk's
    while at + CHUNK.size <= len(data):
        if (left := BLOCK - at % BLOCK) < CHUNK.size:
            at += left
            continue
        _, length, kind = CHUNK.unpack_from(data, at)
        content += data[at + CHUNK.size : (at := at + CHUNK.size + length)]
        if kind in (1, 4):  # a whole record, or the last part of one
            records.append(Record.FromString(content))
            content = b""
    return records


def offline_run(folder):
    """Return (step -> metrics, exit code) of the folder's offline run."""
    records = offline_records(folder)
    rows = [
        {item.key or ".".join(item.nested_key): json.loads(item.value_json) for item in record.history.item}
        for record in records
        if record.HasField("history")
    ]
    (code,) = [record.exit.exit_code for record in records if record.HasField("exit")]
    return {row["step"]: {name: value for name, value in row.items() if "/" in name} for row in rows}, code


@pytest.mark.processes
def test_wandb_has_every_value_and_shows_a_crashed_run_as_failed(wandb, tmp_path):
    for code, error in enumerate((None, RuntimeError("CUDA out of memory"))):
        logged(config_of(tmp_path / str(code), wandb_project="tests"), error)
        assert offline_run(tmp_path / str(code)) == (STEPS, code)


@pytest.mark.processes
def test_an_alarm_is_an_alert_of_wandb(wandb, tmp_path):
    with RunLog(config_of(tmp_path, wandb_project="tests"), leads=True) as log:
        log.step(1, {"response/truncated": 0.9, "samples/generated": 512})
    (alert,) = [record.alert for record in offline_records(tmp_path) if record.HasField("alert")]
    assert alert.text.startswith(f"step 1: {alert.title}; see logs/megarl.log") and "rollout.max_" not in alert.text


@pytest.mark.processes
def test_without_a_login_the_run_goes_on_and_logs_offline(wandb, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("WANDB_MODE", "online")
    logged(config_of(tmp_path, wandb_project="tests"))
    assert offline_run(tmp_path) == (STEPS, 0)
    assert "W&B is unavailable (No API key configured" in capsys.readouterr().out


@pytest.mark.processes
def test_a_teams_project_gets_the_steps_and_no_key(online, tmp_path, monkeypatch, capsys):
    url = "http://host/mcp?key=made-up-key"
    monkeypatch.setattr(sys, "argv", ["megarl", f"environment.mcp_servers.web.url={url}"])
    environment = EnvironmentConfig(mcp_servers={"web": {"url": url}})
    logged(config_of(tmp_path, wandb_project="ours/tests").model_copy(update={"environment": environment}))
    assert all(words in online.sent for words in (b'"ours"', b"http://host/mcp?key=***", b"0.75"))
    files = [file.read_bytes() for file in tmp_path.glob("wandb/**/*") if file.is_file()]
    assert b"made-up-key" not in b"".join([online.sent, *files]) and "alarm" not in capsys.readouterr().out


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize("fault", ["unreachable", "outage", "killed", "frozen"])
def test_a_run_outlasts_wandb_and_the_command_of_its_alarm_uploads_all_steps(online, tmp_path, capsys, fault):
    def cores():
        return [one for one in psutil.Process().children(recursive=True) if one.name() == "wandb-core"]

    online.is_down = fault == "unreachable"
    with RunLog(config_of(tmp_path, wandb_project="tests"), leads=True) as log:
        log.step(1, STEPS[1])
        wait_until(lambda: online.is_down or b"0.25" in online.sent)
        online.is_down = True
        if fault in ("killed", "frozen"):
            (core,) = cores()
            core.kill() if fault == "killed" else core.suspend()
        log.step(2, STEPS[2])
    assert log.recorded() == [{"step": step, **metrics} for step, metrics in STEPS.items()] and not cores()
    (command,) = re.findall(r"^alarm: W&B.*: (wandb sync .*)", capsys.readouterr().out, re.MULTILINE)
    online.is_down, online.sent = False, b""
    subprocess.run(f"{sys.executable} -m {command}", shell=True, check=True, timeout=120, stdin=subprocess.DEVNULL)
    assert b"0.25" in online.sent and b"0.75" in online.sent


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize("has_first_step", [False, True])
def test_a_resume_sends_the_steps_that_wandb_lacks(online, tmp_path, has_first_step):
    logged(config_of(tmp_path))
    row = json.dumps({"step": 1, "_step": 0})
    begun = {"id": "b", "name": "run", "config": "{}", "summaryMetrics": row, "historyTail": json.dumps([row])}
    begun |= {"eventsTail": "[]", "historyLineCount": 1, "eventsLineCount": 0, "logLineCount": 0}
    online.bucket = begun | {"wandbConfig": '{"t": 1}'} if has_first_step else None
    with RunLog(config_of(tmp_path, wandb_project="tests"), leads=True, start=2):
        pass
    assert b"0.75" in online.sent and (b"0.25" in online.sent) != has_first_step


@pytest.mark.processes
def test_a_wrong_setting_is_refused_before_the_start(wandb, tmp_path, monkeypatch):
    check_trackers(config_of(tmp_path, wandb_project="team/tests"))
    with pytest.raises(UserError, match="run.wandb_project=a:b: .*write PROJECT or TEAM/PROJECT"):
        check_trackers(config_of(tmp_path, wandb_project="a:b"))
    monkeypatch.setenv("WANDB_MODE", "of")
    with pytest.raises(UserError, match="wandb refuses WANDB_MODE"):
        check_trackers(config_of(tmp_path, wandb_project="tests"))


def test_a_taken_port_refuses_a_new_run_but_it_and_a_failing_tensorboard_stop_none(tmp_path, capsys):
    (tmp_path / "tensorboard").touch()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        config = config_of(tmp_path, prometheus_port=taken.getsockname()[1])
        with pytest.raises(UserError, match="can't be opened"):
            check_trackers(config)
        logged(config)
        check_trackers(config)
    assert {*re.findall(r"alarm: (\w+) has failed", capsys.readouterr().out)} == {"TensorBoard", "Prometheus"}
    assert (tmp_path / "metrics.jsonl").read_text().count("\n") == len(STEPS)


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize("on_request", [False, True])
def test_wandb_gets_problems_and_responses_only_on_request(wandb, tmp_path, on_request):
    shown(config_of(tmp_path / "run", wandb_project="tests", upload_samples=on_request))
    files = [file for file in (tmp_path / "run/wandb").rglob("*") if file.is_file()]
    assert any(b"private" in file.read_bytes() for file in files) == on_request
    tables = [json.loads(file.read_text()) for file in files if file.name.endswith(".table.json")]
    assert bool(tables) == on_request and all(len(table["data"]) == 4 for table in tables)
