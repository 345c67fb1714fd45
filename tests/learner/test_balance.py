"""The load-balancing loss is transformers', per micro-batch, whatever the padding and the layout."""

import json
from pathlib import Path

import pytest
from balance_ranks import check
from layout_ranks import Layout

PADDED = {"packing": False, "share_prompts": False}


@pytest.mark.parametrize(
    ("layout", "multiple"),
    [
        (Layout(share_prompts=True), 1),
        (Layout(tokens=64, recompute="full"), 16),
        (Layout(recompute="selective", **PADDED), 1),
    ],
    ids=["shared prompts", "padded row", "padded sequences"],
)
def test_neither_padding_nor_shared_prompts_change_the_gradient(qwen3_moe, mesh, layout, multiple):
    check(qwen3_moe, layout, mesh, multiple)


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize(
    ("ranks", "layouts"),
    [
        (2, [{"cp": 2}, {"ep": 2, "tokens": 64}]),
        (3, [{"pp": 3, "vpp": 2, "recompute": "full"}]),  # filled up with empty micro-batches
        (4, [{"tp": 2, "pp": 2, "sequence_parallel": True, "recompute": "selective", **PADDED}]),
    ],
)
def test_nor_does_the_layout(deep, run_ranks, ranks, layouts):
    run_ranks(Path(__file__).with_name("balance_ranks.py"), ranks, deep, *map(json.dumps, layouts))
