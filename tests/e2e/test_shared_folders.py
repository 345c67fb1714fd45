"""Whole runs in a folder that nodes share: with NFS's caches, node-local locks, and a job that has been superseded."""

import json
import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from small_runs import rows_of, write_config
from waiting import wait_until
from whole_runs import train

from megarl.runtime.storage.lease import LEASE

pytestmark = [pytest.mark.processes, pytest.mark.full]

ROOT = Path(__file__).parents[2]
MEGARL = [sys.executable, "-m", "megarl"]
SFT = """
run: {dir: shared/run, export: false, checkpoint_every: 1, keep_checkpoints: 1}
model: {path: built-in}
data: {train: rows.jsonl, max_prompt_tokens: 16}
schedule: {prompts_per_step: 4}
rollout: {max_response_tokens: 24}
"""
CACHE = """
import os, pathlib, cached_names
if os.environ.get("RANK") == "1":
    missing = cached_names.install("shared")
    missing |= {pathlib.Path(name).absolute() for name in os.environ["MISSING"].split()}
"""


@pytest.fixture
def project(tmp_path, monkeypatch):
    (tmp_path / "rows.jsonl").write_text("".join(f'{{"question": "{i}+1=", "answer": "{i + 1}"}}\n' for i in range(32)))
    (tmp_path / "sft.yaml").write_text(SFT)
    (tmp_path / "shared").mkdir()
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.fresh
def test_a_run_starts_and_resumes_despite_cached_missing_names(project):
    (project / "hook").mkdir()
    (project / "hook/sitecustomize.py").write_text(CACHE)
    path = os.pathsep.join([str(project / "hook"), str(ROOT / "tests/support")])
    for steps, missing in ((1, "shared/run shared/run/checkpoints"), (2, "shared/run/checkpoints/step_000001")):
        command = [ROOT / "launch/torchrun.sh", "sft", "sft.yaml", f"run.steps={steps}", "--resume"]
        variables = os.environ | {"PYTHONPATH": path, "NPROC_PER_NODE": "2", "MISSING": missing}
        done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=300)
        assert done.returncode == 0, done.stderr[-3000:]
    assert "resuming from shared/run/checkpoints/step_000001" in done.stdout


@pytest.mark.fresh
@pytest.mark.needs("unshare", "cc", root=True)
def test_node_local_locks_hide_no_run_and_admit_no_second_job(project):
    code = "int flock(int fd, int how) { return 0; }"
    subprocess.run(["cc", "-shared", "-fPIC", "-x", "c", "-", "-o", "local.so"], input=code, text=True, check=True)

    def elsewhere(*arguments):
        node = ["unshare", "--uts", "--pid", "--fork", "--mount-proc", "sh", "-c", 'hostname other && "$@"', "-"]
        variables = os.environ | {"LD_PRELOAD": str(project / "local.so")}
        return subprocess.run([*node, *MEGARL, *arguments], env=variables, capture_output=True, text=True, timeout=300)

    command = ["sft", "sft.yaml", "run.steps=100000", "run.checkpoint_every=50", "--resume"]
    with subprocess.Popen([*MEGARL, *command], stdout=subprocess.DEVNULL) as first:
        try:
            wait_until((project / "shared/run/checkpoints/LATEST").exists)
            assert "shared/run: running" in elsewhere("status", "shared/run").stdout
            second = elsewhere(*command)
            assert second.returncode == 2 and "megarl sft is running there (process " in second.stderr, second.stderr
        finally:
            (project / "shared/run/STOP").touch()
    assert first.returncode == 0 and not (project / "shared/run/history").exists()


def contents(run):
    files = (file for file in run.rglob("*") if file.is_file())
    return {file: file.read_bytes() for file in files if file.relative_to(run).parts[0] not in ("logs", "tensorboard")}


@pytest.mark.parametrize("phase", ["rollout 3", "update 3", "checkpoint 3", "saving 2"])
def test_a_superseded_job_that_wakes_up_changes_nothing(qwen2, tmp_path, phase):
    settings = {"steps": 5, "export": False, "checkpoint_every": 1, "keep_checkpoints": 1}
    rollout = {"engines": 1, "max_response_tokens": 8}
    config = write_config(tmp_path, qwen2, 5, run=settings, rollout=rollout, learner={"world_size": 1})
    run, job = tmp_path / "run", {"SLURM_JOB_ID": "7", "SLURM_JOB_END_TIME": str(2**32)}
    variables = os.environ | job | {"MEGARL_FAILPOINT": f"rank 0 {phase} stop"}
    command = [*MEGARL, "train", str(config), f"run.dir={run}"]
    first = subprocess.Popen(command, env=variables, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
    try:
        wait_until(lambda: (run / "metrics.jsonl").exists(), 120)
        frozen = psutil.Process(json.loads((run / LEASE).read_text().splitlines()[1])["pid"])
        wait_until(lambda: frozen.status() == psutil.STATUS_STOPPED, 60)
        train(config, run, "--resume", variables=job | {"SLURM_RESTART_COUNT": "1"})
        before = contents(run)
        frozen.resume()
        said = first.communicate(timeout=120)[1]
    finally:
        first.kill()
    assert first.returncode == 2 and "has taken it over; this job ends" in said, said
    assert contents(run) == before
    assert [row["step"] for row in rows_of(run / "metrics.jsonl")] == [0, 1, 2, 3, 4, 5]
