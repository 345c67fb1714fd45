"""What launch/slurm.sbatch does at its time limit, where srun and scontrol only write down how they were called.

Real Slurm runs it in test_slurm.py.
"""

import os
import shutil
import signal
import socket
import subprocess
import time
from pathlib import Path

import pytest
from ray_clusters import head_variables, requests_of_head
from waiting import wait_until

ROOT = Path(__file__).parents[2]
pytestmark = pytest.mark.processes
SRUN = """#!/usr/bin/env bash
printf '%s\\n' "$@" >"$CALLS/srun.$$"
env | grep -E '^(SLURM_|NNODES|MASTER_)' >"$CALLS/environment"
mv "$CALLS/srun.$$" "$CALLS/srun"
if [[ $* == *"ray start"* ]]; then # the ray on the PATH is a stub too
    while [[ $1 == --* ]]; do shift; done
    exec "$@"
fi
if [[ -n ${STATUS:-} ]]; then # run the task, with a command that exits with this status
    while [[ $1 != bash ]]; do shift; done
    exec "${@:1:6}" bash -c "exit $STATUS"
fi
until [[ -e $RUN/STOP || -e $CALLS/end ]]; do sleep 0.05; done
[[ -z ${TOUCH:-} ]] || touch "$RUN/STOP"
"""
SCONTROL = """#!/usr/bin/env bash
case "$1 $2" in
    "show hostnames") echo n1 ;;
    "show job") echo "   JobState=${STATE:-RUNNING} Reason=None"; echo "   SubmitTime=5000 EndTime=9000" ;;
    *) echo "$@" >>"$CALLS/scontrol"; (($(wc -l <"$CALLS/scontrol") > ${REFUSALS:-0})) ;;
esac
"""


@pytest.fixture
def job(tmp_path):
    stubs = tmp_path / "bin"
    stubs.mkdir()
    for name, script in (("srun", SRUN), ("scontrol", SCONTROL)):
        (stubs / name).write_text(script)
        (stubs / name).chmod(0o755)
    slurm = {"JOB_ID": "7", "JOB_NAME": "m", "SUBMIT_DIR": ROOT, "JOB_NUM_NODES": 2, "JOB_NODELIST": "n[1-2]"}
    slurm |= {"JOB_CPUS_PER_NODE": "128(x2),96"}
    variables = {f"SLURM_{name}": str(value) for name, value in slurm.items()}
    variables |= {"CALLS": str(tmp_path), "RUN": str(tmp_path / "run"), "PATH": f"{stubs}:{os.environ['PATH']}"}

    def start(*arguments, runs=True, script=ROOT / "launch/slurm.sbatch", key="run.dir", **more):
        command = ["bash", script, *arguments, f"{key}={tmp_path}/run"]
        environment = os.environ | variables | more
        process = subprocess.Popen(command, env=environment, cwd=tmp_path, stdout=subprocess.PIPE, text=True)
        if runs:
            wait_until((tmp_path / "srun").exists, seconds=60)
        return process

    return start


def test_a_run_is_asked_to_stop_and_requeued(job, tmp_path):
    process = job("train", "quickstart")
    asked = (tmp_path / "srun").read_text().splitlines()
    assert "--cpus-per-task=96" in asked and asked[-2:] == [f"run.dir={tmp_path}/run", "--resume"]
    process.send_signal(signal.SIGUSR1)
    said, _ = process.communicate(timeout=60)
    assert process.returncode == 0 and "saved; requeueing" in said
    assert (tmp_path / "scontrol").read_text() == "requeue 7\n" and not (tmp_path / "run/STOP").exists()


def test_a_run_that_somebody_has_stopped_stays_so(job, tmp_path):
    process = job("train", "quickstart")
    (tmp_path / "run/STOP").touch()
    process.communicate(timeout=60)
    assert process.returncode == 0 and (tmp_path / "run/STOP").exists() and not (tmp_path / "scontrol").exists()


