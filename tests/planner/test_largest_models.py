"""The planner on models of hundreds of billions of parameters, and on few GPUs for their size."""

import argparse
import json
from unittest.mock import MagicMock

import pytest
from listed_models import LISTED
from published_models import published_files
from sync_table import H100, shipped

from megarl.commands.plan import plan
from megarl.config import load_config
from megarl.planner.disk import Sizes, disk_bytes, disk_gib, journal_bytes, planned_sizes
from megarl.planner.engine_rates import engine_rates
from megarl.planner.host_memory import host_gib
from megarl.planner.memory import check_budget
from megarl.planner.step_time import Lengths, compute_seconds

GIB, REPLAY = 2**30, "rollout.routing_replay=true"
FP8 = ("rollout.quantization=fp8_per_block", "recipe.mismatch=seq_tis")


@pytest.mark.parametrize(
    ("model", "gpus", "base"),  # slime's scripts, which all keep Adam on the CPU
    [
        ("Qwen3-32B-FP8", 8, "qwen3_32b"),
        ("GLM-4.7-Flash", 8, "moonlight_16b_a3b"),
        pytest.param("GLM-4.6", 64, "deepseek_v3", marks=pytest.mark.full),
        pytest.param("DeepSeek-V3", 128, "deepseek_v3", marks=pytest.mark.full),
        pytest.param("Kimi-K2", 256, "deepseek_v3", marks=pytest.mark.full),
    ],
)
def test_a_layout_is_found_where_peers_need_cpu_adam(model, gpus, base, tmp_path, capsys):
    (tmp_path / "config.json").write_text(json.dumps(LISTED[model].keys))
    plan(argparse.Namespace(gpus=gpus, gpu="h100", json=True), load_config(base, [f"model.path={tmp_path}"]))
    first = json.loads(capsys.readouterr().out)[0]
    assert first["settings"]["learner.optimizer_cpu_offload"] and first["disk_gib"]["checkpoints"]
    assert first["host_gib"]["CPU optimizer"] >= 16 * LISTED[model].billions * 1e9 / GIB / (gpus / 8) * 0.99


@pytest.mark.full
def test_qwen4_fits_one_node_of_h200s_with_its_optimizer_on_the_gpus(tmp_path, capsys):
    (tmp_path / "config.json").write_text(json.dumps(published_files("qwen4_35b_a3b")["config.json"]))
    one_node = ["learner.world_size=8", "learner.pipeline_model_parallel_size=1", "rollout.engines=2"]
    config = load_config("qwen4_35b_a3b", [f"model.path={tmp_path}", *one_node])
    plan(argparse.Namespace(gpus=8, gpu="h200", json=True), config)
    first = json.loads(capsys.readouterr().out)[0]
    assert not first["settings"].get("learner.optimizer_cpu_offload")


def test_fp8_engines_hold_a_byte_for_each_weight_of_the_layers():
    halves = ("rollout.tensor_parallel_size=16", "rollout.nodes_per_engine=2", "rollout.engines=16")
    (config, arch, fp8), (in_bf16, _, bf16) = shipped("deepseek_v3", *halves, *FP8), shipped("deepseek_v3", *halves)
    unquantized = 2 * 129280 * 7168 / 16 + 58 * 256 * 7168  # embedding and output layer; routers
    assert fp8.engine_weights == pytest.approx(bf16.engine_weights / 2 + unquantized / GIB)
    check_budget(config, fp8)
    assert engine_rates(config, arch, fp8, H100).experts == engine_rates(in_bf16, arch, bf16, H100).experts / 2


def test_offloading_and_cpu_adam_take_time():
    def seconds(*settings):
        config, arch, of = shipped("qwen3_32b", *settings)
        return compute_seconds(config, arch, of, 32, H100), of

    (kept, _), (offloaded, of) = seconds("learner.offload=none"), seconds("learner.offload=all")
    assert offloaded["offload"] - kept["offload"] == pytest.approx(2 * (of.moments + of.weights) * GIB / 25e9)
    assert seconds("learner.optimizer_cpu_offload=true")[0]["update"] > kept["update"] > kept["offload"] > 0
    assert seconds("schedule.max_staleness=1", "recipe.old_policy=rollout", "learner.offload=none")[0]["offload"] == 0


def test_routes_count_in_host_memory_and_in_the_journal():
    config, arch, of = shipped("qwen3_235b_a22b", REPLAY)
    routes = 2048 * 9216 * 94 * 8
    of_node = host_gib(config, arch, of, 128, 8, "dp_reshardable")["routes at their limit"]
    assert of_node * GIB == pytest.approx(routes * (1 + 8 * 2 / (8 * 8)))
    of_step, lengths = 2048 * (4000 * 12 + 4200 * 94 * 8), Lengths(200, 4000)
    assert disk_gib(config, arch, lengths, 600)["journal"] * GIB == pytest.approx((3 + 1) * of_step)
    by_steps = shipped("qwen3_235b_a22b", REPLAY, "run.checkpoint_minutes=0")[0]
    assert journal_bytes(by_steps, arch, lengths) == pytest.approx((50 + 1) * of_step)


def test_the_longest_sequence_has_a_recurrent_state_for_each_draft():
    (_, arch, plain), (_, _, drafting) = shipped("qwen3_5_4b"), shipped("qwen3_5_4b", "rollout.speculative_tokens=4")
    assert drafting.longest - plain.longest >= 4 * arch.state_bytes(2) / GIB


def test_the_start_of_a_run_warns_of_the_disk_by_the_plans_estimate(monkeypatch, tmp_path):
    from megarl.loop.disk_check import check_disk

    config, arch, _ = shipped("qwen3_235b_a22b", "run.export_every=10")
    planned = disk_gib(config, arch, Lengths.assumed(config), 300)
    job = MagicMock(config=config, done=0, last_step=9)
    job.mesh.rank, job.store.folder, job.store.lacks_room.return_value = 0, tmp_path, None
    job.store.size_of.return_value = planned_sizes(config, arch).checkpoint
    for spare_gib, warnings in ((1, 0), (-1, 1)):
        free = (sum(planned.values()) + spare_gib) * GIB
        monkeypatch.setattr("megarl.loop.disk_check.free_bytes", lambda folder, free=free: free)
        check_disk(job, MagicMock(arch=arch))
        assert job.log.say.call_count == warnings
    assert all(f"{use} {gib:,.1f}" in job.log.say.call_args.args[0] for use, gib in planned.items())


@pytest.mark.parametrize(
    ("settings", "done", "exports", "steps", "evaluations"),
    [
        ("", 0, 1, 100, 2),
        ("run.export_every=30 run.evaluate_every=30", 0, 4, 100, 5),
        ("run.export_every=30 run.evaluate_every=30", 60, 2, 40, 2),
        ("run.keep_samples=7 run.export=false", 0, 0, 7, 2),
        ("run.keep_samples=0", 50, 1, 0, 1),
    ],
)
def test_the_disk_holds_the_exports_and_samples_that_are_still_to_come(settings, done, exports, steps, evaluations):
    config = load_config("quickstart", ["run.steps=100", "run.evaluate_every=0", *settings.split()])
    uses = disk_bytes(config, Sizes(checkpoint=0, export=1, step=1, evaluation=1000), done)
    assert (uses["exports"], uses["samples"]) == (exports, steps + 1000 * evaluations)
