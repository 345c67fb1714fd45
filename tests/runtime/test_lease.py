"""A folder's lease between nodes whose flock is their own and whose clocks differ. A holder is a real process."""

import errno
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
from waiting import wait_until

from megarl.runtime.files import holder, locked, write_whole
from megarl.runtime.storage import holders, lease
from megarl.runtime.storage.lease import LEASE, Superseded, fence
from megarl.runtime.storage.outputs import check_file_system, move_into, remove_own, scratch
from megarl.types import UserError

pytestmark = pytest.mark.processes

HOLDER = """
import fcntl, os, socket, sys
from pathlib import Path
from megarl.runtime.storage import holders, lease
from megarl.runtime.files import locked
from megarl.runtime.storage.outputs import scratch

folder, host, boot, flock = sys.argv[1:]
lease.BEAT_SECONDS = 0.02
if host:
    socket.gethostname = lambda: host
if boot:
    holders._boot = lambda: boot
if flock == "local":
    fcntl.flock = lambda *_: None
with locked(Path(folder), "run.dir", "megarl train"), scratch(Path(folder).parent, "out") as files:
    print(files, flush=True)
    sys.stdin.readline()
    try:
        lease.fence()
    except lease.Superseded as error:
        print(error)
"""
ELSEWHERE = {"host": "far", "boot": "another", "flock": "local"}
JOB = ("SLURM_JOB_ID", "SLURM_RESTART_COUNT", "MEGARL_LAUNCH", "MEGARL_ATTEMPT", "TORCHELASTIC_RUN_ID")


@pytest.fixture
def run(tmp_path):
    return tmp_path / "run"


@pytest.fixture
def start(run, monkeypatch):
    """Starts a holder of `run`."""
    for name in JOB:
        monkeypatch.delenv(name, raising=False)
    started = []

    def start(host="", boot="", flock="", variables=None):
        command = [sys.executable, "-c", HOLDER, str(run), host, boot, flock]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        started.append(process := subprocess.Popen(command, env=os.environ | (variables or {}), text=True, **pipes))
        process.scratch = Path(process.stdout.readline().strip())
        assert (run / LEASE).exists()
        return process

    yield start
    for process in started:
        process.kill()
        process.communicate()


@pytest.fixture
def watched(monkeypatch):
    """Returns for how long this process has watched a lease. Its pauses are skipped, as no heartbeat is to come."""
    pauses = []
    monkeypatch.setattr(lease, "time", type("Clock", (), {**vars(time), "sleep": staticmethod(pauses.append)})())
    return lambda: pytest.approx(sum(pauses), abs=3 * lease.LOOK_SECONDS) if pauses else 0


def kill(process):
    process.kill()
    process.wait()


def take(folder):
    with locked(folder, "run.dir", "megarl sft"):
        fence()
    assert not (folder / LEASE).exists()


@pytest.mark.parametrize("skew", [-1e5, 1e5])
@pytest.mark.parametrize("host", ["far", socket.gethostname()], ids=["another name", "the same name"])
def test_a_live_holder_on_another_node_is_seen_and_keeps_others_out(start, run, monkeypatch, host, skew):
    first, now = start(**ELSEWHERE | {"host": host}), time.time
    monkeypatch.setattr(time, "time", lambda: now() + skew)
    assert holder(run) == "megarl train"
    with pytest.raises(UserError, match=rf"run.dir=.*: megarl train is running there \(process \d+ on {host}\); wait"):
        take(run)
    assert first.communicate("\n")[0] == "" and holder(run) is None


@pytest.mark.parametrize("flock", ["", "local"])
def test_a_holder_that_was_killed_on_this_machine_is_succeeded_at_once(start, run, watched, flock):
    kill(start(flock=flock))
    assert holder(run) is None
    take(run)
    assert watched() == 0


def test_the_kernels_flock_proves_the_end_of_another_container(start, run, watched, monkeypatch):
    kill(start(host="container"))
    monkeypatch.setattr(os, "readlink", lambda path: "of another pid namespace")
    take(run)
    assert watched() == 0


