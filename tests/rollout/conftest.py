"""What the engines' tests share."""

from contextlib import contextmanager

import pytest

from megarl.rollout.weight_sync.sender import Sender


def flipped_bit(pack, slices, buffer):
    pack(slices)
    buffer[slices[0].offset] ^= 1


def dropped_slice(pack, slices, buffer):
    buffer[slices[0].offset : slices[0].offset + 4 * slices[0].box.numel] = 0  # it may hold the last sync's values
    pack(slices[1:])


def swapped_slices(pack, slices, buffer):
    k, v, *others = slices
    pack([k._replace(offset=v.offset), v._replace(offset=k.offset), *others])


@pytest.fixture(params=[flipped_bit, dropped_slice, swapped_slices])
def fault(request):
    """What may go wrong between a rank's shard and an engine, for `in_transit`."""
    return request.param


@pytest.fixture
def in_transit(monkeypatch):
    """With in_transit(fault): fault(pack, slices, buffer) packs the first round that has layer 1's k_proj.weight, with
    that and v_proj.weight as the first slices."""
    original, first = Sender._pack, [f"model.layers.1.self_attn.{part}_proj.weight" for part in "kv"]

    @contextmanager
    def changing(fault):
        pending = [fault]

        def pack(sender, source, slices, buffer, clock):
            chosen = [next((one for one in slices if one.tensor == name), None) for name in first]
            if not (pending and all(chosen)):
                return original(sender, source, slices, buffer, clock)
            ordered = [*chosen, *(one for one in slices if one not in chosen)]
            pending.pop()(lambda some: original(sender, source, some, buffer, clock), ordered, buffer)

        with monkeypatch.context() as patch:
            patch.setattr(Sender, "_pack", pack)
            yield
        assert not pending, "the fault never happened"

    return changing
