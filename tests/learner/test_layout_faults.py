"""The comparison of layouts notices what goes wrong in parallel training, each fault on its own."""

from pathlib import Path

import pytest
import torch
from fault_ranks import FAULTS
from test_layouts import TOLERANCE, relative

pytestmark = [pytest.mark.processes, pytest.mark.full]


@pytest.fixture(scope="module")
def results(run_ranks, qwen3, qwen3_moe, tmp_path_factory):
    out = tmp_path_factory.mktemp("faults") / "gradients.pt"
    run_ranks(Path(__file__).with_name("fault_ranks.py"), 2, out, qwen3, qwen3_moe)
    return torch.load(out, weights_only=False)


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_changes_a_gradient_by_more_than_layouts_may(results, fault):
    model, layout, _ = FAULTS[fault]
    expected, *others = results[model].values()
    for right in others:
        assert all(relative(right[name], expected[name]) <= TOLERANCE for name in expected)
    worst = max(relative(results[fault][name], expected[name]) for name in expected)
    assert worst > 100 * TOLERANCE
