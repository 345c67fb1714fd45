"""What an engine holds besides its weights and KV cache, against sums done by hand."""

import json
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from published_models import MODELS
from sync_table import shipped

from megarl.config import load_config
from megarl.loop.preflight.memory import check_state_blocks
from megarl.planner.ledger import ledger
from megarl.planner.search import refusal_of
from megarl.planner.sizes import largest_share
from megarl.resharding.layouts import engine_shards
from megarl.types import UserError

ON_ONE_NODE = ("rollout.tensor_parallel_size=8", "rollout.nodes_per_engine=1", "rollout.engines=16")


@pytest.mark.parametrize(
    ("name", "gib"), [("qwen2_5_math_7b", 0), ("moonlight_16b_a3b", 3), ("qwen3_32b", 1), ("qwen3_30b_a3b", 2)]
)
def test_the_communicators_of_a_tensor_parallel_engine_count_in_every_phase(name, gib):
    config, _, of = shipped(name)
    without = ledger(config, replace(of, engine_nccl=0))
    assert ledger(config, of) == pytest.approx({phase: rest + gib for phase, rest in without.items()})


def test_an_engine_on_gpus_of_its_own_leaves_room_for_the_weight_syncs_communicator():
    config, _, of = shipped("qwen3_30b_a3b_async")
    assert of.sync_nccl == pytest.approx(1 + 3.06 + 1), "itself, the 7 peers of its node, and those elsewhere"
    outside = of.engine_nccl + of.sync_nccl + of.inbox + of.staging
    assert largest_share(config, of) * of.total + outside < of.total - 2
    assert shipped("qwen3_30b_a3b")[2].sync_nccl == 0


@pytest.mark.parametrize(
    ("overrides", "values"),
    [
        ((), 16384 * 8 * (4096 + 4096)),
        (("rollout.vllm.max_num_batched_tokens=2048",), 2048 * 8 * (4096 + 4096)),
    ],
)
def test_the_moe_workspace_wakes_for_a_sync(overrides, values):
    config, _, of = shipped("qwen3_235b_a22b", *overrides)
    without = ledger(config, replace(of, moe_workspace=0))
    assert ledger(config, of)["sync"] - without["sync"] == pytest.approx(2 * values / 2**30)
    assert ledger(config, of)["rollout"] == without["rollout"], "it is part of the engine's share"


def test_whole_experts_need_a_larger_workspace_than_shards():
    sizes = [
        shipped("moonlight_16b_a3b", "rollout.tensor_parallel_size=2", f"rollout.expert_parallel={whole}")[2]
        for whole in ("false", "true")
    ]
    by_hand = [2 * 16384 * 6 * (2048 + wide) / 2**30 for wide in (2048, 2 * 1408)]
    assert [of.moe_workspace for of in sizes] == pytest.approx(by_hand)


def test_the_largest_model_has_no_room_for_a_sync_with_engines_on_one_node():
    config, _, of = shipped("qwen3_235b_a22b", *ON_ONE_NODE, "rollout.decode_context_parallel_size=1")
    assert ledger(config, of)["sync"] > of.total and refusal_of(config, of)


def test_recurrent_layers_need_a_block_for_each_sequence_unless_no_graphs_are_captured():
    state = 4 * 32 * 128 * 128 + 2 * 3 * (2 * 16 + 32) * 128  # of a layer: the delta rule's, and the convolution's
    small = ("rollout.gpu_memory_utilization=0.3", "rollout.max_sequences=1024")
    config, _, of = shipped("qwen3_5_4b", *small)
    assert of.state_blocks == pytest.approx(1024 * 8 * state / 2**30)  # 24 recurrent layers in groups of 8
    refusal = refusal_of(config, of)
    assert refusal.startswith("rollout.max_sequences=1024: vLLM needs a block of recurrent state for each")
    most = refusal.partition("use at most ")[2].partition(",")[0]
    for way_out in (f"rollout.max_sequences={most}", "rollout.enforce_eager=true"):
        config, _, of = shipped("qwen3_5_4b", *small, way_out)
        assert refusal_of(config, of) is None
    assert shipped("qwen3_4b", *small)[2].state_blocks == 0


@pytest.mark.parametrize("placement", ["colocated", "disaggregated"])
@pytest.mark.parametrize(("slots", "verdict"), [(256, "starts"), (900, "warns"), (1024, "refuses")])
def test_preflight_counts_the_blocks_on_this_machines_gpus(slots, verdict, placement, monkeypatch, tmp_path, capsys):
    """0.3 of an H100 leave 15.9 GiB beside the weights, and a block takes 16.4 MiB."""
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda gpu: SimpleNamespace(total_memory=79.1 * 2**30))
    (tmp_path / "config.json").write_text(json.dumps(MODELS["qwen3_5_4b"][1]))
    rollout = ("gpu_memory_utilization=0.3", f"max_sequences={slots}", f"placement={placement}")
    config = load_config(
        "qwen3_5_4b", [f"model.path={tmp_path}", "learner.offload=none", *(f"rollout.{one}" for one in rollout)]
    )
    with pytest.raises(UserError, match="rollout.max_sequences=1024") if verdict == "refuses" else nullcontext():
        check_state_blocks(config)
    assert ("engines may fail to start" in capsys.readouterr().err) == (verdict == "warns")


@pytest.mark.parametrize(("name", "size"), [("moonlight_16b_a3b", 8), ("qwen3_30b_a3b", 8), ("qwen3_32b", 16)])
def test_a_workers_weights_are_its_shards_with_what_every_worker_holds_whole(name, size):
    _, arch, of = shipped(name, f"rollout.tensor_parallel_size={size}", "rollout.engines=1")
    shards = sum(box.numel for box in engine_shards(arch, size)[0].values())
    assert of.engine_weights == pytest.approx(2 * shards / 2**30, rel=5e-4)


@pytest.mark.parametrize(
    ("overrides", "layout"),
    [
        ("", (4, 4)),
        ("learner.world_size=32 rollout.engines=8", (8, 4)),
        ("learner.world_size=32 rollout.engines=16 rollout.tensor_parallel_size=2", (16, 2)),
        ("rollout.tensor_parallel_size=2", (4, 2)),
    ],
)
def test_overrides_of_a_shipped_configs_engines_change_only_their_own_keys(overrides, layout):
    rollout = shipped("qwen3_30b_a3b", *overrides.split())[0].rollout
    assert (rollout.engines, rollout.tensor_parallel_size) == layout
