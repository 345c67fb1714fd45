"""A rank waits for the workers that read its inbox, but not for ever."""

from types import SimpleNamespace

import pytest
import torch

from megarl.rollout.weight_sync import inbox as module
from megarl.rollout.weight_sync.inbox import Inbox, InboxReader
from megarl.rollout.weight_sync.transfer import WeightTransferError

CPU = torch.device("cpu")


def test_stuck_workers_share_one_deadline_and_learn_that_they_were_dropped(monkeypatch):
    inbox = Inbox(16, CPU, range(3), pinned=False)
    quick, *stuck = readers = [InboxReader(address, CPU) for address in inbox.addresses.values()]
    inbox.opened()
    inbox.filled(0, range(3))
    for reader in readers:
        reader.wait(0)
    quick.done()
    clock, poll = SimpleNamespace(now=0.0), module.select.poll

    def simulated_poll():
        def wait(milliseconds):
            events = real.poll(0)
            clock.now += 0 if events else milliseconds / 1000
            return events

        real = poll()
        return SimpleNamespace(register=real.register, poll=wait)

    monkeypatch.setattr(module, "select", SimpleNamespace(poll=simulated_poll, POLLIN=module.select.POLLIN))
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: clock.now))
    inbox.free(2, seconds=150)
    assert clock.now == 150
    for reader in stuck:
        with pytest.raises(WeightTransferError, match="stopped waiting"):
            reader.done()
    inbox.filled(2, range(3))
    quick.wait(2)
    quick.done()
    for end in (*readers, inbox):
        end.close()
