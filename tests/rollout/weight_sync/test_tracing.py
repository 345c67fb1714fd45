"""A loader that only copies is replayed from its trace; any other gets its tensor whole."""

import pytest
import torch

from megarl.resharding.boxes import Box
from megarl.rollout.weight_sync.tracing import storage_key, trace

WHOLE = Box(range(4), range(6), range(8))
NAME = "model.layers.0.mlp.experts.*.up_proj.weight"


def padded(param, expert, tensor):
    param[expert, :3, :8].copy_(tensor[3:])
    param[expert, 3:].fill_(0)


COPYING = {
    "columns": lambda param, expert, tensor: param[expert, 2:, 4:].copy_(tensor[:, 2:6]),
    "transposed": lambda param, expert, tensor: param[expert, :, :3].copy_(tensor[3:].t().contiguous()),
    "some experts": lambda param, expert, tensor: expert < 2 or param[expert - 2, :6].copy_(tensor),
    "padded": padded,
}
COMPUTING = {
    "scaled": lambda param, expert, tensor: param[expert, :6].copy_(2 * tensor),
    "every other row": lambda param, expert, tensor: param[expert, :3].copy_(tensor[::2]),
    "every other expert": lambda param, expert, tensor: expert % 2 or param[expert // 2, :6].copy_(tensor),
    "changed afterwards": lambda param, expert, tensor: param[expert, :6].copy_(tensor).add_(1),
    "rounded": lambda param, expert, tensor: param[expert, :6].copy_(tensor.bfloat16()),
    "by its values": lambda param, expert, tensor: param[expert, :6].copy_(tensor).sum().item() + tensor.max().item(),
}


def traced(loader, whole=WHOLE):
    param = torch.zeros(4, 8, 8)

    def load(tensors):
        for name, tensor in tensors:
            loader(param, int(name.split(".")[5]), tensor)

    route = trace(load, NAME, whole, (6, 8), torch.float32, {storage_key(param): "w"})
    assert not param.any(), "tracing wrote to the parameter"
    return route


@pytest.mark.parametrize("kind", COPYING)
def test_replaying_the_trace_writes_what_the_loader_does(kind):
    route, values = traced(COPYING[kind]), torch.randn(WHOLE.shape)
    expected, found = torch.zeros(2, 4, 8, 8)
    for expert, tensor in enumerate(values):
        COPYING[kind](expected, expert, tensor)
    ((name, offset, strides),) = route.targets
    found = found.clone()
    found.as_strided(route.box.shape, strides, offset).copy_(values[route.box.within(WHOLE)])
    assert name == "w" and expected.any() and torch.equal(found, expected)


@pytest.mark.parametrize("kind", COMPUTING)
def test_a_loader_that_does_more_than_copy_gets_the_whole_tensor(kind):
    route = traced(COMPUTING[kind])
    assert (route.box, route.targets, route.parameters) == (WHOLE, [], {"w"})


def halves_of_sections(param, expert, tensor):
    param[expert, :1].copy_(tensor[1:2])
    param[expert, 1:3].copy_(tensor[4:])


@pytest.mark.parametrize("loader", [halves_of_sections, COPYING["columns"]])
def test_each_section_of_a_tensor_has_its_own_route(loader):
    values, expected, found = torch.randn(WHOLE.shape), torch.zeros(4, 8, 8), torch.zeros(4, 8, 8)
    for expert, tensor in enumerate(values):
        loader(expected, expert, tensor)
    for rows in (range(2), range(2, 6)):
        route = traced(loader, section := WHOLE.along(1, rows))
        ((_, offset, strides),) = route.targets
        assert route.box & section == route.box
        found.as_strided(route.box.shape, strides, offset).copy_(values[route.box.within(WHOLE)])
    assert torch.equal(found, expected)
    with pytest.raises(ValueError, match="does more than copy .*up_proj"):
        traced(COMPUTING["scaled"], section)


def test_a_worker_that_writes_zeros_needs_nothing():
    route = traced(lambda param, expert, tensor: param[expert, :6].copy_(torch.zeros_like(tensor)))
    assert (route.box, route.parameters) == (None, {"w"})
