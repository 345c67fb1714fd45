"""Rotary embeddings against products of complex numbers in float64."""

import os
import subprocess
import sys

import pytest
import torch
from torch._dynamo.utils import counters

from megarl.ops import rotary


def inputs(tokens, frequencies, dtype):
    generator = torch.Generator().manual_seed(tokens)
    query, key = (torch.randn(tokens, heads, 16, generator=generator).to(dtype) for heads in (4, 2))
    positions = torch.randint(32000, (tokens, 1), generator=generator)
    return query, key, positions, 10000 ** -(torch.arange(frequencies) / frequencies)


def exact(x, positions, inv_freq):
    half = len(inv_freq)
    turn = torch.exp(1j * (positions.float() * inv_freq).double())[:, None]  # models round the angle to float32
    turned = torch.complex(x[..., :half].double(), x[..., half : 2 * half].double()) * turn
    return torch.cat([turned.real, turned.imag, x[..., 2 * half :]], dim=-1)


@pytest.mark.parametrize("frequencies", [8, 2])
def test_values_and_gradients_are_those_of_complex_products(frequencies):
    query, key, positions, inv_freq = inputs(37, frequencies, torch.float64)
    pair = query.requires_grad_(), key.requires_grad_()
    found = rotary.rotate(*pair, rotary.Angles.of(positions, inv_freq, torch.float64))
    expected = tuple(exact(x, positions, inv_freq) for x in pair)
    gradients = [torch.randn_like(x) for x in pair]
    torch.testing.assert_close(found, expected, atol=1e-6, rtol=0)
    torch.testing.assert_close(
        torch.autograd.grad(found, pair, gradients), torch.autograd.grad(expected, pair, gradients), atol=1e-6, rtol=0
    )


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.fresh
def test_the_compiled_kernel_is_right_and_no_new_length_compiles_it_again():
    """In a process of its own: a learner on the CPU turns torch.compile off, and the tests have no compiler."""
    done = subprocess.run([sys.executable, __file__], env=os.environ | {"CXX": "c++"}, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


if __name__ == "__main__":
    for tokens, needs_gradient in ((37, True), (512, False), (4, True), (16, False)):
        query, key, positions, inv_freq = inputs(tokens, 8, torch.bfloat16)
        angles = rotary.Angles.of(positions, inv_freq, torch.bfloat16)
        with torch.no_grad():
            found = rotary.compiled_pair(query.requires_grad_(needs_gradient), key, *angles, inverse=False)
        for rotated, x in zip(found, (query, key), strict=True):
            expected = exact(x.detach(), positions, inv_freq)
            assert (rotated - expected).norm() < 2**-8 * expected.norm()
    assert counters["stats"]["unique_graphs"] == 1