def test_a_stopped_holder_on_this_machine_is_alive_without_flock(start, run, watched):
    start(flock="local").send_signal(signal.SIGSTOP)
    assert holder(run) == "megarl train"
    with pytest.raises(UserError, match="is running there"):
        take(run)


def test_a_silent_holder_elsewhere_is_waited_for_whatever_the_files_time_says(start, run, watched, capsys):
    kill(start(**ELSEWHERE))
    os.utime(run / LEASE, (0, 0))
    take(run)
    assert watched() == lease.EXPIRY_SECONDS
    assert "megarl train on far sends no heartbeat; taking over if that lasts for 75 s" in capsys.readouterr().err


def test_status_calls_a_silent_holder_dead_only_after_the_expiry(start, run, watched):
    kill(start(**ELSEWHERE))
    with pytest.raises(TimeoutError):
        holder(run)
    os.utime(run / LEASE, (0, time.time() - lease.EXPIRY_SECONDS))
    assert holder(run) is None and watched() == 2 * lease.BRIEF_SECONDS and (run / LEASE).exists()


def variables(text):
    return dict(zip(JOB, text.split(","), strict=True))


@pytest.mark.parametrize(
    ("host", "before", "after", "seconds"),
    [
        ("far", ",,a,0,", ",,a,1,", 0),
        ("far", "7,,a,3,", "7,1,b,0,", 0),
        ("far", "7,,a,3,", "7,1,a,0,", 0),
        ("far", "7,1,a,0,", "7,,a,3,", lease.BRIEF_SECONDS),  # an earlier attempt, which is late
        ("far", ",,a,1,", ",,a,1,", lease.BRIEF_SECONDS),
        ("far", ",,,,mine", ",,,,mine", lease.BRIEF_SECONDS),
        (socket.gethostname(), ",,a,0,", ",,b,0,", lease.BRIEF_SECONDS),  # a pod
        ("far", ",,,,none", ",,,,none", lease.EXPIRY_SECONDS),
        ("far", "7,,a,0,", "7,,b,0,", lease.EXPIRY_SECONDS),  # another launch in the same allocation
        ("far", "7,,a,0,", "8,1,b,1,", lease.EXPIRY_SECONDS),
    ],
)
def test_only_the_same_jobs_restart_need_not_wait(start, run, watched, monkeypatch, host, before, after, seconds):
    kill(start(**ELSEWHERE | {"host": host}, variables=variables(before)))
    for name, value in variables(after).items():
        monkeypatch.setenv(name, value)
    take(run)
    assert watched() == seconds


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_restart_supersedes_an_attempt_that_still_has_the_flock(start, run, monkeypatch, has_ended):
    first = start(variables={"MEGARL_LAUNCH": "a", "MEGARL_ATTEMPT": "0"})
    monkeypatch.setenv("MEGARL_LAUNCH", "a")
    monkeypatch.setenv("MEGARL_ATTEMPT", "1")
    monkeypatch.setattr(lease, "BEAT_SECONDS", 0.02)
    if has_ended:
        for attempt in ("1", "2"):  # the flock is still held, so each leaves its lease for the next
            monkeypatch.setenv("MEGARL_ATTEMPT", attempt)
            with locked(run, "run.dir", "megarl sft"):
                fence()
        assert "has taken it over; this job ends" in first.communicate("\n")[0]
        return
    with locked(run, "run.dir", "megarl sft") as lock:
        assert f"megarl sft on {socket.gethostname()} has taken it over" in first.communicate("\n")[0]
        wait_until(lambda: holders.kernel_lock(lock), 20)
        fence()


def test_a_child_that_outlives_the_holder_keeps_others_out(run):
    with locked(run, "run.dir", "a study") as lock:
        child = subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[lock])
    with child:
        assert holder(run) == "megarl"
        with pytest.raises(UserError, match="is running there"):
            take(run)
    take(run)


