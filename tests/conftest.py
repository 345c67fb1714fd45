"""Shared by all tests: tiny models made on the spot, a way to run a rank program, and what is quick."""

import compileall
import contextlib
import gc
import os
import shutil
import subprocess
import sys
import zlib
from pathlib import Path

import forks
import pytest
import torch
from filelock import FileLock
from model_families import FAMILIES
from tiny_models import make_model
from vision_models import TORCHVISION, make_vision_model

pytest_plugins = ["shards_plugin", "tiers_plugin", "network_plugin"]

os.environ.setdefault("OMP_NUM_THREADS", "1")
torch.set_num_threads(1)
if not torch.cuda.is_available():
    os.environ.setdefault("TRITON_INTERPRET", "1")  # before Triton is imported: kernels run on CPU tensors

if hasattr(os, "SCHED_BATCH"):  # else gloo's polling thread preempts the one whose lock it then spins on
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))

if sys.dont_write_bytecode:  # or every worker process of every run compiles the package anew
    compileall.compile_dir(Path(__file__).parents[1] / "megarl", quiet=2)

os.environ["CXX"] = "none"  # megarl needs no C++ compiler
os.environ["NO_VCS_VERSION"] = "1"  # or Megatron asks git for one as it is first imported


@pytest.fixture(autouse=True)
def no_earlier_messages():
    from megarl.runtime.messages.log import forget_messages

    forget_messages()


@pytest.fixture(scope="module", autouse=True)
def freed_memory_returned():
    """glibc would keep the GiBs that a file's tensors took, and a later test with 16 ranks would end in an OOM kill."""
    from megarl.runtime.memory import give_back

    yield
    give_back()


@pytest.fixture(scope="session")
def shared_folder(tmp_path_factory) -> Path:
    """Of all workers of this run."""
    own = tmp_path_factory.getbasetemp()
    return own.parent if "PYTEST_XDIST_WORKER" in os.environ else own


@pytest.fixture(scope="session")
def tiny_model(shared_folder):
    """tiny_model(family, name=family, **changes) -> a folder of that name, made once in a run: don't change it."""

    def get(family: str, name: str | None = None, **changes: object) -> Path:
        folder = shared_folder / f"model-{zlib.crc32(repr((family, name, changes)).encode()):x}"
        with FileLock(f"{folder}.lock"):
            if not folder.exists():
                make_model(folder.with_suffix(".new") / (name or family), family, **changes).parent.rename(folder)
        return folder / (name or family)

    return get


def fixture_of(family: str):
    return pytest.fixture(scope="session", name=family)(lambda tiny_model: tiny_model(family))


globals().update({family: fixture_of(family) for family in FAMILIES})


@pytest.fixture(scope="session")
def deep(tiny_model) -> Path:
    """Enough layers for virtual pipeline stages, which they don't divide; experts; tied."""
    return tiny_model("qwen3_moe", "deep", num_hidden_layers=7, tie_word_embeddings=True)


@pytest.fixture
def without_torchvision(monkeypatch):
    """Engines that the test starts can serve every family, whether torchvision is installed or not."""
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent / "support/without_torchvision"), prepend=os.pathsep)


@pytest.fixture
def with_torchvision(monkeypatch):
    """Engines that the test starts can give Qwen's models images."""
    monkeypatch.setenv("PYTHONPATH", TORCHVISION, prepend=os.pathsep)


@pytest.fixture(scope="session")
def vision_model(shared_folder):
    """vision_model(model_type) -> the folder of a tiny model that takes images, made once in a run: don't change it."""

    def get(model_type: str) -> Path:
        with FileLock(f"{(folder := shared_folder / f'vision-{model_type}')}.lock"):
            if not folder.exists():
                make_vision_model(folder.with_suffix(".new"), model_type).rename(folder)
        return folder

    return get


@pytest.fixture
def hub(tmp_path_factory, monkeypatch):
    """A stand-in for the Hugging Face Hub on loopback, and empty caches, for this process and those that it starts."""
    from stand_in_hub import serving

    with serving(tmp_path_factory.mktemp("hf_home"), monkeypatch) as served:
        yield served


@pytest.fixture(scope="module")
def mesh():
    """This process as the only rank."""
    from megarl.config import LearnerConfig
    from megarl.learner.mesh import Mesh

    mesh = Mesh(LearnerConfig())
    yield mesh
    mesh.close(last=False)


@pytest.fixture(scope="session")
def run_ranks():
    """run_ranks(program, ranks, *arguments): a Python file as so many ranks; fails with its output, or by its time."""

    def run(program: Path, ranks: int, *arguments: object, seconds: float = 600) -> str:
        command = [sys.executable, Path(__file__).parent / "support/fork_ranks.py", ranks, program, *arguments]
        done = subprocess.run([str(part) for part in command], capture_output=True, text=True, timeout=seconds)
        assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-6000:]
        return done.stdout

    return run


def pytest_addoption(parser):
    parser.addoption("--require-programs", action="store_true", help="fail a test that lacks what it `needs`")


def pytest_runtest_setup(item):
    for mark in item.iter_markers("needs"):
        missing = [name for name in mark.args if not shutil.which(name)]
        missing += ["root"] * (mark.kwargs.get("root", False) and os.geteuid() != 0)
        if missing:
            end = pytest.fail if item.config.getoption("require_programs") else pytest.skip
            end(f"needs {', '.join(missing)}; `make programs` installs the programs")


def pytest_configure(config):
    """A test that starts processes says so by its mark, or fails: `make test-fast` runs those that don't."""
    starts = {"subprocess.Popen", "os.fork", "os.posix_spawn"}
    config.running = None  # the test whose setup, call or teardown this is

    def watch(event, arguments):
        item = config.running
        if event in starts and item and os.getpid() == ours and not MAY_START & {m.name for m in item.iter_markers()}:
            raise AssertionError(f"{item.nodeid} starts a process ({arguments[:2]}): mark it pytest.mark.processes")

    ours = os.getpid()
    sys.addaudithook(watch)
    held = contextlib.ExitStack()
    held.enter_context(forks.serving())
    config.add_cleanup(held.close)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep modules and tests out of garbage collections, of which Megatron asks for several with each checkpoint."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


MAY_START = {"processes", "launch"}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    item.config.running, servers = item, os.environ[forks.FOLDER]
    if item.get_closest_marker("fresh"):
        os.environ[forks.FOLDER] = "0"
    try:
        return (yield)
    finally:
        item.config.running, os.environ[forks.FOLDER] = None, servers
