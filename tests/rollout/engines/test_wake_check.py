"""The warning before engines wake on a GPU that has too little free memory."""

import pytest
import torch

from megarl.rollout.placement import WakeCheck
from megarl.runtime.memory import GIB


@pytest.mark.parametrize(("free", "warns"), [(36, False), (34, True)])
def test_engines_need_what_their_first_sleep_has_freed(free, warns, monkeypatch, capsys):
    readings = iter([43, 78, free])
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda: (next(readings) * GIB, 79 * GIB))
    check = WakeCheck(3, torch.device("cuda"))
    check.before_sleep()
    check.after_sleep()
    check.before_wake()
    said = capsys.readouterr().err
    assert "rank 3's GPU has 34.0 GiB free, and its engines need 35.0 to wake" in said if warns else not said


def test_weights_that_leave_after_the_sync_count_as_free(monkeypatch, capsys):
    readings = iter([43, 78, 30])
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda: (next(readings) * GIB, 79 * GIB))
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda: 6 * GIB)
    check = WakeCheck(0, torch.device("cuda"))
    check.before_sleep()
    check.after_sleep()
    check.before_wake(will_offload_weights=True)
    assert not capsys.readouterr().err


def test_nothing_is_read_without_a_gpu(monkeypatch, capsys):
    monkeypatch.delattr(torch.cuda, "mem_get_info")
    check = WakeCheck(0, torch.device("cpu"))
    check.before_sleep()
    check.after_sleep()
    check.before_wake()
    assert not capsys.readouterr().err
