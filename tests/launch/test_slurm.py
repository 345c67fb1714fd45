"""launch/slurm.sbatch on a real Slurm: a controller and two nodes on this machine, from the system's packages."""

import json
import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import torch
from safetensors.torch import load_file
from small_runs import metrics_of

ROOT = Path(__file__).parents[2]
DAEMONS = ("munged", "slurmctld", "slurmd")
pytestmark = [
    pytest.mark.full,
    pytest.mark.processes,
    pytest.mark.needs(*DAEMONS, root=True),
]
CONF = """
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={ports[0]}
AuthType=auth/munge
AuthInfo=socket={folder}/munge.sock,cred_expire=40
CredType=cred/munge
SlurmUser=root
SlurmdUser=root
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool_%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd_%n.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SchedulerParameters=batch_sched_delay=0,sched_interval=1
SlurmdParameters=config_overrides
SlurmdTimeout=20
ReturnToService=2
KillWait=120
CommunicationParameters=NoInAddrAny,NoCtldInAddrAny
MailProg=/bin/true
NodeName=127.0.0.1 NodeHostname={host} NodeAddr=127.0.0.1 Port={ports[1]} CPUs=2 RealMemory=2000
NodeName=n2 NodeHostname={host} NodeAddr=127.0.0.1 Port={ports[2]} CPUs=2 RealMemory=2000
PartitionName=all Nodes=ALL Default=YES MaxTime=INFINITE State=UP
"""
STEPS = 20
SMALL = ["schedule.prompts_per_step=16", "data.eval_limit=16"]
QUICKSTART = ["configs/quickstart.yaml", f"run.steps={STEPS}", "run.checkpoint_every=5", *SMALL]
CRASH = f"rank 1 update {STEPS - 2}"  # which a resumed attempt doesn't reach
LIMITS = ["--time=60", "--signal=B:USR1@3000"]
SLOW_UNTIL_REQUEUED = """
import os, time

def wait(metrics):  # Slurm's signal takes up to half a minute
    time.sleep(0 if int(os.environ.get("SLURM_RESTART_COUNT", 0)) else 4)
"""


