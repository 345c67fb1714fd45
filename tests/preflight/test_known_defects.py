"""A run doesn't start with a library that is known to give wrong gradients on its GPUs."""

import pytest
import torch

from megarl.config import load_config
from megarl.loop.preflight import machine
from megarl.runtime.libraries import known_defects
from megarl.types import UserError


def test_blackwell_refuses_the_cublas_that_torch_pins_until_the_advice_is_followed(monkeypatch):
    installed, capability, config = {"nvidia-cublas": "13.1.1.3"}, [9, 0], load_config("quickstart", [])
    monkeypatch.setattr(known_defects, "package_versions", lambda _: installed)
    monkeypatch.setattr(machine, "usable_gpus", lambda: 1)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: capability)
    machine.check_packages(config, "sft")
    capability[0] = 10
    with pytest.raises(UserError, match="nvidia-cublas 13.1.1.3 may give wrong gradients on Blackwell") as refusal:
        machine.check_packages(config, "sft")
    installed["nvidia-cublas"] = str(refusal.value).rpartition("==")[2]
    machine.check_packages(config, "sft")
