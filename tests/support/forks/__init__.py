"""Fork servers: a megarl command, rank or engine that a test starts is a fork of a process that has done its imports.

Within `serving()`, subprocess.Popen starts proxy.py in place of such a process, also inside the forks. The proxy has
the fork take its arguments, environment, folder and files, passes signals on, and ends as the fork does; the fork dies
with it. There is one server for each of `server.IMPORTS` and each set of variables that imports read, shared by all
pytest workers. As in a real run, no process imports both vLLM and the learner.

A proxy is not its fork: its pid has none of the fork's memory, children or ports. Tests of such things, and of how
megarl itself starts, are marked `fresh` and get new interpreters. MEGARL_TEST_FORKS=0 gives them to all.
"""

import contextlib
import hashlib
import json
import multiprocessing.util
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

FOLDER = "MEGARL_TEST_FORKS"  # of the servers' sockets; they end with it, or with the process in its file `owner`
SUPPORT = Path(__file__).parents[1]
TOOLS = SUPPORT.parents[1] / "tools"
PROXY = [sys.executable, "-I", "-S", str(SUPPORT / "forks/proxy.py")]
READ_AT_IMPORT = ("PYTHON", "LD_", "MKL_", "ATEN_", "ONEDNN_", "DNNL_", "TORCH_", "TRITON_", "VLLM_", "HF_", "XDG_")
READ_AT_IMPORT += ("HOME", "LANG", "LC_", "CUDA_VISIBLE_DEVICES", "EMULATED_")
READ_LATER = ("PYTHONPATH", "PYTHONSAFEPATH", "TORCH_NCCL_ASYNC_ERROR_HANDLING", "ONEDNN_PRIMITIVE_CACHE_CAPACITY")
READ_LATER += ("EMULATED_GPUS", "EMULATED_NODE", "EMULATED_NO_IPC", "EMULATED_CACHE_MIB", "EMULATED_KEEP_FP8_WEIGHTS")
READ_LATER += ("TORCH_NCCL_NONBLOCKING_TIMEOUT",)
WITH_MEGATRON = ("convert", "diff")  # commands that import it in their own process


@contextlib.contextmanager
def serving():
    """Use the servers of the process that started this one, else have some until the block ends."""
    with contextlib.ExitStack() as held:
        if FOLDER not in os.environ:
            folder = os.environ[FOLDER] = held.enter_context(tempfile.TemporaryDirectory(prefix="forks"))
            held.callback(os.environ.pop, FOLDER)
            Path(folder, "owner").write_text(str(os.getpid()))
        held.callback(setattr, subprocess.Popen, "__init__", redirect_popen())
        held.callback(setattr, os, "kill", redirect_kill())
        yield


def redirect_popen():
    """Have Popen start proxies; return the constructor that it had."""
    original = subprocess.Popen.__init__

    def init(self, args, *rest, **named):
        original(self, proxied(args, named.get("env") or os.environ), *rest, **named)
        self.args = args

    subprocess.Popen.__init__ = init
    return original


def redirect_kill():
    """Have os.kill send a fork the signals that its proxy can't pass on; return the function that it was."""
    original = os.kill

    def kill(pid, number):
        if number in (signal.SIGSTOP, signal.SIGCONT, signal.SIGKILL):
            with contextlib.suppress(OSError):
                if (name := Path(f"/proc/{pid}/comm").read_text()).startswith("proxy of"):
                    original(int(name.removeprefix("proxy of")), number)
        original(pid, number)

    os.kill = kill
    return original


def redirect_spawn(socket):
    """Have multiprocessing spawn proxies of this server, as for the workers of a tensor-parallel engine."""
    original = multiprocessing.util.spawnv_passfds

    def spawn(path, args, files):
        if args[-1] == "--multiprocessing-fork":
            args = [*PROXY, str(socket), *args[-3:]]
        return original(path, args, files)

    multiprocessing.util.spawnv_passfds = spawn


def proxied(command, environment):
    """The command of a proxy for this one; the command itself if no server can stand in for it."""
    folder = environment.get(FOLDER, "0")
    if folder == "0" or not isinstance(command, list | tuple) or str(command[0]) != sys.executable:
        return command
    arguments = [os.fspath(part) for part in command[1:]]
    kind, hooks = kind_of(arguments, environment), on_path(environment, "sitecustomize.py")
    if not kind or environment.get("OMP_NUM_THREADS", "1") != "1" or any(hook.parent != SUPPORT for hook in hooks):
        return command
    read = {name: value for name, value in environment.items() if name.startswith(READ_AT_IMPORT)}
    if "EMULATED_GPUS" in environment and read.get("CUDA_VISIBLE_DEVICES"):  # the emulation reads it at each use
        del read["CUDA_VISIBLE_DEVICES"]
    elif "EMULATED_GPUS" not in environment and not os.path.exists("/dev/nvidiactl"):  # there is no GPU to hide
        read.pop("CUDA_VISIBLE_DEVICES", None)
    key = [{name: read[name] for name in sorted(read.keys() - READ_LATER)}, [*map(str, hooks)]]
    key.append(str([*on_path(environment, "megarl/__init__.py"), SUPPORT.parents[1]][0]))
    socket = Path(folder, f"{kind}-{hashlib.sha1(json.dumps(key).encode()).hexdigest()[:8]}")
    return [*PROXY, str(socket), *arguments]


def kind_of(arguments, environment):
    match [part for part in arguments[:1] if part != "-P"] + arguments[1:]:
        case ["-m", "megarl.rollout.engines.worker", *_]:
            return "engine"
        case ["-m", "megarl.rollout.multi_turn.parser_worker", *_]:
            return "parser"
        case ["-m", "megarl.learner.conversion.convert", *_]:
            return "rank"
        case ["-m", "megarl" | "megarl.cli", command, *_] if command != "doctor":  # which tests imports
            with_megatron = {"RANK", "EMULATED_GPUS"} & environment.keys() or command in WITH_MEGATRON
            return "rank" if with_megatron else "command"
        case [program, *_] if program == str(SUPPORT / "fork_ranks.py"):
            return "rank"
        case [program, *_] if "EMULATED_GPUS" in environment and program.startswith(str(TOOLS)):
            return "rank"
        case ["-m", "gpu.layouts", *_] if "EMULATED_GPUS" in environment:
            return "rank"
    return None


def on_path(environment, file):
    """The folders of PYTHONPATH that have this file."""
    folders = dict.fromkeys(filter(None, environment.get("PYTHONPATH", "").split(os.pathsep)))
    return [Path(folder).absolute() for folder in folders if Path(folder, file).exists()]
