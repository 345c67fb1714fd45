"""A standby does what a new process would, and nothing of it outlives its parent."""

import gc
import json
import os
import subprocess
import sys
import textwrap

import psutil
import pytest

from megarl.runtime.fork import startup
from megarl.runtime.imports import hidden, importing
from megarl.runtime.processes import python_path

CHILD = """
import gc, json, os, sys
def main():
    names = ("SETTING", "OF_IMPORT", "RANK", "LATE")
    found = {"prepared": "prepared" in sys.modules, "arguments": sys.argv[1:-1], "gc": gc.isenabled()}
    os.write(int(sys.argv[-1]), json.dumps(found | {name: os.environ.get(name) for name in names}).encode())
    print("at work")
    sys.exit(7)
if __name__ == "__main__":
    main()
"""
PARENT = """
import os, socket, sys, threading, time
from pathlib import Path
from megarl.runtime.processes import start_child
from megarl.runtime.fork.standby import fork_standby, set_title, standby_pids
def prepare():
    set_title("my.title")
    print("importing")
    sys.modules["prepared"], os.environ["OF_IMPORT"] = sys, "kept"
def run(**variables):
    ours, theirs = socket.socketpair()
    child = start_child("child", "one", connected=theirs, log=Path("log"), variables=variables)
    print(ours.makefile().read())
    assert child.wait(60) == 7
os.environ["RANK"] = "0"
"""
NEW = {
    "prepared": False,
    "arguments": ["one"],
    "gc": True,
    "SETTING": "a",
    "OF_IMPORT": None,
    "RANK": None,
    "LATE": None,
}


def parent(folder, code):
    (folder / "child.py").write_text(CHILD)
    environment = os.environ | python_path()
    environment["PYTHONPATH"] = os.pathsep.join([str(folder), environment.get("PYTHONPATH", "")])
    command = [sys.executable, "-c", PARENT + textwrap.dedent(code)]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0 and not done.stderr, done.stderr
    return [json.loads(line) for line in done.stdout.splitlines()]


@pytest.mark.processes
def test_a_standby_gets_what_a_new_process_would_and_is_used_once(tmp_path):
    code = """
    fork_standby("child", prepare, {"SETTING": "a"})
    run(SETTING="a", LATE="b")
    run(SETTING="a")
    """
    assert parent(tmp_path, code) == [NEW | {"prepared": True, "OF_IMPORT": "kept", "LATE": "b"}, NEW]
    assert (tmp_path / "log").read_text() == "importing\nat work\nat work\n"


@pytest.mark.processes
def test_a_new_interpreter_runs_after_failed_imports_other_variables_or_beside_a_thread(tmp_path):
    code = """
    fork_standby("child", lambda: (prepare(), 1 / 0), {"SETTING": "a"})
    fork_standby("child", prepare, {"SETTING": "other"})
    threading.Thread(target=time.sleep, args=(600,), daemon=True).start()
    fork_standby("child", prepare, {"SETTING": "a"})
    for _ in range(3):
        run(SETTING="a")
    """
    assert parent(tmp_path, code) == [NEW] * 3


@pytest.mark.processes
def test_a_standby_that_is_still_importing_ends_with_its_parent(tmp_path):
    code = """
    fork_standby("child", lambda: (prepare(), time.sleep(600)), {}, new_session=True)
    (pid,) = standby_pids()
    while not Path(f"/proc/{pid}/cmdline").read_text().startswith("my.title\\0"):
        time.sleep(0.01)
    assert os.getsid(pid) == pid
    print(pid)
    """
    (pid,) = parent(tmp_path, code)
    with pytest.raises(psutil.NoSuchProcess):
        for _ in range(600):
            if psutil.Process(pid).status() == psutil.STATUS_ZOMBIE:  # where nothing reaps orphans
                raise psutil.NoSuchProcess(pid)
            psutil.wait_procs([psutil.Process(pid)], 0.05)


@pytest.mark.parametrize(
    ("torch", "program", "variables", "forks"),
    [
        ("2.13.0+cpu", "bin/megarl", {}, True),
        ("2.13.0+cu130", "bin/megarl", {}, False),
        ("2.13.0", "bin/megarl", {}, False),
        ("2.13.0+cpu", "mine.py", {}, False),
        ("2.13.0+cpu", "bin/megarl", {"RANK": "0"}, False),
        ("2.13.0+cpu", "bin/megarl", {"SLURM_STEP_ID": "0"}, False),
        ("2.13.0+cpu", "bin/megarl", {"MEGARL_FORK": "0"}, False),
        ("2.13.0+cpu", "bin/megarl", {"OMP_NUM_THREADS": "4"}, False),
        ("2.13.0+cpu", "bin/megarl", {"PYTHONPATH": "hook"}, False),
    ],
)
def test_only_a_launcher_without_cuda_forks(torch, program, variables, forks, monkeypatch, tmp_path):
    (tmp_path / "hook").mkdir()
    (tmp_path / "hook/sitecustomize.py").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("importlib.metadata.version", lambda _: torch)
    monkeypatch.setattr("os.environ", variables)
    monkeypatch.setattr("sys.argv", [program, "train"])
    monkeypatch.setattr(startup, "has_driver", lambda: True)
    assert startup.may_fork() == forks
    monkeypatch.setattr(startup, "has_driver", lambda: False)
    assert startup.may_fork() == (forks or not torch.endswith("+cpu"))


def test_the_collector_runs_again_after_an_import_that_fails(monkeypatch):
    monkeypatch.setattr("gc.freeze", lambda: None)
    with pytest.raises(ImportError), importing():
        assert not gc.isenabled()
        raise ImportError
    assert gc.isenabled()


def test_a_hidden_module_is_back_after_the_block_and_a_loaded_one_stays(monkeypatch):
    monkeypatch.delitem(sys.modules, "colorsys", raising=False)
    with hidden("colorsys", "json"), pytest.raises(ImportError, match="colorsys"):
        assert __import__("json") is json
        __import__("colorsys")
    assert __import__("colorsys") and sys.modules["json"] is json
