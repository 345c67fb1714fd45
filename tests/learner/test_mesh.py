"""Which GPU a rank takes, by functions of plain values, and what a layout leaves behind."""

import os
import socket

import pytest
import torch

from megarl.config import LearnerConfig
from megarl.learner.mesh import Mesh, check_devices, device_index
from megarl.types import UserError


@pytest.mark.parametrize(("local_rank", "visible", "index"), [(0, 1, 0), (3, 8, 3), (3, 1, 0), (1, 2, 1)])
def test_a_rank_takes_the_gpu_of_its_number_or_the_only_one_it_sees(local_rank, visible, index):
    assert device_index(local_rank, visible) == index


def test_a_rank_without_a_gpu_of_its_own_is_refused():
    with pytest.raises(UserError, match="LOCAL_RANK=2, but only 2 GPUs are visible"):
        device_index(2, 2)
    with pytest.raises(UserError, match="ranks 1 and 2 have the same GPU"):
        check_devices(["a", "b", "b"])
    check_devices(["a", "b"])


def test_the_threads_of_a_layout_end_with_it():
    left = []
    for _ in range(2):
        Mesh(LearnerConfig()).close(last=False)
        left.append(len(os.listdir("/proc/self/task")))
    assert left[1] <= left[0]


def test_a_rank_whose_torchrun_has_ended_elsewhere_does_not_wait_for_it(monkeypatch):
    with socket.socket() as bound:  # and nobody listens
        bound.bind(("127.0.0.1", 0))
        address = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(bound.getsockname()[1])}
        for name, value in {"RANK": "1", "WORLD_SIZE": "2", "TORCHELASTIC_USE_AGENT_STORE": "True", **address}.items():
            monkeypatch.setenv(name, value)
        monkeypatch.setattr("megarl.runtime.distributed.rendezvous.START_SECONDS", 1)
        monkeypatch.setattr(torch.distributed, "is_initialized", lambda: False)
        with pytest.raises(UserError, match="torchrun has ended on 127.0.0.1; its output says why"):
            Mesh(LearnerConfig())
