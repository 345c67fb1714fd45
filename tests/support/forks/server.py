"""A fork server: `python server.py SOCKET`, which is its standard input. See __init__.py."""

import ctypes
import fcntl
import gc
import importlib
import marshal
import os
import resource
import runpy
import select
import signal
import socket
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil

IDLE_SECONDS, SPARE_BYTES = 240, 12 << 30  # an idle server ends if less memory is free; a proxy starts another
JOURNAL = "MEGARL_TEST_JOURNAL"  # names a folder for the journal's files, which a run deletes after its checkpoints
HOOK = "MEGARL_TEST_HOOK"  # names a Python file that each fork runs first
MODELS = ("llama", "qwen2", "qwen3", "qwen3_moe", "glm4_moe")
SHARED = (
    "megarl.__main__",
    "megarl.cli",
    "megarl.run.supervision.torchrun",
    "transformers.models.auto.tokenization_auto",
    "transformers.modeling_utils",
    "torch.distributed.checkpoint",
    *(f"transformers.models.{name}.modeling_{name}" for name in MODELS),
)
IMPORTS = {  # besides their main modules, what such processes import as they go
    "command": (*SHARED, "megarl.evaluate"),
    "rank": ("megarl.learner", *SHARED, "megarl.train", "megarl.sft", "megarl.dpo", "torch.utils.tensorboard"),
    "parser": ("megarl.rollout.multi_turn.vllm_requests", "megarl.rollout.multi_turn.vllm_replies"),
    "engine": (
        "megarl.rollout.engines.worker",
        "vllm.v1.worker.gpu.model_runner" if "EMULATED_GPUS" in os.environ else "vllm.v1.worker.cpu_worker",
        "vllm.model_executor.layers.quantization.online.base",
    ),
}


def pidfd_open(pid):
    """From the C library: conda-forge's Python is built without os.pidfd_open."""
    system_call = 434  # on every architecture
    if (descriptor := ctypes.CDLL(None, use_errno=True).syscall(system_call, pid, 0)) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


