"""The ops as release a33da4c offered them, against torch in float64."""

import pytest
import torch
from difficulties import seeded

from megarl._compat import logprob as restored

START, VALID, TEMPERATURE = 100, 21, 0.7  # of 26 columns


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("valid", [VALID, 0])
def test_linear_stats_are_those_of_the_logits_without_padding(ops, monkeypatch, dtype, valid):
    from megarl.ops.kernels import linear_stats

    monkeypatch.setattr(restored, "implementation", lambda tensor: ops)
    monkeypatch.setattr(restored, "tile", lambda direction, device: (3, 8))
    hidden, weight = (torch.randn(rows, 8, generator=seeded(rows)).to(dtype) for rows in (5, 26))
    targets = torch.tensor([0, 20, 9, 21, -1]) + START  # the last two are in other slices
    stats = linear_stats(hidden, weight, targets, START, valid, 1 / TEMPERATURE)
    expected = torch.tensor([-torch.inf, 0, 0, -torch.inf]).repeat(5, 1).double()
    if valid:
        logits = hidden.double() @ weight.double()[:valid].T
        u = (logits - logits.amax(1, keepdim=True)) / TEMPERATURE
        expected[:, :3] = torch.stack([logits.amax(1), u.exp().sum(1), (u.exp() * u).sum(1)], 1)
        expected[:3, 3] = logits[[0, 1, 2], [0, 20, 9]]
    torch.testing.assert_close(stats, expected.float())


@pytest.mark.parametrize("masks", [False, True])
def test_rows_that_are_not_kept_and_padded_columns_count_for_nothing(ops, masks):
    logits = torch.randn(4, 26, generator=seeded(0))
    targets, keep = torch.tensor([0, 20, 9, 3]), torch.tensor([True, not masks, True, True])
    exact = logits.double().requires_grad_()
    log_p = (exact[:, :VALID] / TEMPERATURE).log_softmax(1)
    expected = log_p[range(4), targets] * keep, -(log_p.exp() * log_p).sum(1) * keep
    (2 * expected[0] + 3 * expected[1]).sum().backward()
    logits[~keep], logits[:, VALID:] = torch.nan, torch.nan
    given = (logits, targets + START, keep if masks else None)

    stats = ops.logit_stats(*given, START, valid=VALID, inv_temperature=1 / TEMPERATURE)
    logprob, entropy, log_s = ops.normalise(stats, given[2], 1 / TEMPERATURE)
    slopes = torch.full((4,), 2.0), torch.full((4,), 3.0)
    grad = ops.logit_grad(*given, stats[:, 0], log_s, entropy, *slopes, START, VALID, 1 / TEMPERATURE, logits)

    assert grad is logits and stats[~keep].tolist() == [[-torch.inf, 0, 0, -torch.inf]] * masks
    torch.testing.assert_close((logprob, entropy, grad), tuple(value.float() for value in (*expected, exact.grad)))
