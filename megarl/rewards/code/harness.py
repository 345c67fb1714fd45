"""Process 1 of the sandbox, under any Python from 3.8 on: compiles a program once, and forks a process for each case.

Arguments: the descriptors of the job and of a socket to the parent, which sends each case's files as descriptors. This
process never runs the program or reads a case. A case can't signal it, because it is process 1, or trace it, because it
isn't dumpable. After a case it kills all other processes, and tells the parent whether anything else has changed; if
so, the next case gets a new sandbox.

It imports little, since every module makes each fork slower.
"""

from __future__ import annotations

import _io
import _signal
import _socket
import _thread
import atexit
import builtins
import ctypes
import gc
import marshal
import os
import resource
import struct
import sys
import types

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

FILE = "/tmp/solution.py"
LIBC = ctypes.CDLL(None)
PRCTL, FFLUSH, PR_SET_DUMPABLE = LIBC.prctl, LIBC.fflush, 4
REPORT = 3  # a case's socket to the parent: it gets "s" before the row's set-up code, and "r" before the program
RECURSION = 50_000  # as in LiveCodeBench's harness
# What outlives a case's processes, besides files.
KERNEL_STATE = ("sysvipc/shm", "sysvipc/msg", "sysvipc/sem", "keys", "net/dev", "1/limits", "1/autogroup")


def main() -> None:
    if os.getpid() != 1:  # kill(-1) must reach nothing but the sandbox
        sys.exit("the harness runs only as process 1 of a sandbox")
    with open(int(sys.argv[1]), "rb") as told:
        job = marshal.loads(told.read())
    parent, sys.argv = _socket.socket(fileno=int(sys.argv[2])), [FILE]
    sys.path += job["packages"]
    for name, limit in job["limits"].items():
        resource.setrlimit(getattr(resource, name), (limit, limit))
    with open("/proc/self/oom_score_adj", "w") as file:
        file.write("1000")  # if the machine runs out of memory, this goes first
    _signal.signal(_signal.SIGINT, _signal.SIG_DFL)  # process 1 gets only the signals that it handles
    if PRCTL(PR_SET_DUMPABLE, 0, 0, 0, 0):
        sys.exit("prctl(PR_SET_DUMPABLE) has failed")
    parent.send(b"started")
    serve(parent, Program(job))


def serve(parent: _socket.socket, program: Program) -> None:
    """Answer each case with its exit code, the sandbox's CPU time so far, and whether the sandbox is unchanged."""
    state = State()
    clean = state.read()
    end = max(map(int, os.listdir("/proc/self/fd"))) + 5  # above all descriptors, with the four of a case
    gc.freeze()
    while True:
        message, attached, _, _ = parent.recvmsg(16, _socket.CMSG_SPACE(16))
        if not message:
            os._exit(0)
        files, limits = struct.unpack("4i", attached[0][2]), struct.unpack("2q", message)
        try:
            case = os.fork()
        except OSError:
            parent.send(b"no fork")
            raise
        if not case:
            try:
                enter(files, end, *limits)
                os._exit(program.run())
            finally:
                os._exit(1)
        pid = status = 0
        while pid != case:  # orphans end here too
            pid, status = os.wait()
        try:
            while True:
                os.kill(-1, _signal.SIGKILL)
                os.wait()
        except ProcessLookupError:
            pass
        for file in files:
            os.close(file)
        code = os.WEXITSTATUS(status) if os.WIFEXITED(status) else 128 + os.WTERMSIG(status)
        parent.send(struct.pack("id?", code, sum(os.times()[:4]), bool(clean) and state.read() == clean))


def enter(files: tuple[int, ...], end: int, cpu_seconds: int, file_bytes: int) -> None:
    """Make this fork an ordinary process, which has only its case's descriptors."""
    for number, file in enumerate(files):
        os.dup2(file, number)
    os.closerange(REPORT + 1, end)
    resource.setrlimit(resource.RLIMIT_CPU, (cpu_seconds, cpu_seconds))
    resource.setrlimit(resource.RLIMIT_FSIZE, (file_bytes, file_bytes))
    _signal.signal(_signal.SIGINT, _signal.default_int_handler)
    PRCTL(PR_SET_DUMPABLE, 1, 0, 0, 0)


class State:
    """What a case could leave to the next one."""

    def __init__(self) -> None:
        paths = [FILE, *(f"/proc/{name}" for name in KERNEL_STATE)]
        self._files = [os.open(path, os.O_RDONLY) for path in paths if os.access(path, os.R_OK)]
        self._size = os.stat(FILE).st_size + 4096
        self._folders = ["/tmp", "/dev/shm"]
        for folder in self._folders:  # with those that lead to an interpreter under /tmp
            self._folders += [one.path for one in os.scandir(folder) if one.is_dir() and not os.path.ismount(one)]

    def read(self) -> list[object]:
        try:
            found: list[object] = [os.pread(file, self._size, 0) for file in self._files]
            found += map(os.listdir, self._folders)
            for path in (FILE, *self._folders):
                status = os.lstat(path)
                found += status.st_ino, status.st_mode, status.st_mtime_ns, status.st_ctime_ns, os.listxattr(path)
            return [*found, os.getpriority(os.PRIO_PROCESS, 0), os.sched_getaffinity(0), os.sched_getscheduler(0)]
        except OSError:
            return []


