"""Freed memory goes back, in every process, and what is held is recorded."""

import os
import random
import subprocess
import sys

import psutil
import pytest
import torch

from megarl.config import load_config
from megarl.monitoring.logger import RunLog
from megarl.rewards.pool import RewardPool
from megarl.runtime import memory
from megarl.runtime.machine import has_bf16_products
from megarl.runtime.memory import GIB, give_back, memory_of_ranks


def resident() -> float:
    return psutil.Process().memory_info().rss / GIB


def fragment() -> list[torch.Tensor]:
    """As a step does: blocks of many sizes, of which every other one is freed again before some small ones stay."""
    random.seed(0)
    blocks = [torch.ones(random.randint(20_000, 200_000)) for _ in range(1500)]
    return blocks[::50]


def test_what_a_step_freed_is_given_back():
    give_back()
    before = resident()
    kept = fragment()
    after_step = resident()
    give_back()
    assert after_step - before > 0.2, "nothing was kept back here, so giving back would prove nothing"
    assert resident() - before < 0.05
    assert all(block.min() == 1 for block in kept)


def test_little_freed_memory_may_stay_for_the_next_phase():
    give_back()
    before = resident()
    kept = fragment()
    give_back(above=64 * GIB)
    assert resident() - before > 0.2
    give_back(above=GIB // 8)
    assert resident() - before < 0.05 and len(kept) == 30


def test_a_phase_gives_back_what_it_freed_beyond_the_spare_memory(tmp_path):
    with RunLog(load_config("quickstart", [f"run.dir={tmp_path}"]), leads=False) as log:
        give_back()
        before = resident()
        with log.phase("update"):
            kept = fragment()
            assert resident() - before > 0.2
        assert resident() - before < 0.05 and len(kept) == 30


@pytest.mark.processes
def test_each_kind_of_process_is_counted_for_itself(mesh, monkeypatch):
    monkeypatch.setattr(memory, "COUNT_PAGES_SECONDS", 1e-3)
    alone = memory_of_ranks(mesh)
    assert alone["memory/rank_max"] == alone["memory/ranks"] > 0.05
    assert alone["memory/engines"] == alone["memory/graders"] == 0
    with RewardPool() as graders:
        graders.check()
        both = memory_of_ranks(mesh)
    assert both["memory/graders"] > 0.01 and both["memory/engines"] == 0
    assert both["memory/rank_peak"] >= resident() - 0.05


NEW_SHAPES = """
import psutil, torch
from megarl.runtime.memory import limit_kernel_caches

limit_kernel_caches()
weight = torch.ones(64, 64, dtype=torch.bfloat16, requires_grad=True)
for rows in range(500, 900):
    (torch.ones(rows, 64, dtype=torch.bfloat16, requires_grad=True) @ weight).sum().backward()
    print(psutil.Process().memory_info().rss)
"""


@pytest.mark.processes
@pytest.mark.skipif(not has_bf16_products(), reason="oneDNN has no bf16 GEMMs on this CPU")
def test_bf16_gemms_of_ever_new_shapes_stop_taking_memory():
    def growth(**variables):
        clean = {name: value for name, value in os.environ.items() if name not in memory.KERNEL_CACHES}
        held = subprocess.check_output([sys.executable, "-c", NEW_SHAPES], env=clean | variables).split()
        return int(held[-1]) - int(held[100])

    assert growth() < growth(**dict.fromkeys(memory.KERNEL_CACHES, "1024")) / 5  # the libraries' default