class Cluster:
    def __init__(self, folder: Path, with_gpus: bool = False) -> None:
        """`with_gpus`: each node declares four, and the partition limits memory."""
        self.folder, self.daemons = folder, {}
        folder.chmod(0o755)
        (folder / "state").mkdir()
        (folder / "munge.key").write_bytes(os.urandom(1024))
        (folder / "munge.key").chmod(0o400)
        conf = CONF.format(host=socket.gethostname(), folder=folder, ports=free_ports(3))
        if with_gpus:
            conf = conf.replace("RealMemory=2000", "RealMemory=2000 Gres=gpu:4").replace("State=UP", "MaxMemPerCPU=500")
            conf = "GresTypes=gpu\n" + conf.replace("CR_Core", "CR_Core_Memory")
            (folder / "gres.conf").write_text("Name=gpu File=/dev/null,/dev/zero,/dev/full,/dev/random\n")
        (folder / "slurm.conf").write_text(conf)
        self.environment = os.environ | {"SLURM_CONF": str(folder / "slurm.conf")}
        files = {"key-file": "munge.key", "socket": "munge.sock", "seed-file": "seed", "log-file": "munged.log"}
        options = [f"--{name}={folder / file}" for name, file in files.items()]
        self.start("munged", "--foreground", "--force", f"--pid-file={folder / 'munged.pid'}", *options)
        self.start("slurmctld", "-D")
        for node in ("127.0.0.1", "n2"):  # the name of the first is its MASTER_ADDR
            self.start("slurmd", "-D", "-N", node, name=node)

    def start(self, program: str, *arguments: str, name: str = "") -> None:
        log = (self.folder / f"{name or program}.out").open("ab")
        self.daemons[name or program] = subprocess.Popen(
            [program, *arguments], env=self.environment, stdout=log, stderr=log, start_new_session=True
        )

    def ask(self, *command: str) -> str:
        return subprocess.run(command, env=self.environment, capture_output=True, text=True, cwd=ROOT).stdout.strip()

    def submit(self, *arguments: str, ranks: int = 1, nodes: int = 2, **more: str) -> str:
        """The number of the job. Its `ranks` are those of each node."""
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        variables = {"NPROC_PER_NODE": str(ranks or ""), "PATH": path, "SLURM_CONF": self.environment["SLURM_CONF"]}
        ours = re.compile("RANK|WORLD_SIZE|MASTER_.*|NNODES|RAY_.*")
        inherited = {name: value for name, value in os.environ.items() if not ours.fullmatch(name)}
        output = self.folder / ("%A_%a.log" if any(word.startswith("--array") for word in arguments) else "%j.log")
        command = ["sbatch", "--parsable", f"--nodes={nodes}", f"--output={output}", *arguments]
        done = subprocess.run(command, env=inherited | variables | more, capture_output=True, text=True, cwd=ROOT)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def state(self, job: str) -> str:
        return self.ask("squeue", "-h", "-j", job, "-t", "all", "-o", "%T")

    def log(self, job: str) -> str:
        file = self.folder / f"{job}.log"
        return file.read_text() if file.exists() else ""

    def reach_limit(self, job: str) -> None:
        """Within half a minute Slurm sees that its signal is due; the time left behind that is for saving."""
        self.wait_for(lambda: "start 1," in self.log(job), 400)
        self.ask("scontrol", "update", f"JobId={job}", "TimeLimit=50")
        self.wait_for(lambda: "requeueing" in self.log(job), 600)
        self.ask("scontrol", "update", f"JobId={job}", "TimeLimit=600")

    def signal_limit(self, job: str) -> None:
        """Send the signal now that Slurm sends near the limit."""
        self.wait_for(lambda: "start 1," in self.log(job), 400)
        self.ask("scancel", "--batch", "--signal=USR1", job)
        self.wait_for(lambda: "requeueing" in self.log(job), 600)

    def hurry(self, job: str) -> None:
        """Start a requeued job soon; Slurm would hold it until its old credentials have expired."""
        if self.ask("squeue", "-h", "-j", job, "-o", "%T %r") == "PENDING BeginTime":
            time.sleep(2)  # a node refuses credentials of the second in which it revoked the job's
            self.ask("scontrol", "update", f"JobId={job}", "StartTime=now")

    def reach_step(self, job: str, start: int = 1) -> None:
        """Wait until the job's `start`th start has finished a step."""
        step = re.compile(rf"start {start},.*\nstep \d+/", re.DOTALL)
        self.wait_for(lambda: self.hurry(job) or step.search(self.log(job)), 900)

    def finish(self, job: str, state: str = "COMPLETED") -> None:
        ends = ("COMPLETED", "FAILED", "TIMEOUT", "CANCELLED", "NODE_FAIL")
        self.wait_for(lambda: self.hurry(job) or self.state(job) in ends, 900)
        assert self.state(job) == state, self.log(job)[-3000:]

    def lose_node(self, name: str) -> None:
        """At once, with all that runs there."""
        tasks = [process for process in psutil.process_iter() if self.is_on_node(process, name)]
        managers = {manager for task in tasks for manager in task.parents() if manager.name() == "slurmstepd"}
        for process in [psutil.Process(self.daemons[name].pid), *managers, *tasks]:
            with suppress(psutil.NoSuchProcess):
                process.kill()

    def is_on_node(self, process: psutil.Process, name: str) -> bool:
        with suppress(psutil.Error):
            ours = {"SLURM_CONF": self.environment["SLURM_CONF"], "SLURMD_NODENAME": name}
            is_task = any(parent.name() == "slurmstepd" for parent in process.parents())  # a fork server is none
            return is_task and ours.items() <= process.environ().items()
        return False

    @staticmethod
    def wait_for(condition, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while not condition():
            assert time.monotonic() < deadline, "it didn't happen in time"
            time.sleep(0.5)

    def close(self) -> None:
        self.ask("scancel", "--partition=all")
        with suppress(AssertionError):
            self.wait_for(lambda: not self.ask("squeue", "-h"), 150)
        for daemon in reversed(self.daemons.values()):
            daemon.kill()
            daemon.wait()


def free_ports(count: int) -> list[int]:
    held = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [each.getsockname()[1] for each in held]
    for each in held:
        each.close()
    return ports


@pytest.fixture(scope="module")
def cluster(tmp_path_factory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("slurm"))
    try:
        cluster.wait_for(lambda: cluster.ask("sinfo", "-h", "-o", "%T %D") == "idle 2", 60)
        yield cluster
    finally:
        cluster.close()


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("runs") / "undisturbed"
    command = [sys.executable, "-m", "megarl.cli", "train", *QUICKSTART, f"run.dir={folder}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900, cwd=ROOT)
    assert done.returncode == 0, done.stdout + done.stderr
    assert sum(row.get("updates/count", 0) for row in metrics_of(folder)) > STEPS / 2
    return folder


def same(run: Path, expected: Path) -> None:
    assert metrics_of(run) == metrics_of(expected)
    found, weights = (load_file(folder / "hf/model.safetensors") for folder in (run, expected))
    assert all(torch.equal(found[name], tensor) for name, tensor in weights.items())


@pytest.mark.usefixtures("forked_ranks")
def test_a_job_goes_on_across_its_time_limits_to_what_an_undisturbed_run_ends_with(cluster, undisturbed, tmp_path):
    run = tmp_path / "run"
    (tmp_path / "slow.py").write_text(SLOW_UNTIL_REQUEUED)
    settings = [*QUICKSTART, "run.callbacks=[slow:wait]", f"run.dir={run}"]
    path = os.pathsep.join([str(tmp_path), *filter(None, [os.environ.get("PYTHONPATH")])])
    job = cluster.submit(*LIMITS, "launch/slurm.sbatch", "train", *settings, PYTHONPATH=path)
    cluster.reach_limit(job)
    cluster.finish(job)
    assert "start 2, 2 nodes x 1 ranks" in cluster.log(job)
    same(run, undisturbed)


def test_an_array_task_at_its_time_limit_is_requeued_without_its_sibling(cluster, undisturbed, forked_ranks, tmp_path):
    options = ["--array=1-2", f"--chdir={tmp_path}"]
    array = cluster.submit(*options, "launch/slurm.sbatch", "train", "quickstart", *QUICKSTART[1:], ranks=2, nodes=1)
    sibling, last = f"{array}_1", f"{array}_2"  # the last has the array's own job id
    cluster.wait_for(lambda: "start 1," in cluster.log(sibling), 400)
    cluster.signal_limit(last)
    for task in (sibling, last):
        cluster.finish(task)
    assert "start 2," in cluster.log(last) and "start 2," not in cluster.log(sibling)
    first, second = (tmp_path / "runs").iterdir()
    same(first, undisturbed)
    same(second, undisturbed)


def test_two_nodes_without_the_submitters_environment_save_on_sigterm_and_go_on(cluster, undisturbed, tmp_path):
    """First a preemption's grace time, which signals the tasks alone; then its requeue, which signals everything."""
    run = tmp_path / "run"
    settings = [*QUICKSTART, "run.checkpoint_every=1000", f"run.dir={run}"]
    job = cluster.submit("--export=NONE", "launch/slurm.sbatch", "train", *settings)
    for start, command in enumerate((["scancel", "--signal=TERM"], ["scontrol", "requeue"]), 1):
        cluster.reach_step(job, start)
        cluster.ask(*command, job)
    cluster.finish(job)
    log = cluster.log(job)
    saved = [int(step) for step in re.findall(r"stopped by SIGTERM after step (\d+), which is saved", log)]
    assert len(saved) == 2 and saved == [int(step) for step in re.findall(r"resuming from .*step_(\d+)", log)], log
    assert "start 3, 2 nodes" in log and "Traceback" not in log
    same(run, undisturbed)


def test_a_job_on_part_of_a_node_stops_by_its_end_time_without_a_signal(cluster, forked_ranks, tmp_path):
    part = ["--oversubscribe", "--cpus-per-task=1", "--mem=500M", "--time=2", "--signal=B:USR2@0"]
    one_rank = ["learner.world_size=1", "learner.tensor_model_parallel_size=1"]
    arguments = [*QUICKSTART[:1], *one_rank, "run.steps=100000", "data.eval=null", f"run.dir={tmp_path}"]
    job = cluster.submit(*part, "launch/slurm.sbatch", "train", *arguments, nodes=1)
    cluster.reach_step(job)
    assert cluster.ask("squeue", "-h", "-j", job, "-o", "%C %m") == "1 500M"
    cluster.wait_for(lambda: cluster.state(job) not in ("RUNNING", "COMPLETING"), 400)
    assert "stopped before the job's time limit" in cluster.log(job) and cluster.state(job) == "PENDING"
    assert (tmp_path / "checkpoints/LATEST").read_text() == f"step_{len(metrics_of(tmp_path)):06d}\n"
    (tmp_path / "STOP").touch()  # while it waits
    cluster.finish(job)
    assert "start 2," not in cluster.log(job) and (tmp_path / "STOP").exists()


def test_a_study_goes_on_across_its_time_limit(cluster, tmp_path):
    settings = ["study.seeds=[0]", "study.recipes=[grpo, raft_pp]", "run.steps=6", f"study.dir={tmp_path}"]
    job = cluster.submit("launch/slurm.sbatch", "study", "study_minimal", "--scale=smoke", *settings, nodes=1)
    cluster.signal_limit(job)
    cluster.finish(job)
    assert "the study is stopped" in cluster.log(job) and "start 2," in cluster.log(job)
    assert json.loads((tmp_path / "results.json").read_text())["unfinished"] == []


def test_a_job_with_engines_in_a_ray_cluster_goes_on_to_the_same_end(cluster, undisturbed, forked_ranks, tmp_path):
    pytest.importorskip("ray", reason="ray is not installed: pip install ray")
    run = tmp_path / "run"
    job = cluster.submit("launch/slurm_ray.sbatch", "train", *QUICKSTART, f"run.dir={run}", ranks=2)
    cluster.signal_limit(job)
    cluster.finish(job)
    assert "start 2, 1 nodes x 2 ranks" in cluster.log(job)
    same(run, undisturbed)


def test_a_rehearsal_with_engines_in_a_ray_cluster_leaves_no_run_folder(cluster, forked_ranks, tmp_path):
    pytest.importorskip("ray", reason="ray is not installed: pip install ray")
    job = cluster.submit("launch/slurm_ray.sbatch", "rehearse", *QUICKSTART, f"run.dir={tmp_path / 'run'}", ranks=2)
    cluster.finish(job)
    assert "The rehearsal passed" in cluster.log(job) and not any(tmp_path.iterdir())


def test_an_evaluation_goes_on_across_its_time_limit(cluster, tmp_path):
    run = tmp_path / "run"
    many = ["eval.samples_per_prompt=200", "eval.problems_per_batch=8"]
    job = cluster.submit("launch/slurm.sbatch", "eval", QUICKSTART[0], *many, f"run.dir={run}")
    cluster.wait_for(lambda: (run / "problems.jsonl").exists(), 300)
    cluster.signal_limit(job)
    done = len((run / "problems.jsonl").read_text().splitlines())
    cluster.finish(job)
    assert "start 2," in cluster.log(job) and 0 < done < 128 * 200
    assert json.loads((run / "eval.json").read_text())["sets"]["arithmetic"]["problems"] == 128


@pytest.mark.parametrize("node", ["n2", "127.0.0.1"])
def test_a_job_goes_on_when_a_node_that_it_lost_is_back(cluster, undisturbed, forked_ranks, tmp_path, node):
    """Without a spare, either loss needs a requeue."""
    run = tmp_path / "run"
    job = cluster.submit("--time=20", "launch/slurm.sbatch", "train", *QUICKSTART, f"run.dir={run}", JOIN_SECONDS="5")
    cluster.wait_for(lambda: (run / "checkpoints/LATEST").exists(), 300)
    cluster.lose_node(node)
    cluster.wait_for(lambda: "down" in cluster.ask("sinfo", "-h", "-o", "%T"), 200)
    cluster.start("slurmd", "-D", "-N", node, name=node)
    cluster.finish(job)
    assert "start 2, 2 nodes x 1 ranks" in cluster.log(job)
    same(run, undisturbed)


def test_a_crash_restarts_within_the_job(cluster, undisturbed, forked_ranks, tmp_path):
    run = tmp_path / "run"
    job = cluster.submit("launch/slurm.sbatch", "train", *QUICKSTART, f"run.dir={run}", MEGARL_FAILPOINT=CRASH)
    cluster.finish(job)
    assert "megarl: restart 1, after" in cluster.log(job) and "start 2," not in cluster.log(job)
    same(run, undisturbed)


def test_an_error_in_the_config_is_neither_restarted_nor_requeued(cluster, forked_ranks, tmp_path):
    job = cluster.submit("launch/slurm.sbatch", "train", *QUICKSTART, "optim.learning=1", f"run.dir={tmp_path}")
    cluster.finish(job, "FAILED")
    assert "optim.learning" in cluster.log(job) and not re.search("megarl: restart|requeu", cluster.log(job))


# Stands in for the Python of launch/torchrun.sh. It counts GPUs as torch would, and its first launch ends as told.
PYTHON = """#!/bin/bash
[[ $1 == -m ]] || { echo "$(tr , '\\n' <<<"$CUDA_VISIBLE_DEVICES" | grep -c .) 1"; exit; }
echo "on $SLURMD_NODENAME: $*"
((${SLURM_RESTART_COUNT:-0} == 0)) || exit 0
while [[ -e $VIRTUAL_ENV/wait ]]; do sleep 0.2; done
[[ $STATUS != 69 ]] || touch "$MEGARL_FAULTY_NODES$SLURMD_NODENAME"
exit "$STATUS"
"""


@pytest.fixture(scope="module")
def gpu_cluster(tmp_path_factory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("slurm"), with_gpus=True)
    try:
        cluster.wait_for(lambda: cluster.ask("sinfo", "-h", "-o", "%T %D") == "idle 2", 60)
        yield cluster
    finally:
        cluster.close()


def submit_stand_in(cluster: Cluster, folder: Path, status: int, *options: str) -> str:
    (folder / "bin").mkdir()
    (folder / "bin/python").write_text(PYTHON)
    (folder / "bin/python").chmod(0o755)
    arguments = "--mem=1000M", *options, "launch/slurm.sbatch", "train", "x.yaml", f"run.dir={folder / 'run'}"
    return cluster.submit(*arguments, ranks=0, nodes=1, VIRTUAL_ENV=str(folder), STATUS=str(status))


def test_a_job_with_some_of_a_nodes_gpus_and_a_memory_limit_starts_a_rank_for_each(gpu_cluster, tmp_path):
    gpu_cluster.finish(job := submit_stand_in(gpu_cluster, tmp_path, 0, "--gpus-per-node=2"))
    assert "--nproc-per-node=2 --gpus=2 --allocated-gpus=2" in gpu_cluster.log(job)


def test_a_requeue_waits_for_a_controller_that_is_away(gpu_cluster, tmp_path):
    (tmp_path / "wait").touch()
    job = submit_stand_in(gpu_cluster, tmp_path, 75)
    gpu_cluster.wait_for(lambda: "on " in gpu_cluster.log(job), 60)
    gpu_cluster.daemons["slurmctld"].terminate()
    gpu_cluster.daemons["slurmctld"].wait()
    (tmp_path / "wait").unlink()
    gpu_cluster.wait_for(lambda: re.search(r"requeueing\n.+\n", gpu_cluster.log(job)), 200)  # scontrol's error
    gpu_cluster.start("slurmctld", "-D")
    gpu_cluster.finish(job)
    assert "start 2," in gpu_cluster.log(job)


@pytest.mark.parametrize("trial", range(10))
def test_a_job_is_requeued_without_its_faulty_node(gpu_cluster, tmp_path, trial):
    """The exclusion races with the SIGTERM of the requeue."""
    gpu_cluster.finish(job := submit_stand_in(gpu_cluster, tmp_path, 69))
    first, second = re.findall(r"^on (\S+):", gpu_cluster.log(job), re.MULTILINE)
    assert first != second and f"the job now excludes {first}" in gpu_cluster.log(job)
