"""A healthy run outlasts a log that can't be written, an I/O error under the Python API, and a lost old checkpoint."""

import json
import subprocess
import sys

import pytest
from whole_runs import train

pytestmark = pytest.mark.processes
PROGRAM = """
import builtins, errno, os, sys, time
from pathlib import Path
from megarl import sft
from megarl.config import parse_config
from megarl.runtime.storage import io_errors

io_errors.RETRY_SECONDS, failed = 2.0, []

def fail(event, arguments):
    path = str(arguments[0]) if event in ("open", "os.mkdir", "os.listdir", "os.scandir") else ""
    is_lost = any(lost in path for lost in ("step_000001", "step_000002/files.json"))
    is_lost = is_lost and Path("run/metrics.jsonl").read_text().count("\\n") > 3
    if is_lost or (path.endswith(".partial") and not failed):
        failed.append(path)
        raise OSError(errno.EIO, os.strerror(errno.EIO), path)

def state():
    return builtins.open, os.stat, Path.read_text, sys.stdout, sys.stderr, len(os.supports_dir_fd)

sys.addaudithook(fail)
before = state()
for steps in (5, 7):
    config = {
        "run": {"dir": "run", "steps": steps, "checkpoint_every": 1, "keep_checkpoints": 3},
        "model": {"path": "built-in"},
        "data": {"train": "rows.jsonl", "max_prompt_tokens": 12},
        "schedule": {"prompts_per_step": 4},
        "rollout": {"max_response_tokens": 8},
    }
    sft.sft(parse_config(config), resume=True)
    assert state() == before and failed[0].endswith(".partial")
assert "megarl-kernels" in os.environ["TRITON_CACHE_DIR"]
"""


@pytest.mark.parametrize("log", ["/dev/full", pytest.param("train.log", marks=pytest.mark.full)])
def test_a_run_of_the_python_api_and_its_resume_finish(log, tmp_path, monkeypatch):
    monkeypatch.delenv("TRITON_CACHE_DIR", raising=False)
    rows = [json.dumps({"question": f"{n}+1=", "answer": str(n + 1)}) for n in range(4)]
    (tmp_path / "rows.jsonl").write_text("\n".join(rows))
    with (tmp_path / log).open("w") as output:
        status = subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, stdout=output, stderr=output).returncode
    if log == "train.log":
        said = (tmp_path / log).read_text()
        assert said.count("is left alone") == 4, "once for each of two checkpoints in each run"
        assert "retrying" not in said and not status, said
    kept = sorted(int(file.parent.name[-1]) for file in tmp_path.glob("run/checkpoints/*/metadata.json"))
    assert (status, kept) == (0, [1, 2, 5, 6, 7])


SLOW = """
import os, sys, time
from pathlib import Path

def slow_disk(metrics):
    sys.addaudithook(lambda event, given: event == "open" and str(given[0]).endswith(".distcp") and time.sleep(0.2))

def awaits_the_checkpoint(step):
    deadline = time.monotonic() + 60
    while step == 2 and "RANK" in os.environ and not Path("run/checkpoints/LATEST").exists():
        assert time.monotonic() < deadline, "the rollout has ended without the checkpoint"
        time.sleep(0.1)
"""


@pytest.mark.full
def test_a_checkpoint_is_committed_during_the_next_rollout(tmp_path):
    (tmp_path / "slow.py").write_text(SLOW)
    functions = "run.callbacks=[slow:slow_disk]", "recipe.group_hook=slow:awaits_the_checkpoint"
    small = "run.steps=2", "run.checkpoint_every=1", "schedule.prompts_per_step=4", "data.eval=null"
    train("quickstart", "run", *functions, *small, folder=tmp_path)
    assert (tmp_path / "run/checkpoints/LATEST").read_text() == "step_000002\n"
