"""How megarl starts Python processes of its own, and how it explains their end."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import psutil

from megarl.runtime.cgroups import memory_kills, memory_limit
from megarl.runtime.distributed.rank import is_of_launcher
from megarl.runtime.fork.standby import take_standby
from megarl.runtime.messages.bounded_log import bounded_log
from megarl.runtime.storage.shared import refresh

ROOT = Path(__file__).parents[2]  # the checkout, or the folder that megarl is installed in
OTHER_PYTHON = ROOT / "megarl/workers/other_python.py"
SOCKET_FOLDER_BYTES = 54  # leaves room for a folder from mkdtemp, and a UUID
SCRATCH = "MEGARL_SCRATCH"  # names a child's folder for temporary files, which its parent removes
_KILLS_BEFORE = memory_kills()


def python_command(module: str, *arguments: str) -> list[str]:
    """Return the command that runs a module without the working folder on its path. A file queue.py there would
    otherwise replace the standard library's."""
    return [sys.executable, "-P", "-m", module, *arguments]


def python_path() -> dict[str, str]:
    """Return environment variables with which `python_command` and its children find megarl, installed or not."""
    path = [os.environ["PYTHONPATH"]] if os.environ.get("PYTHONPATH") else []
    if ROOT.name not in ("site-packages", "dist-packages"):  # modules there mustn't come before Python's own
        path = [str(ROOT), *path]
    return {"PYTHONSAFEPATH": "1"} | ({"PYTHONPATH": os.pathsep.join(path)} if path else {})


def start_child(
    module: str,
    *arguments: str,
    connected: socket.socket,
    log: Path | None,
    variables: dict[str, str],
    start_new_session: bool = False,
    bounds_log: bool = False,
    python: str | None = None,
    inherited: Mapping[str, str] | None = None,
    folder: str | None = None,
) -> subprocess.Popen[bytes]:
    """Start a Python process whose last argument is the file descriptor of its end of a socket. `log` gets its output.
    `variables` are added to its environment, from which those of a launcher are removed. `python`: another
    interpreter, which sees only megarl of this one's packages. `inherited` and `folder` replace this process's
    environment and working folder."""
    given = os.environ if inherited is None else inherited
    kept = {name: value for name, value in given.items() if not is_of_launcher(name)}
    connected.setblocking(True)
    if log:
        refresh(log).parent.mkdir(parents=True, exist_ok=True)
    environment = kept | ({} if python else python_path()) | variables
    command = [python, str(OTHER_PYTHON), module, *arguments] if python else python_command(module, *arguments)
    with connected, bounded_log(log) if log and bounds_log else open(log or os.devnull, "a") as printed:
        if not python and (standby := take_standby(module)):
            with open(os.devnull) as nothing:
                files = [file.fileno() for file in (nothing, printed, printed, connected)]
                standby.start(command, environment, files)
            return standby
        return subprocess.Popen(
            [*command, str(connected.fileno())],
            pass_fds=[connected.fileno()],
            env=environment,
            cwd=folder,
            stdin=subprocess.DEVNULL,
            stdout=printed,
            stderr=printed,
            start_new_session=start_new_session,
        )


def without_proxy(host: str, environment: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return the user's no_proxy and NO_PROXY with `host` added. Libraries read only one of the two, so one that is
    unset gets the other's hosts."""
    given, variables = os.environ if environment is None else environment, {}
    for name, other in (("no_proxy", "NO_PROXY"), ("NO_PROXY", "no_proxy")):
        hosts = given.get(name) or given.get(other, "")
        variables[name] = "*" if hosts.strip() == "*" else ",".join(filter(None, [hosts, host]))  # * counts only alone
    return variables


def socket_folder() -> str:
    """Return a folder for Unix sockets, whose paths have at most 107 bytes: TMPDIR, unless it is too long."""
    folders = (tempfile.gettempdir(), "/tmp", "/dev/shm")
    usable = (one for one in folders if len(os.fsencode(one)) <= SOCKET_FOLDER_BYTES and os.access(one, os.W_OK))
    return next(usable, folders[0])


def kill_tree(process: subprocess.Popen[bytes], seconds: float) -> None:
    """Kill a child and its descendants, and wait up to `seconds` until they have freed their memory.

    Python's resource tracker is spared: it removes their files in /dev/shm, and ends by itself.
    """
    deadline, family = time.monotonic() + seconds, []
    if process.poll() is None:
        with suppress(psutil.Error):
            family = [child := psutil.Process(process.pid), *child.children(recursive=True)]
    for member in family:
        with suppress(psutil.Error):
            if "multiprocessing.resource_tracker" not in " ".join(member.cmdline()):
                member.kill()
    for member in family:
        with suppress(psutil.Error):
            while member.status() != psutil.STATUS_ZOMBIE and time.monotonic() < deadline:
                time.sleep(0.01)
    with suppress(subprocess.TimeoutExpired):
        process.wait(max(deadline - time.monotonic(), 0))


def describe_exit(code: int) -> str:
    """Describe how a child ended, given subprocess's return code: "was killed by SIGKILL, ..."."""
    if code >= 0:
        return f"exited with {code}"
    name = signal.Signals(-code).name if -code in set(signal.Signals) else f"signal {-code}"
    return f"was killed by {name}{why_killed(code)}"


def had_oom_kill() -> bool:
    """Return whether the kernel has killed a process for lack of memory since this one started."""
    return memory_kills() > _KILLS_BEFORE


def why_killed(code: int) -> str:
    """Return a hint for the return code of SIGKILL, if the kernel has killed processes for lack of memory."""
    if code != -signal.SIGKILL or not had_oom_kill():
        return ""
    return (
        f", probably out of memory (of {memory_limit() / 2**30:.1f} GiB): lower rollout.engines, or request more "
        "memory; megarl rehearse finds other settings that need less"
    )
