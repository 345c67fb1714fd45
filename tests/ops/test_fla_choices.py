"""With the GPU lock's packages visible, flash-linear-attention runs its Triton kernels, and tunes them only twice."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from megarl.learner.modules.packed import PackedSequences
from megarl.ops import mamba, recurrent_tree

LOCK = Path(__file__).parents[2] / "requirements-gpu.lock"
PROGRAM = """
import importlib.util, sys
from contextlib import nullcontext
from types import SimpleNamespace
import megarl.learner, torch
from triton.runtime import driver
from triton.runtime.autotuner import Autotuner

utils = SimpleNamespace(get_device_properties=lambda _: {"max_shared_mem": 232448, "multiprocessor_count": 132})
driver.set_active(SimpleNamespace(get_current_target=lambda: SimpleNamespace(backend="cpu", arch=90), utils=utils))
torch.cpu.device = lambda _: nullcontext()
keys = set()
Autotuner.run = lambda tuner, *_, **options: keys.add((tuner.base_fn.__name__, options.get("NB")))
del sys.modules["fla"]  # hidden on a machine without GPUs
from fla.modules.l2norm import l2norm
from fla.ops import backends
from megarl.ops import mamba

for name in ("causal_conv1d_fwd_kernel", "causal_conv1d_bwd_kernel"):  # fla's subclass looks for stored configs first
    type(getattr(sys.modules["fla.modules.conv.triton.kernels"], name).fn).run = Autotuner.run
assert importlib.util.find_spec("tilelang") and backends._DISPATCH_DISABLED
convolve, _ = mamba._kernels()
for blocks in range(1, 6):
    x = torch.zeros(1, 1024 * blocks, 128, requires_grad=True)
    convolve(x, torch.zeros(128, 4))[0].sum().backward()
    l2norm(x.view(-1, 2)).sum().backward()
assert len(keys) == 8 and {blocks for _, blocks in keys} == {1, 2}, keys
"""


@pytest.mark.processes
@pytest.mark.full
def test_no_other_backend_is_chosen_and_lengths_share_their_tuning(tmp_path):
    for pin in LOCK.read_text().split():  # a namespace package stands for each that isn't installed
        if pin.startswith(("tilelang", "flash", "nvidia-cutlass", "causal", "triton-")):
            (tmp_path / pin.partition("==")[0].replace("-", "_")).mkdir()
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("FLA_", "TRITON_INTERPRET"))}
    variables["PYTHONPATH"] = os.pathsep.join([str(Path(sys.prefix, "fla")), str(tmp_path)])
    done = subprocess.run([sys.executable, "-c", PROGRAM], env=variables, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("layout", ["padded", "packed", "tree"])
def test_a_scan_of_too_many_sequences_is_split_without_changing_its_results(monkeypatch, layout):
    ends = torch.tensor([0, 200, 270, 340, 341, 345, 350], dtype=torch.int32)
    prefix = torch.tensor([-1, 0, 0, 1, 2, 0]) if layout == "tree" else None
    rows, packed = (5, None) if layout == "padded" else (1, PackedSequences.of(ends, prefix, torch.device("cpu")))
    generator, scan, counts = torch.Generator().manual_seed(0), mamba.chunk_simple_gla, []
    x, steps, b, c = (
        torch.rand(rows, 350 // rows, *shape, generator=generator) for shape in [(2, 4), (2,), *[(1, 3)] * 2]
    )

    def counted(q, *arguments, **options):
        counts.append(len(q) if packed is None else len(options["cu_seqlens"]) - 1)
        return scan(q, *arguments, **options)

    def results():
        leaves = [tensor.clone().requires_grad_() for tensor in (x, steps, -torch.ones(2) / 64, b, c)]
        output = mamba.scan(*leaves, packed)
        return output, *torch.autograd.grad(output.square().sum(), leaves)

    monkeypatch.setattr(mamba, "chunk_simple_gla", counted)
    expected = results()
    assert max(counts) > 1
    counts.clear()
    monkeypatch.setattr(recurrent_tree, "MAX_SCANS", 3 if layout == "tree" else 5)  # of two heads
    torch.testing.assert_close(results(), expected)
    assert max(counts) == recurrent_tree.MAX_SCANS // 2
