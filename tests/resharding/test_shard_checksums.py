"""Checksums add up over any sharding, and change with any bit and any misplaced slice."""

import itertools

import pytest
import torch

from megarl.resharding import checksum
from megarl.resharding.boxes import Box
from megarl.resharding.checksum import BITS, Checksums, totals

WHOLE = Box(range(4), range(6), range(10))


@pytest.fixture(params=[torch.bfloat16, torch.float32])
def values(request):
    return torch.randn(WHOLE.shape, generator=torch.Generator().manual_seed(0)).to(request.param)


def of_shards(values, boxes):
    checksums = Checksums()
    for box in boxes:
        checksums.add("w", box, lambda part: values[part.within(WHOLE)], values.device)
    return checksums.take()


def total(values, boxes=(WHOLE,)):
    return totals(of_shards(values, boxes))["w"]


def test_any_cut_and_any_chunk_size_give_the_same_total(values, monkeypatch):
    expected = total(values)
    for chunk, axis, count in itertools.product((7, 25, 130), range(3), (2, 3)):
        monkeypatch.setitem(checksum.CHUNK, "cpu", chunk)
        assert total(values, [WHOLE.part(axis, i, count) for i in range(count)]) == expected
    assert total(values.transpose(1, 2).contiguous().transpose(1, 2)) == expected


def test_a_cpu_computes_what_a_gpu_does(values, monkeypatch):
    expected = total(values)
    monkeypatch.setattr(torch.Tensor, "is_cpu", False, raising=False)
    assert total(values) == expected


def test_every_bit_counts(values):
    expected, bits = total(values), values.view(BITS[values.element_size()])
    for bit in range(8 * values.element_size()):
        mask = torch.ones((), dtype=bits.dtype) << bit
        bits[1, 2, 3] ^= mask
        assert total(values) != expected
        bits[1, 2, 3] ^= mask


@pytest.mark.parametrize("axis", range(3))
def test_swapped_halves_are_found(values, axis):
    assert total(values.roll(values.size(axis) // 2, axis)) != total(values)


def test_replicas_count_once_and_must_agree(values):
    assert total(values, [WHOLE, WHOLE]) == total(values)
    assert totals([*of_shards(values, [WHOLE]), *of_shards(values + 1, [WHOLE])]) == {"w": None}


def test_weights_can_be_offloaded_after_their_checksum():
    weight, checksums = torch.nn.Parameter(torch.ones(1, 2, 3)), Checksums()
    checksums.add("weight", Box(range(1), range(2), range(3)), lambda _: weight, weight.device)
    assert checksums.take()[0].value and weight.untyped_storage().resizable()
