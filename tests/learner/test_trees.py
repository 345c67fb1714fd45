"""Episodes with branches have the gradient of their calls, each scored on its own, with and without sharing."""

import json
from pathlib import Path

import pytest
from layout_ranks import Layout
from tree_ranks import check

UNROLLED = {"share_prompts": False}
LAYOUTS = {
    "shared": Layout(tokens=100),
    "unrolled": Layout(**UNROLLED),
    "padded": Layout(packing=False, **UNROLLED),
}
KINDS = ("gpt_oss", "gemma3_text", "deepseek_v3", "qwen3_5_text")  # sinks, windows, MLA, delta nets


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("family", ["qwen2", *(pytest.param(kind, marks=pytest.mark.full) for kind in KINDS)])
def test_gradients_are_those_of_separate_calls(request, mesh, family, layout):
    shares = LAYOUTS[layout].share_prompts and family != "qwen3_5_text"
    check(request.getfixturevalue(family), LAYOUTS[layout]._replace(share_prompts=shares), mesh, seeds=(0, 1))


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize(
    ("family", "layouts"),
    [
        ("qwen3", [{"tokens": 64}, {"tp": 2}, {"pp": 2}, {"cp": 2, **UNROLLED}]),
        ("gpt_oss", [{"ep": 2, "recompute": "full"}, {"tp": 2, "sequence_parallel": True}, {"cp": 2, **UNROLLED}]),
    ],
)
def test_also_under_every_kind_of_parallelism(request, run_ranks, family, layouts):
    arguments = [[2, 3, 4], [str(request.getfixturevalue(family))], *layouts]
    run_ranks(Path(__file__).with_name("tree_ranks.py"), 2, *map(json.dumps, arguments))
