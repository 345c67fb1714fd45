"""No decision depends on the text of megarl's messages: recovery is the same however errors are worded."""

import ast
import re
import signal
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

import megarl
from megarl.config.rollout import RolloutConfig
from megarl.models.weights import Manifest
from megarl.rewards.pool import RewardPool
from megarl.rewards.process import STARTS
from megarl.rollout.weight_sync.clock import Clock
from megarl.rollout.weight_sync.coordinator import WeightSync
from megarl.rollout.weight_sync.sources import SingleRank
from megarl.rollout.weight_sync.transfer import CudaIpcError, WeightTransferError
from megarl.runtime.distributed.rank import is_loss_of_a_rank
from megarl.types import UserError
from megarl.workers import process, user_code
from megarl.workers.failures import FailureCause, WorkerDied

ROOT = Path(megarl.__file__).parent
MISLEADING = "ValueError: not ready within, stuck, CUDA IPC failed, Broken pipe, was killed by SIGPROF"
# The functions that may look into a message, and whose text it is.
READS_TEXT = {
    "sleep_beside_other_programs": "vLLM: less memory is free after a sleep",
    "sleep_without_assertion": "likewise",
    "_as_user_error": "datasets: a subset must be named",
    "is_loss_of_a_rank": "gloo, NCCL and the store: a peer is gone",
    "load_function": "the dynamic loader: no address space is left",
    "refusal": "torch and safetensors: a write failed",
    "_number": "torch and safetensors: the system's error, in words",
    "error_number": "torch and safetensors: the system's error, by number",
    "_message": "megarl's, but only to punctuate it",
    "_trl": "Python: a string was indexed as a message",
    "_row_of_line": "json: a bad escape",
    "is_timeout": "the sandbox: a constant of the same file",
    "row": "json: the text ends within a string",
    "reason_of": "agent libraries: the first line only announces the cause",
    "check_reference": "megarl's, but only to avoid naming a key twice",
}
MESSAGES = {"msg", "last_words", "error", "failure", "reason"}  # attributes that hold one
SEARCHES = {"startswith", "endswith", "find", "index", "count", "search", "match", "fullmatch", "findall"}
ERRORS = re.compile(r"Error|Exception|Died")


def decisions(function):
    """The places where a function compares or searches an error's text, or what it has derived from that."""
    nodes = list(ast.walk(function))
    errors = {node.name for node in nodes if isinstance(node, ast.ExceptHandler) and node.name}
    errors |= {"error", "cause", "died"}
    errors |= {n.arg for n in nodes if isinstance(n, ast.arg) and ERRORS.search(ast.unparse(n.annotation or n))}
    texts = set()

    def is_error(node):
        return getattr(node, "id", None) in errors or getattr(node, "attr", None) in MESSAGES

    def is_text(node):
        match node:
            case ast.Call(
                ast.Name("str" | "repr" | "told" | "first_line" | "typed_line"), [value]
            ) | ast.FormattedValue(value):
                return is_error(value) or is_text(value)
            case ast.Attribute(value, name):
                return name in MESSAGES or name == "args" and is_error(value) or is_text(value)
            case ast.Call(value) | ast.Subscript(value):
                return is_text(value)
            case ast.JoinedStr(values) | ast.BoolOp(_, values):
                return any(map(is_text, values))
        return getattr(node, "id", None) in texts

    for node in nodes:
        if isinstance(node, ast.Assign | ast.NamedExpr) and is_text(node.value):
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            texts |= {
                name.id
                for name in ast.walk(target)
                if isinstance(getattr(name, "ctx", None), ast.Store) and isinstance(name, ast.Name)
            }
    for node in nodes:
        match node:
            case ast.Compare(left, [ast.In() | ast.NotIn() | ast.Eq() | ast.NotEq()], [right]):
                if is_text(left) or is_text(right):
                    yield node
            case ast.Call(ast.Attribute(value, name), arguments) if name in SEARCHES:
                if any(map(is_text, [value, *arguments])):
                    yield node


def test_only_other_libraries_messages_are_searched():
    found = {
        f"{file.relative_to(ROOT)}:{place.lineno} in {node.name}: {ast.unparse(place)}"
        for file in ROOT.rglob("*.py")
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name not in READS_TEXT
        for place in decisions(node)
    }
    assert not found, "give the error a type or a FailureCause"


