"""Both implementations of the ops, with tiles and blocks so small that every case needs several.

Where there is a GPU, tensors are made there and the kernels are compiled; elsewhere they are interpreted.
"""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from difficulties import CASES, WIDTHS, implementations

from megarl.ops import linear, linear_loss, sampling_masks, tuning


def pytest_itemcollected(item):
    """Kernels take seconds in the interpreter: the quick look is test_kernels.py, and a case or two of each other.

    This hook gets only this folder's tests, and runs before the tiers are chosen by their marks.
    """
    quick = {
        "test_linear.py": "triton" not in item.name,
        "test_linear_loss.py": "triton" not in item.name,
        "test_logits.py": "triton" not in item.name or "plain" in item.name,
        "test_epilogue.py": "k3 entropy 0.01" in item.name,
    }
    if not quick.get(item.path.name, True):
        item.add_marker(pytest.mark.slow)
    if torch.cuda.is_available():
        item.add_marker(pytest.mark.processes)  # Triton's compiler starts some
    elif "triton" in item.name and not _is_of_the_selection(item):
        item.add_marker(pytest.mark.full)


def _is_of_the_selection(item):
    """Of the many interpreted cases of one test: every difficulty once, with each width in turn; linear's hardest."""
    given = item.callspec.params
    if "width" in given:
        return given["width"] == WIDTHS[CASES.index(given["case"]) % len(WIDTHS)]
    if item.path.name == "test_linear.py" and "case" in given:
        return given["case"] in ("all masked", "sampling masks", "capped, sampling masks")
    return True


@pytest.fixture(params=["torch", "triton"])
def ops(request, monkeypatch):
    """One of the implementations, which the public ops then use too."""
    chosen = implementations()[request.param]
    for module in (linear, linear_loss, sampling_masks):
        monkeypatch.setattr(module, "implementation", lambda tensor: chosen)
    return chosen


@pytest.fixture(autouse=True)
def without_overflow_conditions(monkeypatch):
    """The interpreter computes one for every integer operation, and drops it unless it debugs."""
    from triton.runtime.interpreter import interpreter_builder as builder

    monkeypatch.setattr(builder, "options", replace(builder.options, sanitize_overflow=builder.options.debug))


@pytest.fixture(autouse=True)
def patching_once_per_launch(monkeypatch):
    """The interpreter would patch all of triton.language at each call within a kernel, which takes half its time."""
    from triton.runtime import interpreter

    patch_language, patched_modules = interpreter._patch_lang, set()

    def patch_once(function):
        if id(function.__globals__) in patched_modules:
            return None  # only a launch uses the result
        patched_modules.add(id(function.__globals__))
        scope = patch_language(function)

        def restore():
            scope.restore()
            patched_modules.clear()

        return SimpleNamespace(restore=restore)

    monkeypatch.setattr(interpreter, "_patch_lang", patch_once)


@pytest.fixture(autouse=True)
def device():
    """Where the tensors of a test are made."""
    with torch.device("cuda" if torch.cuda.is_available() else "cpu") as chosen:
        yield chosen


@pytest.fixture
def on_cpu(device):
    """For what is about the CPU's tiles or memory, or needs float64, which the kernels don't take."""
    with torch.device("cpu"):
        yield


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    table = {op: dict(options) for op, options in next(iter(tuning.KERNELS.values())).items()}
    table["logit_stats"]["BLOCK_V"] = table["logit_grad"]["BLOCK_V"] = 16
    table["merge_stats"]["BLOCK_T"] = table["policy_epilogue"]["BLOCK_T"] = 16
    monkeypatch.setattr(tuning, "KERNELS", {name: table for name in tuning.KERNELS})
    tiles = {"forward": (16, 20), "backward": (24, 12), "loss": (32, 53)}
    monkeypatch.setattr(tuning, "TILES", {name: tiles for name in tuning.TILES})
