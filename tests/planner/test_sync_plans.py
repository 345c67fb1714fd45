"""The shipped configs' weight syncs, by their real plans, and their memory in every phase."""

import pytest
from published_models import COLOCATED
from sync_table import H100, counts, shipped

from megarl.planner.ledger import ledger
from megarl.planner.search import refusal_of

FULL = pytest.mark.full


@pytest.mark.parametrize(
    "case",
    [
        "qwen2_5_math_7b",
        "qwen3_30b_a3b",
        pytest.param(
            "qwen3_30b_a3b learner.world_size=32 rollout.engines=16 rollout.tensor_parallel_size=2", marks=FULL
        ),
        pytest.param("qwen3_235b_a22b", marks=FULL),
        pytest.param("qwen3_235b_a22b rollout.expert_parallel=true", marks=FULL),
    ],
)
def test_workers_get_their_shards_from_evenly_loaded_ranks_in_bounded_memory(case):
    found = counts(*case.split())
    assert 1 <= found["over its shard"] <= 1.05 and found["busiest sender over the mean"] <= 1.5
    assert found["buffers, GiB"] <= 0.75 and found["buffers, GiB"] < found["staging, GiB"] <= 2
    assert found["rounds"] < 2 * found["GB into a worker"] * 1e9 / 2**28, "rounds are less than half full"
    assert (found["GB between nodes"] == 0) == ("7b" in case)


@pytest.mark.parametrize("precision", ["bf16", "fp8"])
@pytest.mark.parametrize("name", COLOCATED)
def test_every_phase_of_a_shipped_config_fits_an_h100(name, precision):
    config, _, of = shipped(name, f"model.precision={precision}")
    phases = ledger(config, of)
    assert max(phases.values()) < H100.gib, phases
    assert precision == "fp8" or refusal_of(config, of) is None
    assert phases["sync"] > of.weights + of.engine_weights and phases["restart"] > of.engine