@pytest.mark.parametrize(
    ("code", "count"),
    [
        ("'not ready' in str(error)", 1),
        ("done.error.startswith(kind.__name__)", 1),
        ("re.search('stuck', f'{died}')", 1),
        ("try: f()\nexcept OSError as lost: text = lost.args[0].lower()\nif text == 'gone': g()", 1),
        ("error.errno == 2 or died.cause in CAUSES or say(f'{error}; retrying')", 0),
    ],
)
def test_the_check_finds_decisions_on_text(code, count):
    assert len(list(decisions(ast.parse(code)))) == count


@pytest.fixture(params=["", MISLEADING], ids=["empty", "misleading"])
def reworded(request, monkeypatch):
    for kind in (WorkerDied, WeightTransferError):
        monkeypatch.setattr(kind, "__str__", lambda _: request.param, raising=False)


@pytest.mark.parametrize("in_engine", [False, True])
@pytest.mark.parametrize(("kind", "attempts"), [(CudaIpcError, [True, False]), (WeightTransferError, [True])])
def test_only_a_failure_of_cuda_ipc_moves_a_sync_to_host_memory(reworded, monkeypatch, kind, attempts, in_engine):
    sync, tried = WeightSync(SingleRank(), Manifest({}, {}), Clock()), []

    def fail():
        raise kind("failed")

    def attempt(source, update):
        tried.append(sync._ipc)
        sync._agree(*((None, SimpleNamespace(result=fail)) if in_engine else (kind("failed"), None)))

    monkeypatch.setattr(sync, "_attempt", attempt)
    with pytest.raises(kind):
        sync.run(None, SimpleNamespace(processes=[], config=RolloutConfig(), say=print))
    assert tried == attempts


def test_megarls_own_error_is_the_loss_of_a_rank_only_by_what_caused_it(reworded, monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "2")
    error = WeightTransferError()
    assert not is_loss_of_a_rank(error)
    error.__context__ = RuntimeError("Connection closed by peer")
    assert is_loss_of_a_rank(error)


@pytest.fixture
def module(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return tmp_path / "mine.py"


@pytest.mark.processes
def test_only_a_worker_at_its_cpu_limit_is_a_timeout(reworded, module):
    module.write_text("import os\ndef grade(response, answer):\n    os.kill(os.getpid(), int(response))")
    with RewardPool(reward="mine:grade", workers=1) as pool:
        verdicts = pool.grade([(str(int(number)), "", False) for number in (signal.SIGPROF, signal.SIGKILL)])
    assert [verdict.status for verdict in verdicts] == ["timeout", "error"]


@pytest.mark.processes
@pytest.mark.parametrize(("seconds", "starts"), [(120, STARTS), (0, 1)])
def test_a_worker_is_started_again_unless_its_start_timed_out(reworded, module, monkeypatch, seconds, starts):
    module.write_text("import os\nos._exit(3)")
    monkeypatch.setattr(user_code, "START_SECONDS", seconds)
    monkeypatch.setattr(process, "start_child", start := mock.Mock(wraps=process.start_child))
    with pytest.raises(UserError), RewardPool(reward="mine:grade", workers=1) as pool:
        pool.grade([("1", "1", False)])
    assert start.call_count == starts


@pytest.mark.processes
def test_a_late_start_of_code_that_has_loaded_before_is_repeated_and_is_no_error_of_the_user(module, monkeypatch):
    module.write_text("def grade(response, answer):\n    return True")
    load_code, late_starts = user_code.load_code, []

    async def load_or_time_out(worker, *arguments):
        if late_starts:
            worker.kill()
            raise late_starts.pop()
        return await load_code(worker, *arguments)

    monkeypatch.setattr("megarl.rewards.process.load_code", load_or_time_out)
    late = WorkerDied("was not ready", FailureCause.START_TIMEOUT)
    with RewardPool(reward="mine:grade", workers=1, recycle_after=1) as pool:
        assert pool.grade([("1", "1", False)])[0].status == "correct"
        late_starts += [late] * (STARTS - 1)
        assert pool.grade([("2", "1", False)])[0].status == "correct" and not late_starts
        late_starts += [late] * STARTS
        with pytest.raises(RuntimeError, match="workers in a row were lost at their start"):
            pool.grade([("3", "1", False)])
