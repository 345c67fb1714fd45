"""Python processes of our own: what they import, and how their death is told."""

import os
import signal
import socket
import subprocess
import sys
import tempfile
import uuid
from pathlib import Path

import pytest

from megarl.runtime.cgroups import cores, memory_kills, memory_left, memory_limit
from megarl.runtime.processes import (
    ROOT,
    describe_exit,
    kill_tree,
    python_command,
    python_path,
    socket_folder,
    without_proxy,
)

SHADOWS = ("queue", "random", "types", "json", "select")


@pytest.mark.processes
def test_files_named_like_modules_in_the_working_folder_are_not_imported(tmp_path):
    for name in SHADOWS:
        (tmp_path / f"{name}.py").write_text("raise SystemExit('shadowed')")
    children = (
        "import subprocess, sys, queue, random, megarl; subprocess.run([sys.executable, '-m', 'queue'], check=True)"
    )
    (tmp_path / "outside").mkdir()
    (tmp_path / "outside/probe.py").write_text(children)
    environment = os.environ | python_path()
    environment["PYTHONPATH"] += f"{os.pathsep}{tmp_path / 'outside'}"
    done = subprocess.run(python_command("probe"), cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


@pytest.mark.processes
@pytest.mark.parametrize("prefix", [["-m"], ["-P", "-m"]])
def test_the_command_starts_beside_a_file_named_queue(tmp_path, prefix):
    (tmp_path / "queue.py").write_text("raise SystemExit('shadowed')")
    done = subprocess.run(
        [sys.executable, *prefix, "megarl.cli", "recipes", "diff", "grpo", "raft"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0 and "grpo" in done.stdout, done.stderr


@pytest.mark.fresh
@pytest.mark.processes
def test_files_are_utf8_in_any_locale_and_the_terminal_keeps_its_encoding(tmp_path):
    (tmp_path / "größe").mkdir()
    (tmp_path / "größe/config.yaml").write_text("run: {dir: größe, steps: 3}", encoding="utf-8")
    environment = os.environ | python_path() | {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONIOENCODING": ""}
    command = python_command("megarl", "status", "größe")
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True)
    assert done.returncode == 0 and rb"gr\xf6\xdfe: dead" in done.stdout, done.stderr


@pytest.mark.processes
def test_children_find_megarl_where_it_is_not_installed(tmp_path):
    program = "import sys, megarl; print(megarl.__file__)"
    done = subprocess.run(
        [sys.executable, "-P", "-S", "-c", program], cwd=tmp_path, env=python_path(), capture_output=True, text=True
    )
    assert done.stdout.strip() == str(ROOT / "megarl/__init__.py"), done.stderr


def test_the_path_that_the_user_gave_comes_after_megarl(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", "/theirs")
    assert python_path()["PYTHONPATH"] == f"{ROOT}{os.pathsep}/theirs"


def test_a_death_is_told_by_its_cause():
    assert describe_exit(3) == "exited with 3"
    assert describe_exit(-signal.SIGTERM) == "was killed by SIGTERM"
    assert memory_kills() >= 0 and 2**28 < memory_limit() < 2**50 and 2**20 < memory_left() < memory_limit()


@pytest.mark.processes
def test_a_process_that_the_kernel_ends_for_memory_is_said_to_have_run_out_of_it(tmp_path):
    """In a control group of its own, where this machine lets us make one."""
    program = (
        "import subprocess, sys\nfrom megarl.runtime.processes import describe_exit\n"
        "print(describe_exit(subprocess.run([sys.executable, '-c', 'b\"1\" * 10**9']).returncode))"
    )
    lines = Path("/proc/self/cgroup").read_text().splitlines()
    names = [line.split(":", 2)[2] for line in lines if line.split(":")[1] == "memory"]
    group = f"/sys/fs/cgroup/memory{names[0] if names else ''}/megarl-test-{os.getpid()}"
    try:
        os.mkdir(group)
        Path(group, "memory.limit_in_bytes").write_text(str(200 * 2**20))
    except OSError:
        pytest.skip("no control group can be made here")
    try:
        shell = ["sh", "-c", f'echo $$ > {group}/cgroup.procs && exec "$0" -P -c "$1"', sys.executable, program]
        done = subprocess.run(shell, env=os.environ | python_path(), capture_output=True, text=True)
    finally:
        os.rmdir(group)
    assert "was killed by SIGKILL, probably out of memory (of 0.2 GiB): lower" in done.stdout, done.stderr


def test_cores_are_those_that_the_process_may_run_on():
    allowed = os.sched_getaffinity(0)
    assert 1 <= cores() <= len(allowed)
    os.sched_setaffinity(0, list(allowed)[:1])
    try:
        assert cores() == 1
    finally:
        os.sched_setaffinity(0, allowed)


@pytest.mark.parametrize(
    ("groups", "files", "expected"),
    [
        ("0::/job", {"job/cpu.max": "300000 100000"}, 3),
        ("0::/job", {"job/cpu.max": "max 100000"}, 64),
        (
            "3:cpu,cpuacct:/a/b",
            {"cpu,cpuacct/a/cpu.cfs_quota_us": "250000", "cpu,cpuacct/a/b/cpu.cfs_quota_us": "-1"},
            2,
        ),
        ("3:cpuacct,cpu:/docker/1f\n0::/", {"cpu/cpu.cfs_quota_us": "400000"}, 4),  # a container sees its group as root
        ("3:cpu:/\n2:cpuset:/", {"cpu/cpu.cfs_quota_us": "50000"}, 1),
    ],
)
def test_cores_are_at_most_the_quota_of_a_cgroup_of_either_version(monkeypatch, tmp_path, groups, files, expected):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
        (tmp_path / name).with_name("cpu.cfs_period_us").write_text("100000\n")
    (tmp_path / "own").write_text(groups)
    monkeypatch.setattr("megarl.runtime.cgroups.GROUPS", tmp_path)
    monkeypatch.setattr("megarl.runtime.cgroups.OWN_GROUPS", tmp_path / "own")
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(64))
    assert cores() == expected


@pytest.mark.parametrize(
    ("given", "lower", "upper"),
    [
        ({}, "here", "here"),
        ({"NO_PROXY": "a,.b"}, "a,.b,here", "a,.b,here"),
        ({"no_proxy": "a"}, "a,here", "a,here"),
        ({"no_proxy": "a", "NO_PROXY": "b"}, "a,here", "b,here"),
        ({"NO_PROXY": "*"}, "*", "*"),
    ],
)
def test_the_users_hosts_stay_exempt_from_the_proxy(monkeypatch, given, lower, upper):
    monkeypatch.setattr(os, "environ", given)
    assert without_proxy("here") == {"no_proxy": lower, "NO_PROXY": upper}


def test_a_socket_can_be_made_however_long_tmpdir_is(monkeypatch, tmp_path):
    (long := tmp_path / ("x" * 100)).mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(long))
    path = Path(tempfile.mkdtemp(prefix="megarl-", dir=socket_folder()), str(uuid.uuid4()))
    with socket.socket(socket.AF_UNIX) as bound:
        bound.bind(str(path))
    assert path.is_socket()
    path.unlink()
    path.parent.rmdir()


SHARES_MEMORY = """
import time
from multiprocessing.shared_memory import SharedMemory
print(SharedMemory(create=True, size=8).name, flush=True)
time.sleep(60)
"""


@pytest.mark.processes
def test_a_killed_child_leaves_no_shared_memory():
    with subprocess.Popen([sys.executable, "-c", SHARES_MEMORY], stdout=subprocess.PIPE, text=True) as child:
        segment = Path("/dev/shm", child.stdout.readline().strip())
        assert segment.is_file()
        kill_tree(child, 10)
    assert not segment.exists()
