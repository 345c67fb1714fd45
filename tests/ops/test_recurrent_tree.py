"""On a prefix tree, the recurrent kernels give each token what they give it in its whole context."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from megarl.batches import recurrent_paths
from megarl.batches.prefix_tree import paths
from megarl.batches.recurrent_paths import HANDOVER_TOKENS, convolution_paths, scan_paths
from megarl.learner.modules.packed import PackedSequences
from megarl.ops import delta_rule, mamba
from megarl.ops.recurrent_tree import run_recurrent

# (tokens, the segment that they continue). Two handovers in a row, both within a chunk; branches that are shorter than
# the convolution; and a second root that is too short to be handed over.
TREE = ((300, -1), (1, 0), (2, 1), (290, 1), (70, 3), (1, 3), (40, 0), (2, -1), (1, 7), (5, 7), (1, 8), (2, 8))


def packed_of(segments):
    lengths, prefix = torch.tensor(segments).T.contiguous()
    return PackedSequences.of(F.pad(lengths.cumsum(0), (1, 0)).int(), prefix, torch.device("cpu"))


def random_tree(seed):
    rng = np.random.default_rng(seed)
    return [(int(rng.choice([1, 2, 3, 70, 300])), int(rng.integers(-1, segment))) for segment in range(14)]


def delta_net(packed, *streams):
    return run_recurrent(delta_rule.chunk_gated_delta_rule, packed, streams)


def delta_net_by_token(q, k, v, g, beta):
    state, outputs = q.new_zeros(*k.shape[1:], v.size(2)), []
    for query, key, value, decay, rate in zip(q, k, v, g, beta, strict=True):
        state = decay.exp()[:, None, None] * state
        state = state + key[..., None] * (rate[:, None] * (value - (key[..., None] * state).sum(1)))[:, None]
        outputs.append((query[..., None] * state).sum(1) / q.size(2) ** 0.5)
    return torch.stack(outputs)


def delta_net_inputs(tokens):
    q, k = F.normalize(torch.randn(2, 1, tokens, 2, 5), dim=-1)
    return [q, k, torch.randn(1, tokens, 2, 3), -torch.rand(1, tokens, 2) / 100, torch.rand(1, tokens, 2) / 8], []


def mamba_scan(packed, x, steps, b, c, rates):
    return mamba.scan(x, steps, rates, b, c, packed)


def mamba_by_token(x, steps, b, c, rates):
    decays = (steps * rates).cumsum(0)
    weights = (decays.T[:, :, None] - decays.T[:, None]).exp().tril() * (c[:, 0] @ b[:, 0].T)
    return (weights @ (x * steps[..., None]).transpose(0, 1)).transpose(0, 1)


def mamba_inputs(tokens):
    streams = [torch.randn(1, tokens, 2, 3), torch.rand(1, tokens, 2), *torch.randn(2, 1, tokens, 1, 5)]
    return streams, [-torch.tensor([0.002, 0.1])]


def convolution(packed, x, weight, bias):
    return mamba.convolve(x, weight, bias, packed)


def convolution_by_torch(x, weight, bias):
    return F.silu(F.conv1d(F.pad(x.T, (3, 0)), weight[:, None], bias, groups=len(bias))).T


def convolution_inputs(tokens):
    return [torch.randn(1, tokens, 6)], [torch.randn(6, 4), torch.randn(6)]


KERNELS = {
    "delta rule": (delta_net, delta_net_by_token, delta_net_inputs),
    "Mamba": (mamba_scan, mamba_by_token, mamba_inputs),
    "convolution": (convolution, convolution_by_torch, convolution_inputs),
}


def largest_error(kernel, segments):
    """Of the output and of any gradient, against each segment's whole context in float64."""
    (on_tree, definition, make_inputs), packed = KERNELS[kernel], packed_of(segments)
    torch.manual_seed(0)
    streams, parameters = make_inputs(int(packed.ends[-1]))
    inputs = [x.clone().requires_grad_() for x in (*streams, *parameters)]
    exact = [x.double().requires_grad_() for x in (*streams, *parameters)]
    parts = []
    for segment, (tokens, _) in enumerate(segments):
        context = paths(packed.ends, packed.prefix, torch.tensor([segment]))
        parts.append(definition(*(x[0, context] for x in exact[: len(streams)]), *exact[len(streams) :])[-tokens:])
    output, expected = on_tree(packed, *inputs)[0], torch.cat(parts)
    noise = torch.randn_like(output)
    computed = [output, *torch.autograd.grad(output, inputs, noise)]
    references = [expected, *torch.autograd.grad(expected, exact, noise.double())]
    return max(
        float((x - y).detach().abs().max() / y.detach().abs().max()) for x, y in zip(computed, references, strict=True)
    )


@pytest.mark.parametrize("segments", [TREE, random_tree(0)], ids=["chosen", "random"])
@pytest.mark.parametrize("kernel", KERNELS)
def test_values_and_gradients_are_those_of_whole_contexts_in_float64(kernel, segments):
    assert largest_error(kernel, segments) < 1e-5


@pytest.mark.parametrize("kernel", ["delta rule", "Mamba"])
def test_a_state_that_restarts_at_a_branch_fails(kernel, monkeypatch):
    scanned = recurrent_paths._scanned
    monkeypatch.setattr(
        recurrent_paths, "_scanned", lambda *tree: (path._replace(initial_state=None) for path in scanned(*tree))
    )
    assert largest_error(kernel, TREE) > 0.1


@pytest.mark.parametrize("seed", range(20))
def test_each_token_is_computed_once_after_little_context_and_no_call_exceeds_the_tree(seed):
    packed = packed_of(random_tree(seed))
    tokens, calls = int(packed.ends[-1]), scan_paths(packed.ends, packed.prefix)
    scanned = [path for call in calls for path in call]
    for of_kernel, most in ((scanned, HANDOVER_TOKENS - 1), (convolution_paths(packed.ends, packed.prefix, 3), 3)):
        assert sorted(slot for path in of_kernel for slot in path.tokens[path.repeated :].tolist()) == [*range(tokens)]
        assert max(path.repeated for path in of_kernel) <= most
    known_states = {None}
    for call in calls:
        assert sum(len(path.tokens) for path in call) <= tokens
        assert {path.initial_state for path in call} <= known_states
        known_states |= {path.final_state for path in call}


def test_a_deep_tree_of_short_turns_takes_few_calls():
    """200 turns of 10 tokens, each with a branch."""
    packed = packed_of([(10, parent) for turn in range(200) for parent in (max(2 * turn - 2, -1), 2 * turn)])
    calls = scan_paths(packed.ends, packed.prefix)
    assert max(call[0].depth for call in calls) == 2000 // 260 and len(calls) <= 16
    unshared = sum(10 * turn + 20 for turn in range(200))
    assert sum(len(path.tokens) for call in calls for path in call) < unshared / 6


def test_a_layer_saves_its_inputs_and_the_states_that_are_handed_over():
    packed, saved = packed_of([(300, -1), *[(2, 0)] * 50]), []
    streams = [x.requires_grad_() for x in delta_net_inputs(400)[0]]
    with torch.autograd.graph.saved_tensors_hooks(lambda x: saved.append(x.numel()) or x, lambda x: x):
        delta_net(packed, *streams)
    assert sum(saved) == sum(x.numel() for x in streams) + 2 * 5 * 3
