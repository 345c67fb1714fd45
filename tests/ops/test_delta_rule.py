"""The functions of a gated delta net against their definitions, token by token in float64."""

import pytest
import torch
import torch.nn.functional as F

from megarl.ops.delta_rule import CHUNK, causal_conv1d, chunk_gated_delta_rule

LENGTHS = [CHUNK + 9, 1, 2, CHUNK, 2 * CHUNK + 1]  # some shorter than the convolution
ENDS = torch.tensor([0, *LENGTHS], dtype=torch.int32).cumsum(0)


def recurrence(q, k, v, g, beta):
    state, outputs = q.new_zeros(q.size(2), k.size(3), v.size(3)), []
    for query, key, value, decay, rate in zip(q[0], k[0], v[0], g[0], beta[0], strict=True):
        state = state * decay.exp()[:, None, None]
        error = value - torch.einsum("hkv,hk->hv", state, key)
        state = state + torch.einsum("h,hk,hv->hkv", rate, key, error)
        outputs.append(torch.einsum("hkv,hk->hv", state, query) / q.size(3) ** 0.5)
    return torch.stack(outputs)[None]


def random(*shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(sum(shape)))


def assert_same_with_gradients(found, expected, inputs):
    weights = random(*found.shape)
    ours, theirs = ([out, *torch.autograd.grad((out * weights).sum(), inputs)] for out in (found, expected))
    for one, other in zip(ours, theirs, strict=True):
        assert (one - other).abs().max() < 1e-5 * other.abs().max()


@pytest.mark.parametrize("decay", [0.02, 20.0], ids=["long memory", "short memory"])
def test_packed_sequences_follow_the_delta_rule_each_from_an_empty_state(decay):
    q, k = F.normalize(random(2, 1, sum(LENGTHS), 2, 8), dim=-1)
    g, beta = random(2, 1, sum(LENGTHS), 2).sigmoid()
    inputs = [x.clone().requires_grad_() for x in (q, k, random(1, sum(LENGTHS), 2, 4), -decay * g, beta)]
    expected = torch.cat([recurrence(*x) for x in zip(*(x.double().split(LENGTHS, 1) for x in inputs), strict=True)], 1)
    assert_same_with_gradients(chunk_gated_delta_rule(*inputs, cu_seqlens=ENDS)[0], expected, inputs)


def test_the_convolution_sees_no_token_of_the_sequence_before():
    x, weight = random(1, sum(LENGTHS), 6).requires_grad_(), random(6, 4).requires_grad_()
    alone = [F.conv1d(F.pad(one.mT, (3, 0)), weight[:, None], groups=6).mT for one in x.split(LENGTHS, 1)]
    assert_same_with_gradients(causal_conv1d(x, weight, cu_seqlens=ENDS)[0], F.silu(torch.cat(alone, 1)), [x, weight])
