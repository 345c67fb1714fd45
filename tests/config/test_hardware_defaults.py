"""Unless a config sets them, precision and engines suit the machine, and a resume keeps what its run has chosen."""

import subprocess
import sys
from pathlib import Path

import pytest
import torch
from test_recorded import MINE, begin, resume

from megarl.config import dump_config, load_config


@pytest.fixture
def machine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.yaml").write_text(MINE)

    def with_gpus(count, capability=(9, 0)):
        monkeypatch.setattr(torch.cuda, "is_available", lambda: count > 0)
        monkeypatch.setattr(torch.cuda, "device_count", lambda: count)
        monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: capability)

    return with_gpus


def chosen(config):
    return config.model.precision, config.rollout.engines


@pytest.mark.parametrize(
    ("gpus", "capability", "overrides", "expected"),
    [
        (0, None, "", ("fp32", 1)),
        (0, None, "rollout.engines=auto", ("fp32", 1)),
        (8, (9, 0), "", ("bf16", 8)),
        (8, (7, 5), "", ("fp32", 8)),
        (8, (8, 0), "rollout.tensor_parallel_size=2", ("bf16", 4)),
        (8, (9, 0), "model.precision=fp32 rollout.engines=1", ("fp32", 1)),
        (8, (9, 0), "learner.world_size=2", ("bf16", 2)),
        (8, (9, 0), "learner.world_size=2 rollout.engines=auto", ("bf16", 8)),
        (8, (9, 0), "learner.world_size=2 rollout.placement=disaggregated", ("bf16", 6)),
        (6, (9, 0), "learner.tensor_model_parallel_size=4", ("bf16", 4)),
        (8, (9, 0), "rollout.placement=ray", ("bf16", 1)),
        (1, (9, 0), "rollout.quantization=fp8_per_block recipe.mismatch=token_tis", ("bf16", 1)),
    ],
)
def test_what_is_unset_suits_the_gpus(machine, gpus, capability, overrides, expected):
    machine(gpus, capability)
    assert chosen(load_config("mine.yaml", overrides.split())) == expected


def test_the_engines_of_a_rank_fill_all_nodes(machine, monkeypatch):
    machine(8)
    for name, value in {"RANK": "9", "WORLD_SIZE": "32", "LOCAL_WORLD_SIZE": "8"}.items():
        monkeypatch.setenv(name, value)
    assert chosen(load_config("mine.yaml", ["rollout.tensor_parallel_size=4"])) == ("bf16", 8)


@pytest.mark.parametrize(
    ("before", "now", "expected"),
    [(0, 8, ("fp32", 1)), (4, 8, ("bf16", 4)), (8, 8, ("bf16", 8)), (8, 2, ("bf16", 2)), (8, 0, ("bf16", 1))],
)
def test_a_resume_keeps_its_precision_and_the_engines_that_its_gpus_hold(machine, before, now, expected):
    machine(before)
    begin("mine.yaml")
    machine(now)
    assert chosen(resume("mine.yaml")) == expected
    assert chosen(resume("mine.yaml", "rollout.engines=auto")) == (expected[0], max(now, 1))


@pytest.mark.parametrize(("override", "engines"), [("rollout.engines=4", [4, 4]), ("rollout.engines=auto", [2, 8])])
def test_a_resume_keeps_what_the_user_has_said_about_the_engines(machine, override, engines):
    machine(4)
    begin("mine.yaml", override)
    for gpus, expected in zip((2, 8), engines, strict=True):
        machine(gpus)
        resumed = resume("mine.yaml")
        assert resumed.rollout.engines == expected
        Path("run/config.yaml").write_text(dump_config(resumed))


@pytest.mark.processes
@pytest.mark.skipif(Path("/proc/driver/nvidia").exists(), reason="a machine with CUDA's driver")
def test_without_a_driver_a_config_loads_without_torch(machine):
    code = "import sys, megarl.config; megarl.config.load_config('mine.yaml'); print('torch' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "False\n"