class Server:
    def __init__(self, path):
        self.path, self.listener = path, socket.socket(fileno=0)
        self.owner = pidfd_open(int(path.with_name("owner").read_text()))
        self.forks = {}  # pidfd -> pid, connection to its proxy
        self.proxy = self.pid = None  # in a fork: that connection, and its own pid

    def prepare(self):
        """Do the imports, and note the variables that they set."""
        before = dict(os.environ)
        sys.path.append(str(Path(__file__).parents[1]))
        gc.disable()
        from megarl.runtime import imports
        from megarl.runtime.distributed import rank

        self.own_end_with_parent, rank.end_with_parent = rank.end_with_parent, self.end_with_parent
        kind = self.path.name.partition("-")[0]
        if kind == "engine":
            importlib.import_module("megarl.rollout.engines.vllm_process").import_vllm()
        with imports.hidden("wandb"):
            for module in IMPORTS[kind]:
                importlib.import_module(module)
        forks = importlib.import_module("forks")
        forks.redirect_popen()
        if kind == "engine":
            forks.redirect_spawn(self.path)
            spare_the_cores()
        gc.freeze()
        if kind == "engine" and "EMULATED_GPUS" in os.environ:
            # After each graph capture vLLM would unfreeze and collect all that is imported, which takes seconds.
            gc.freeze = gc.unfreeze = lambda: None
        self.set_by_imports = dict(os.environ.items() - before.items())
        assert len(os.listdir("/proc/self/task")) == 1, "a fork would inherit the locks of other threads"

    def end_with_parent(self):
        if os.getpid() == self.pid:
            self.proxy.sendall(b"end_with_parent\n")
        else:
            self.own_end_with_parent()

    def serve(self):
        """Return a proxy's request and files, in a fork."""
        used = time.monotonic()
        while self.path.exists():
            proxies = {proxy: pid for pid, proxy in self.forks.values() if proxy.fileno() >= 0}
            ready, _, _ = select.select([self.listener, self.owner, *self.forks, *proxies], [], [], 1)
            if self.owner in ready:
                break
            for proxy in proxies.keys() & ready:  # it has nothing more to say: it is gone
                os.kill(proxies[proxy], signal.SIGKILL)
                proxy.close()
            for ended in self.forks.keys() & ready:
                self.report(ended)
            if self.listener in ready and (asked := self.fork()):
                return asked
            if ready or self.forks:
                used = time.monotonic()
            elif time.monotonic() - used > IDLE_SECONDS and psutil.virtual_memory().available < SPARE_BYTES:
                with open(f"{self.path}.lock") as lock:
                    fcntl.flock(lock, fcntl.LOCK_EX)
                    if not select.select([self.listener], [], [], 0)[0]:
                        self.path.unlink()
                        break
        os._exit(0)

    def report(self, ended):
        pid, proxy = self.forks.pop(ended)
        os.close(ended)
        with proxy, suppress(OSError):
            code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
            proxy.sendall(b"exit %d\n" % code)

    def fork(self):
        proxy, _ = self.listener.accept()
        files = []
        try:
            _, files, _, _ = socket.recv_fds(proxy, 1, 64)
            with proxy.makefile("rb") as rest:
                request = marshal.load(rest)
        except EOFError, OSError:  # the proxy was killed meanwhile
            proxy.close()
        else:
            if not (pid := os.fork()):
                self.proxy, self.pid = proxy, os.getpid()
                return request, files
            self.forks[pidfd_open(pid)] = pid, proxy
        for file in files:
            os.close(file)
        return None

    def become(self, request, files):
        """Take the proxy's place, in a fork."""
        self.own_end_with_parent()
        os.setsid()
        self.listener.detach()
        os.close(self.owner)
        for pidfd, (_, other) in self.forks.items():
            os.close(pidfd)
            other.close()
        given, beyond = [self.proxy.detach(), *files], max(request["files"]) + 1
        proxy, *moved = [fcntl.fcntl(file, fcntl.F_DUPFD_CLOEXEC, beyond) for file in given]
        self.proxy = socket.socket(fileno=proxy)
        for file in given:
            os.close(file)
        for number, file in zip(request["files"], moved, strict=True):
            os.dup2(file, number)
            os.close(file)
        signal.signal(signal.SIGINT, signal.default_int_handler)  # a server that a background job started ignores it
        for number in request["ignored"]:
            signal.signal(number, signal.SIG_IGN)
        for limit, values in request["limits"].items():
            resource.setrlimit(limit, values)
        os.sched_setaffinity(0, request["cores"])
        os.umask(request["umask"])
        os.chdir(request["folder"])
        os.environ.clear()
        os.environ.update(request["environment"] | self.set_by_imports | {"MEGARL_FORK": "0"})
        tempfile.tempdir = None
        sys.path[:0] = [folder for folder in os.environ.get("PYTHONPATH", "").split(os.pathsep) if folder]
        importlib.invalidate_caches()
        for stream in (sys.stdout, sys.stderr):  # they were opened on a file, and may be pipes now
            name = stream.name.strip("<>")
            again = open(stream.fileno(), "w", 1, stream.encoding, stream.errors, closefd=False)  # noqa: SIM115
            setattr(sys, name, again)
            setattr(sys, f"__{name}__", again)
        self.proxy.sendall(b"pid %d\n" % self.pid)


def spare_the_cores():
    """Scan all modules for vLLM's kernels once, not in each engine, and let its idle workers sleep, not spin."""
    from vllm.distributed.device_communicators import shm_broadcast
    from vllm.platforms import current_platform

    current_platform.register_triton_kernel_overrides()
    type(current_platform).register_triton_kernel_overrides = staticmethod(lambda: None)
    shm_broadcast.sched_yield = lambda: time.sleep(0.0005)


def keep_journal(folder):
    """Link each file of the journal into `folder` before it is deleted, as NAME.N."""

    def link(event, arguments):
        if event == "os.remove" and (file := Path(os.fsdecode(arguments[0]))).match("rollouts/step_*"):
            folder.mkdir(exist_ok=True)
            with suppress(FileNotFoundError):
                os.link(file, folder / f"{file.name}.{len(os.listdir(folder))}")

    sys.addaudithook(link)


def run(arguments):
    from megarl.runtime.fork.standby import _run

    if JOURNAL in os.environ:
        keep_journal(Path(os.environ[JOURNAL]))
    if HOOK in os.environ:
        runpy.run_path(os.environ[HOOK], run_name="hook")
    match arguments[arguments[0] == "-P" :]:
        case ["-m", module, *rest]:
            _run("megarl.__main__" if module in ("megarl", "megarl.cli") else module, rest)
        case ["-c", code, *rest]:
            gc.enable()
            sys.argv = ["-c", *rest]
            exec(code, {})
        case [program, *rest]:
            gc.enable()
            sys.argv = [program, *rest]
            sys.path.insert(0, str(Path(program).parent))
            runpy.run_path(program, run_name="__main__")


if __name__ == "__main__":
    server = Server(Path(sys.argv[1]))
    server.prepare()
    request, files = server.serve()
    server.become(request, files)
    run(request["arguments"])