def test_a_dead_nodes_flock_keeps_nobody_out_once_its_lease_has_expired(start, run, watched):
    start(host="far", boot="another").send_signal(signal.SIGSTOP)
    for _ in range(2):  # the second job finds the flock too, and the lease of the first
        with locked(run, "run.dir", "megarl sft"):
            fence()
        assert watched() == lease.EXPIRY_SECONDS
        (run / LEASE).write_text((run / LEASE).read_text().replace(f'"pid": {os.getpid()}', '"pid": 4194305'))


def test_a_copy_of_a_live_folder_is_free_and_a_moved_one_is_not(start, run, tmp_path, watched):
    start(flock="local")
    shutil.copytree(run, tmp_path / "copy")
    assert holder(tmp_path / "copy") is None
    take(tmp_path / "copy")
    assert watched() == 0
    with pytest.raises(UserError, match="is running there"):
        take(run.rename(tmp_path / "moved"))


def test_a_copy_from_another_machine_is_watched_only_briefly(start, run, tmp_path, watched):
    start(**ELSEWHERE)
    take(shutil.copytree(run, tmp_path / "copy"))
    assert watched() == lease.BRIEF_SECONDS


@pytest.mark.parametrize("text", ["", "1\n[]", '1\n{"pid": "1", "later": 1', '1\n{"pid": "1", "later": 1}'])
def test_a_damaged_lease_expires(run, watched, text):
    run.mkdir()
    (run / LEASE).write_text(text)
    take(run)
    assert watched() == lease.EXPIRY_SECONDS


def test_a_superseded_holder_publishes_and_deletes_nothing(run, tmp_path):
    with locked(run, "run.dir", "a study"), scratch(run, "new") as new:
        write_whole(run / "record", "old")
        (run / LEASE).write_text(theirs := '0\n{"what": "a study", "host": "far", "token": "theirs"}')
        for change in (
            lambda: write_whole(run / "record", "new"),
            lambda: remove_own(run, "record"),
            lambda: move_into(new, run / "new"),
        ):
            with pytest.raises(Superseded, match="a study on far has taken it over"):
                change()
    assert {file.name: file.read_text() for file in run.iterdir()} == {
        "record": "old",
        "lock": "",
        LEASE: theirs,
    }
    fence()


def test_neither_an_outage_nor_late_heartbeats_stop_the_holder(run, tmp_path, watched, monkeypatch):
    monkeypatch.setattr(lease, "BEAT_SECONDS", 1000)
    monkeypatch.setattr("megarl.runtime.storage.io_errors.FIRST_PAUSE_SECONDS", 0)
    with locked(run, "run.dir", "a study"):
        os.utime(run / LEASE, (0, 0))
        errors, content = [errno.EIO, errno.ESTALE] * 100, lease._content

        def failing(descriptor):
            if errors:
                raise OSError(errors.pop(), "the server is away")
            return content(descriptor)

        monkeypatch.setattr(lease, "_content", failing)
        write_whole(run / "record", "new")
        run.rename(tmp_path / "unmounted")
        fence()
        (tmp_path / "unmounted").rename(run)
        fence()
    assert (run / "record").read_text() == "new" and not errors


@pytest.mark.parametrize("where", [ELSEWHERE, {"host": "container"}], ids=["node", "container"])
def test_a_scratch_folder_is_swept_only_if_its_process_is_known_to_have_ended(start, tmp_path, where):
    first = start(**where)
    with scratch(tmp_path, "out"):
        assert first.scratch.exists()
    kill(first)
    if where is ELSEWHERE:
        for path in first.scratch.parent.iterdir():
            os.utime(path, (0, 0))
    with scratch(tmp_path, "out"):
        assert not first.scratch.exists()


def test_a_file_system_that_cannot_rename_folders_is_refused(run, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    run.mkdir()
    check_file_system(run, "run.dir")
    monkeypatch.setattr(Path, "rename", refuse)
    with pytest.raises(UserError, match="can't rename a folder"):
        check_file_system(run, "run.dir")
    assert not any(run.iterdir())
