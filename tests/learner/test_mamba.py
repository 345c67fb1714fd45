"""Nemotron's Mamba-2 layers. test_gradients.py and test_layouts.py check the whole model's gradients."""

import pytest
import torch
import torch.nn.functional as F
from transformers import AutoModelForCausalLM

from megarl.config import LearnerConfig
from megarl.learner.conversion.compare import read_by_megarl
from megarl.learner.model import build_model, transformer_config
from megarl.learner.modules.packed import PackedSequences
from megarl.learner.weights import load_hf_weights
from megarl.models.family import architecture, read_hf_config
from megarl.ops import mamba

ENDS = [0, 150, 151, 154, 230]  # longer than two chunks, one token, shorter than the convolution
PACKING = PackedSequences.of(torch.tensor(ENDS).int(), None, torch.device("cpu"))


def token_by_token(x, steps, rates, b, c):
    outputs = []
    for t in range(x.size(1)):
        if t in ENDS:
            state = x.new_zeros(x.size(2), b.size(3), x.size(3))
        b_of_heads, c_of_heads = (part[0, t].repeat_interleave(x.size(2) // b.size(2), 0) for part in (b, c))
        step = steps[0, t, :, None, None]
        state = (step * rates[:, None, None]).exp() * state + step * b_of_heads[..., None] * x[0, t, :, None]
        outputs.append((c_of_heads[..., None] * state).sum(1))
    return torch.stack(outputs)[None]


def sequence_by_sequence(x, weight, bias):
    sequences = (F.pad(x[:, start:end].mT, (3, 0)) for start, end in zip(ENDS, ENDS[1:], strict=False))
    return F.silu(torch.cat([F.conv1d(part, weight[:, None], bias, groups=len(bias)).mT for part in sequences], 1))


def scan_inputs():
    steps, rates = 3 * torch.rand(1, ENDS[-1], 4) ** 4, -torch.tensor([0.01, 0.1, 1.0, 16.0])
    return [torch.randn(1, ENDS[-1], 4, 8), steps, rates, *torch.randn(2, 1, ENDS[-1], 2, 5)]


def convolution_inputs():
    return [torch.randn(1, ENDS[-1], 6), torch.randn(6, 4), torch.randn(6)]


@pytest.mark.parametrize(
    ("function", "definition", "make_inputs"),
    [(mamba.scan, token_by_token, scan_inputs), (mamba.convolve, sequence_by_sequence, convolution_inputs)],
)
def test_packed_sequences_get_the_values_and_gradients_of_the_definition_in_float64(function, definition, make_inputs):
    torch.manual_seed(0)
    inputs = [tensor.clone().requires_grad_() for tensor in make_inputs()]
    exact = [tensor.detach().double().requires_grad_() for tensor in inputs]
    output, expected = function(*inputs, PACKING), definition(*exact)
    noise = torch.randn_like(output)
    actual = [output, *torch.autograd.grad(output, inputs, noise)]
    for ours, reference in zip(actual, [expected, *torch.autograd.grad(expected, exact, noise.double())], strict=True):
        assert (ours - reference).abs().max() < 1e-5 * reference.abs().max()


def test_time_steps_are_not_clamped_at_time_step_min(tiny_model, mesh):
    """A large limit makes the clamp of transformers 5.19 plain. vLLM has none."""
    folder, tokens = tiny_model("nemotron_h", time_step_min=0.09), torch.arange(40) * 7 % 51
    arch = architecture(hf_config := read_hf_config(folder))
    model = build_model(hf_config, transformer_config(hf_config, LearnerConfig(), "fp32"), mesh)
    load_hf_weights(model, arch, mesh, folder)
    logits = AutoModelForCausalLM.from_pretrained(folder, time_step_min=1e-30)(tokens[None]).logits[0, :-1]
    expected = logits.log_softmax(-1).gather(1, tokens[1:, None])[:, 0]
    assert (read_by_megarl(model, arch, mesh, tokens).logprobs - expected).abs().max() < 1e-5
