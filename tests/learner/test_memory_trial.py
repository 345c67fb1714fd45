"""The trial of SFT's and DPO's micro-batch runs no pass that doesn't fit, and says which rows may not."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from megarl.config import load_config
from megarl.learner.checks import memory_trial
from megarl.loop import offline
from megarl.runtime.memory import GIB

BYTES_PER_TOKEN = 2**22


@pytest.fixture
def config(monkeypatch):
    monkeypatch.setattr(offline, "token_limits", lambda *_: SimpleNamespace(sequence=16384))
    return load_config("quickstart", ["learner={}"])


@pytest.mark.parametrize("room_in_tokens", [2500, 3500, 7000, 100_000])
def test_no_pass_exceeds_the_memory(config, monkeypatch, room_in_tokens):
    room, passes = room_in_tokens * BYTES_PER_TOKEN + GIB, []

    def peak_bytes(learner, tokens, sequence):
        passes.append(tokens)
        return tokens * BYTES_PER_TOKEN

    monkeypatch.setattr(memory_trial, "_peak_bytes", peak_bytes)
    monkeypatch.setattr(memory_trial, "has_room_for", lambda size: size <= room)
    monkeypatch.setattr(memory_trial, "trial_learner", nullcontext)
    mesh = SimpleNamespace(device=SimpleNamespace(type="cuda"), gather=lambda value: [value])
    tokens = offline.settle_micro_batch(SimpleNamespace(config=config, mesh=mesh, arch=SimpleNamespace(experts=None)))
    assert max(passes) <= room_in_tokens
    assert min(room_in_tokens * 0.6, 16384) <= tokens <= room_in_tokens


def test_rows_beyond_the_proven_size_are_warned_of(config):
    assert offline.risk_of_long_rows(config, 16384) is None
    assert "learner.recompute=full, or start a run with data.max_sequence_tokens=6144" in offline.risk_of_long_rows(
        config, 6144
    )
