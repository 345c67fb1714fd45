"""What a RunLog has logged, read back from TensorBoard's event files and from W&B's offline run."""

import json
import struct
import threading
from contextlib import suppress

import pytest

from megarl.config import parse_config
from megarl.monitoring.logger import RunLog
from megarl.types import Rollout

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
    wandb = pytest.importorskip("wandb")
    yield wandb
    wandb.teardown()


def offline_run(folder):
    """Return (step -> metrics, exit code) of the folder's offline run."""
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
def test_without_a_login_the_run_goes_on_and_logs_offline(wandb, tmp_path, monkeypatch, capsys):
    def init(init=wandb.init, **arguments):
        if arguments.get("mode") != "offline":
            raise wandb.errors.UsageError("No API key configured")
        return init(**arguments)

    monkeypatch.setattr(wandb, "init", init)
    logged(config_of(tmp_path, wandb_project="tests"))
    assert offline_run(tmp_path) == (STEPS, 0)
    assert "W&B is unavailable (No API key configured)" in capsys.readouterr().out