class Program:
    """A job's program. Only `run`, in a case's process, executes code of the response or the row."""

    def __init__(self, job: dict[str, Any]) -> None:
        self._job, self._is_script = job, "asserts" not in job and "function" not in job
        with open(FILE, "w", encoding="utf-8", errors="replace") as file:
            file.write(job["program"])
        if job.get("contest") and hasattr(sys, "set_int_max_str_digits"):
            sys.set_int_max_str_digits(0)
        self._code: types.CodeType | Exception
        try:
            self._code = compile(job["program"], FILE, "exec", dont_inherit=True)
        except Exception as error:
            self._code = error
        if job.get("contest"):
            allow_deep_recursion(job)
        self._names: dict[str, Any] = {}
        try_imports(job.get("imports", ()), self._names)
        try_imports(job.get("preload", ()), {})
        if "function" in job:
            import json

            self._encode = json.JSONEncoder(default=plain).encode

    def run(self) -> int:
        """Return the exit code."""
        code: Any = 0
        try:
            self._execute()
        except SystemExit as error:
            code = error.code or 0
            if not isinstance(code, int):
                print(code, file=sys.stderr)
                code = 1
        except BaseException as error:
            sys.excepthook(type(error), error, error.__traceback__)
            code = 1
        shut_down()
        return code & 255

    def _execute(self) -> None:
        job = self._job
        os.write(REPORT, b"s")
        module = types.ModuleType("__main__" if self._is_script else "solution")
        module.__file__, sys.modules[module.__name__] = FILE, module
        names = vars(module)
        names.update(self._names)
        if not self._is_script:
            output = os.dup(1)
            os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        if "function" in job:
            arguments = marshal.loads(sys.stdin.buffer.read())
        if job.get("preamble"):
            exec(compile(job["preamble"], "prompt", "exec"), names)  # it inherits this file's lazy annotations
            if isinstance(names.get("pow"), types.BuiltinFunctionType):
                names["pow"] = builtins.pow  # `from math import *` has hidden the one that takes a modulus
        if "asserts" in job:
            runner: dict[str, Any] = {"__name__": "runner"}
            exec(compile(job["runner"], "runner", "exec"), runner)
            tests = runner["Runner"](job, module)
        os.write(REPORT, b"r")
        if isinstance(self._code, Exception):
            raise self._code
        exec(self._code, names)
        if "asserts" in job:
            tests.run()
        elif "function" in job:
            owner = module.Solution() if hasattr(names.get("Solution"), job["function"]) else module
            result = getattr(owner, job["function"])(*arguments)
            try:
                text = self._encode(result).encode()
            except TypeError:
                text = self._encode(with_plain_keys(result)).encode()
            while text:
                text = text[os.write(output, text) :]
            os._exit(0)


def try_imports(statements: list[str], names: dict[str, Any]) -> None:
    for statement in statements:
        try:
            exec(statement, names)
        except Exception:  # a program that needs the module fails by itself
            continue


def allow_deep_recursion(job: dict[str, Any]) -> None:
    """Let the stack grow up to the memory limit. A thread's stack is reserved at once, so it gets at most half."""
    _, hard = resource.getrlimit(resource.RLIMIT_STACK)
    resource.setrlimit(resource.RLIMIT_STACK, (hard, hard))
    if "RecursionError" not in job.get("asserts", ""):
        sys.setrecursionlimit(RECURSION)
    set_size, most = _thread.stack_size, job["limits"]["RLIMIT_AS"] // 2
    for module in (_thread, sys.modules.get("threading", _thread)):
        vars(module)["stack_size"] = lambda size=0: set_size(min(size, most))


def plain(value: Any) -> Any:
    """Return numpy's values, fractions and decimals as JSON can hold them."""
    if hasattr(value, "tolist"):
        return value.tolist()
    if hasattr(value, "as_integer_ratio"):
        return int(value) if value == int(value) else float(value)
    raise TypeError(f"the function returns a {type(value).__name__}")


def with_plain_keys(value: Any) -> Any:
    if isinstance(value, dict):
        return {plain(key) if hasattr(key, "tolist") else key: with_plain_keys(one) for key, one in value.items()}
    return [*map(with_plain_keys, value)] if isinstance(value, (list, tuple)) else value


def shut_down() -> None:
    """Do the steps of Python's exit that can write output. The others would take longer than most cases."""
    if "threading" in sys.modules:
        sys.modules["threading"]._shutdown()
    atexit._run_exitfuncs()
    flush([sys.stdout, *[one for one in gc.get_objects() if isinstance(one, _io._IOBase)]])  # none of the frozen ones
    sys.modules.pop("__main__", None)
    gc.collect()
    flush([sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__])
    FFLUSH(None)


def flush(files: list[Any]) -> None:
    for file in files:
        try:
            file.flush()
        except (ValueError, AttributeError):  # it is closed, or no file
            continue
        except OSError:
            if file is sys.stdout:
                raise


if __name__ == "__main__":
    main()