def test_an_evaluation_is_requeued_as_it_is(job, tmp_path):
    process = job("eval", "quickstart")
    assert "--resume" not in (tmp_path / "srun").read_text()
    process.send_signal(signal.SIGUSR1)  # with nothing done it would only be done again
    time.sleep(0.5)
    assert not (tmp_path / "scontrol").exists()
    (tmp_path / "run/problems.jsonl").write_text("{}\n")
    process.send_signal(signal.SIGUSR1)
    wait_until((tmp_path / "scontrol").exists, seconds=60)
    (tmp_path / "end").touch()
    process.communicate(timeout=60)
    assert (tmp_path / "scontrol").read_text() == "requeue 7\n" and not (tmp_path / "run/STOP").exists()


def requeued(process, tmp_path):
    process.communicate(timeout=60)
    return (tmp_path / "scontrol").read_text() if (tmp_path / "scontrol").exists() else None


@pytest.mark.parametrize(
    ("given", "status", "expected"),
    [
        ({"STATUS": "75"}, 0, "requeue 7\n"),
        ({"STATUS": "130"}, 0, "requeue 7\n"),
        ({"STATUS": "75", "REFUSALS": "1"}, 0, "requeue 7\n" * 2),
        ({"STATUS": "75", "SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "2"}, 0, "requeue 7_2\n"),
        ({"STATUS": "130", "STATE": "COMPLETING"}, 0, None),  # scancel
        ({"STATUS": "0"}, 0, None),
        ({"STATUS": "1"}, 1, None),
        ({"STATUS": "2"}, 2, None),
    ],
)
def test_only_a_job_that_has_stopped_to_go_on_is_requeued(job, tmp_path, given, status, expected):
    process = job("train", "quickstart", **given)
    assert requeued(process, tmp_path) == expected and process.returncode == status
    assert not any((tmp_path / "run").iterdir())


@pytest.mark.parametrize("status", ["69", "137"])  # too few nodes; the first node's launcher is killed
def test_a_job_that_needs_other_nodes_is_requeued_a_limited_number_of_times_without_progress(job, tmp_path, status):
    def requeues():
        return requeued(job("train", "quickstart", STATUS=status), tmp_path).count("requeue")

    assert [requeues() for _ in range(4)] == [1, 2, 3, 3]
    (tmp_path / "run/checkpoints").mkdir()
    (tmp_path / "run/checkpoints/LATEST").write_text("step_000005\n")
    assert requeues() == 4


def test_a_task_that_cannot_see_the_run_folder_starts_nothing(job, tmp_path):
    process = job("train", "quickstart")
    task = (tmp_path / "srun").read_text().partition("\nbash\n-c\n")[2].rpartition("\nmegarl\n")[0]
    command = ["bash", "-c", task, "megarl", tmp_path, tmp_path / "unmounted/.status", "touch", tmp_path / "started"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 2 and "lacks the run folder" in done.stderr and not (tmp_path / "started").exists()
    (tmp_path / "end").touch()
    process.communicate(timeout=60)


def test_spares_get_a_task_but_no_ranks(job, tmp_path):
    job("train", "quickstart", STATUS="0", SPARE_NODES="1").communicate(timeout=60)
    assert {"--ntasks=2", "--no-kill"} <= set((tmp_path / "srun").read_text().splitlines())
    assert "NNODES=1" in (tmp_path / "environment").read_text().splitlines()


def test_tasks_get_the_scripts_variables_and_working_directory(job, tmp_path):
    copy = shutil.copy(ROOT / "launch/slurm.sbatch", tmp_path / "bin/slurm_script")  # as Slurm does
    job("train", "quickstart", script=copy, STATUS="0", SLURM_EXPORT_ENV="NONE").communicate(timeout=60)
    assert {str(tmp_path), f"{ROOT}/launch/torchrun.sh"} <= set((tmp_path / "srun").read_text().splitlines())
    expected = {"SLURM_EXPORT_ENV=ALL", "NNODES=2", "MASTER_ADDR=n1", "SLURM_JOB_END_TIME=9000"}
    assert expected <= set((tmp_path / "environment").read_text().splitlines())


@pytest.mark.parametrize(
    ("touched", "restarts", "stays"),
    [(6000, 1, True), (4000, 1, True), (6000, 0, True), (4000, 0, False), (1, 1, False)],
)
def test_a_stop_counts_if_the_user_has_made_it_since_the_job_was_submitted(job, tmp_path, touched, restarts, stays):
    (tmp_path / "run").mkdir()
    (tmp_path / "run/STOP").touch()
    os.utime(tmp_path / "run/STOP", (touched, touched))
    process = job("train", "quickstart", runs=False, STATUS="0", SLURM_RESTART_COUNT=str(restarts))
    assert requeued(process, tmp_path) is None and process.returncode == 0
    assert (tmp_path / "run/STOP").exists() is stays and (tmp_path / "srun").exists() is not stays


def test_a_stop_made_while_the_run_saves_for_its_time_limit_is_kept(job, tmp_path):
    process = job("train", "quickstart", TOUCH="1")
    process.send_signal(signal.SIGUSR1)
    assert requeued(process, tmp_path) is None and (tmp_path / "run/STOP").exists()


def test_a_study_is_asked_to_stop_and_requeued(job, tmp_path):
    process = job("study", "study_minimal", key="study.dir")
    assert (tmp_path / "srun").read_text().endswith(f"study\nstudy_minimal\nstudy.dir={tmp_path}/run\n")
    process.send_signal(signal.SIGUSR1)
    assert requeued(process, tmp_path) == "requeue 7\n" and not (tmp_path / "run/STOP").exists()


def test_the_time_limits_signal_may_come_while_ray_starts(job, tmp_path):
    for name, script in (("ray", "true"), ("python", "[[ $2 == *secrets* || -e $CALLS/up ]]")):
        (tmp_path / "bin" / name).write_text(f"#!/usr/bin/env bash\n{script}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    with socket.create_server(("127.0.0.1", 0)) as head:
        ray = {"MASTER_ADDR": "127.0.0.1", "RAY_PORT": str(head.getsockname()[1]), "VIRTUAL_ENV": str(tmp_path)}
        process = job("train", "quickstart", script=ROOT / "launch/slurm_ray.sbatch", **ray)
        process.send_signal(signal.SIGUSR1)
        wait_until((tmp_path / "run/STOP").exists, seconds=60)
        (tmp_path / "up").touch()
        assert requeued(process, tmp_path) == "requeue 7\n" and process.returncode == 0


def test_only_rays_head_gets_another_home_and_it_makes_no_request(job, tmp_path):
    ray = '[[ $* == *--head* ]] && role=head || role=node; env -0 >"$CALLS/new$$"; mv "$CALLS/new$$" "$CALLS/$role"'
    for name, script in (("ray", ray), ("python", "true")):
        (tmp_path / "bin" / name).write_text(f"#!/usr/bin/env bash\n{script}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    (home := tmp_path / "home").mkdir()
    given = {"HOME": str(home), "RAY_TMPDIR": str(tmp_path / "ray"), "RAY_USAGE_STATS_REPORT_URL": "http://localhost/"}
    with socket.create_server(("127.0.0.1", 0)) as head:
        given |= {"MASTER_ADDR": "127.0.0.1", "RAY_PORT": str(head.getsockname()[1]), "VIRTUAL_ENV": str(tmp_path)}
        job("train", "quickstart", script=ROOT / "launch/slurm_ray.sbatch", STATUS="0", **given).communicate(timeout=60)
    files = [tmp_path / "head", tmp_path / "node"]
    wait_until(lambda: all(map(Path.exists, files)), seconds=60)
    head, node = (dict(pair.split("=", 1) for pair in file.read_text().split("\0")[:-1]) for file in files)
    assert node["HOME"] == str(home) and not any(home.iterdir())
    assert head["PYTHONUSERBASE"] == os.environ.get("PYTHONUSERBASE", f"{home}/.local")
    assert requests_of_head(head) == [] and len(requests_of_head(node)) > 1
    assert requests_of_head(node | head_variables(home)) == []


@pytest.mark.parametrize("status", ["69", "75"])
def test_a_job_is_requeued_although_its_log_and_its_count_of_requeues_cannot_be_written(job, tmp_path, status):
    (tmp_path / "run/.requeues").mkdir(parents=True)
    (tmp_path / "full.sh").write_text(f'exec bash {ROOT / "launch/slurm.sbatch"} "$@" &>/dev/full')
    job("train", "quickstart", script=tmp_path / "full.sh", STATUS=status).communicate(timeout=60)
    assert (tmp_path / "scontrol").read_text() == "requeue 7\n"
