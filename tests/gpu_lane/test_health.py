"""A node's health check, on emulated GPUs."""

import emulated_gpu
import pytest

from megarl.commands import doctor_parts
from megarl.run.supervision.health import fault_of_node

pytestmark = [pytest.mark.processes, pytest.mark.full]


def test_a_node_is_healthy_while_it_has_all_its_gpus(emulated, tmp_path, monkeypatch):
    for name, value in emulated_gpu.node(2, tmp_path).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr("megarl.run.supervision.health.RETRY_SECONDS", 0)
    assert fault_of_node(2, "") is None
    assert fault_of_node(3, "").endswith("only 2 of its 3 GPUs are usable")


def test_the_doctor_launches_a_kernel(emulated, tmp_path, monkeypatch):
    for name, value in emulated_gpu.node(1, tmp_path).items():
        monkeypatch.setenv(name, value)
    assert doctor_parts.token_losses().severity == "ok"
    monkeypatch.setattr(doctor_parts, "KERNEL_TRIAL", "raise RuntimeError('Failed to find C compiler')")
    assert "Failed to find C compiler" in doctor_parts.token_losses().message
