"""What a user may pass to vLLM, what is refused, and what a real engine reports about its KV cache."""

import os
import re
from dataclasses import fields
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from megarl.config import parse_config
from megarl.config.overrides import apply_overrides
from megarl.config.quantization import ROUTERS, quantization_options
from megarl.config.shipped import BUILT_IN_MODEL
from megarl.config.vllm_arguments import OWNED, WITHOUT_DRAFT_MODEL, check_not_owned, engine_arguments
from megarl.loop.preflight import check_machine
from megarl.models.family import architecture, read_hf_config
from megarl.models.storage.hugging_face import HuggingFaceFiles
from megarl.models.weights import manifest
from megarl.rollout.engines.adapters import check_adapters
from megarl.rollout.engines.engine import engine_environment, local_caches
from megarl.rollout.engines.messages import Request, Sampling
from megarl.rollout.engines.options import engine_options
from megarl.rollout.engines.pool import RolloutPool
from megarl.rollout.engines.vllm_engine import routed_experts_of
from megarl.rollout.sampler import evaluation_sampling, training_sampling
from megarl.types import UserError

CORRECTED = "recipe.mismatch=token_tis"
IMAGES = ("data.images=true", "data.chat_template=true")
IN_FLIGHT = ("schedule.max_staleness=1", "recipe.old_policy=rollout", "rollout.weight_update=in_flight")


def config_of(*overrides):
    values = {"model": {"path": "model"}, "data": {"train": "arithmetic"}, "recipe": "grpo"}
    apply_overrides(values, overrides)
    return parse_config(values)


def test_without_images_arguments_for_pixels_are_accepted_and_load_no_processor():
    assert engine_options(config_of("rollout.vllm.mm_processor_kwargs={size: 1}")) == engine_options(config_of())


def test_adapters_on_a_second_stream_are_refused(monkeypatch):
    monkeypatch.setenv("VLLM_LORA_ENABLE_DUAL_STREAM", "1")
    check_adapters(config_of("learner.lora.rank=8", "rollout.lora=merged"), None, on_gpu=True)
    with pytest.raises(UserError, match="VLLM_LORA_ENABLE_DUAL_STREAM=1: .* unset it"):
        check_adapters(config_of("learner.lora.rank=8", "model.precision=bf16"), None, on_gpu=True)


def test_arguments_reach_vllm_with_their_types_and_replace_defaults():
    given = ("max_num_batched_tokens=4096", "compilation_config.mode=0", "cudagraph_capture_sizes=[1, 2]")
    options = engine_options(config_of(*(f"rollout.vllm.{one}" for one in given)))
    assert options["max_num_batched_tokens"] == 4096 and options["compilation_config"] == {"mode": 0}
    assert options["cudagraph_capture_sizes"] == [1, 2]


def test_a_cpus_kv_cache_holds_all_sequences_but_is_not_much_larger():
    def size(*overrides):
        lengths = ("model.precision=fp32", "data.max_prompt_tokens=16", "rollout.max_response_tokens=24")
        config = config_of(f"model.path={BUILT_IN_MODEL}", *lengths, *overrides)
        return engine_options(config, on_gpu=False)["kv_cache_memory_bytes"]

    block = 128 * 2 * 2 * 2 * 32 * 4  # tokens, keys and values, layers, heads, their size, bytes
    assert 2049 * block <= size("rollout.max_sequences=2048") < 2 * 2048 * block
    assert size("rollout.max_sequences=1", "rollout.vllm.block_size=131072") >= 2 * 1024 * block  # and the null block
    assert size("rollout.max_sequences=65536") == 2**30
    assert size("rollout.max_sequences=65536", "rollout.kv_cache_gib=3") == 3 * 2**30


@pytest.mark.parametrize(
    ("overrides", "said"),
    [
        (["rollout.vllm.max_num_seqs=4"], "rollout.vllm.max_num_seqs can't be set: use rollout.max_sequences"),
        (["rollout.vllm.data_parallel_size=2"], "use rollout.engines"),
        (["rollout.vllm.logprobs_mode=raw_logits"], "another distribution"),
        (["rollout.vllm.mm_processor_kwargs={do_normalize: false}", *IMAGES], "use data.image_processor"),
        (["rollout.vllm.mm_device_do_normalize=true", *IMAGES], "preprocess images differently"),
        (["data.columns=[image]", *IMAGES], "get a row's images as `images`"),
        (["rollout.vllm.enable_eplb=true"], "weight sync relies"),
        (["rollout.vllm.speculative_config={method: eagle}"], "doesn't load a draft model"),
        (["rollout.vllm.speculative_config={method: ngram, rejection_sample_method: synthetic}"], "at random"),
        (["rollout.vllm.quantization_config={ignore: x}"], "expected a mapping such as"),
        (["rollout.start_seconds=5400"], "the watchdog would end the run before that; set run.stall_minutes=91"),
        (["rollout.vllm.quantization_config={ignore: [x]}"], "rollout.quantization, which is none"),
        (["rollout.vllm.max-num-batched-token=1"], "did you mean max_num_batched_tokens?"),
        (["rollout.vllm.enable_chunked_prefill=true"], "on CPUs"),
        (["rollout.quantization=fp8_per_block", CORRECTED], "can't quantize fp32 weights; set model.precision=bf16"),
        (["rollout.quantization=fp8_per_block", "model.precision=bf16"], "set recipe.mismatch=token_tis"),
        (["rollout.kv_cache_dtype=fp8"], "set recipe.mismatch=token_tis"),
        (["rollout.quantization=fp8_per_block", "model.precision=bf16", CORRECTED], "needs FP8 kernels"),
        (["rollout.routing_replay=true"], "only in its V2 model runner"),
        (["rollout.routing_replay=true", "learner.packing=false"], "incompatible with learner.packing=false"),
        (["rollout.routing_replay=true", "learner.replay_routes=true"], "set learner.replay_routes=false"),
        (["rollout.routing_replay=true", "rollout.vllm.enable_prefix_caching=false"], "prefix cache"),
        (["rollout.expert_parallel=true"], "rollout.tensor_parallel_size=1; raise it"),
        (["rollout.expert_parallel=true", "rollout.tensor_parallel_size=2"], "kernels for CPUs"),
        (["rollout.nodes_per_engine=2"], "does not divide rollout.tensor_parallel_size=1"),
        (["rollout.nodes_per_engine=2", "rollout.tensor_parallel_size=2"], "does not divide the 1 node(s)"),
    ],
)
def test_what_would_not_work_is_refused_in_one_line_before_anything_starts(overrides, said):
    with pytest.raises(UserError, match=re.escape(said)) as refusal:
        check_machine(config_of(*overrides))
    assert "\n" not in str(refusal.value)


@pytest.mark.parametrize("epochs", [1, 2])
def test_replay_in_the_learner_is_offered_only_where_it_is_accepted(epochs):
    with pytest.raises(UserError, match="V2 model runner") as refusal:
        check_machine(config_of("rollout.routing_replay=true", f"schedule.epochs={epochs}"))
    assert ("learner.replay_routes=true" in str(refusal.value)) == (epochs > 1)
    check_machine(config_of(f"learner.replay_routes={epochs > 1}", f"schedule.epochs={epochs}"))


@pytest.mark.parametrize(("given", "used"), [(1e-7, 0.01), (0.001, 0.01), (0.01, 0.01), (0.6, 0.6)])
def test_a_temperature_below_the_lowest_of_vllm_is_raised_with_a_warning(capsys, given, used):
    config = config_of(f"rollout.temperature={given:.7f}", f"eval.temperature={given:.7f}")
    check_machine(config)
    assert training_sampling(config).temperature == evaluation_sampling(config).temperature == used
    assert capsys.readouterr().err.count("is below vLLM's lowest; using 0.01") == 2 * (given != used)
    assert evaluation_sampling(config_of("eval.temperature=0")).temperature == 0


@pytest.mark.parametrize("method", WITHOUT_DRAFT_MODEL)
def test_only_engines_on_gpus_decode_speculatively(capsys, method):
    config = config_of(f"rollout.vllm.speculative_config={{method: {method}}}")
    assert engine_options(config, on_gpu=True)["speculative_config"] == {"method": method}
    assert engine_options(config, on_gpu=False) == engine_options(config_of(), on_gpu=False)
    check_machine(config)
    assert "rollout.vllm.speculative_config is ignored" in capsys.readouterr().err


def every_option():
    rollout = ("quantization=fp8_per_block", "kv_cache_dtype=fp8", "routing_replay=true", "expert_parallel=true")
    more = ("model.precision=bf16", "rollout.tensor_parallel_size=2", "run.profile_steps=[1, 1]", *IN_FLIGHT)
    return engine_options(config_of(*(f"rollout.{one}" for one in rollout), *more), on_gpu=True)


def test_every_argument_that_megarl_sets_exists_and_is_owned_or_harmless():
    from fnmatch import filter as matching

    options, known, free = every_option(), engine_arguments(), set()
    assert set(options) <= set(known) and "async_scheduling" not in options
    for name in options:
        try:
            check_not_owned({name: None})
            free.add(name)
        except UserError:
            pass
    assert free == {"disable_log_stats", "quantization_config"}
    unknown = {pattern for text in OWNED.values() for pattern in text.split() if not matching(known, pattern)}
    assert unknown <= {"masked_token_ids", "sleep_mode_backend", "model_share_config"}  # of the current stack


@pytest.mark.full
@pytest.mark.processes
def test_vllm_reads_the_gpu_only_options_as_they_are_meant():
    from vllm import EngineArgs, SamplingParams
    from vllm.config.cache import CacheDType
    from vllm.config.quantization import resolve_quantization_config

    from megarl.config.rollout import LOWEST_TEMPERATURE, RolloutConfig

    assert [*engine_arguments()] == [field.name for field in fields(EngineArgs)]
    assert SamplingParams(temperature=1e-7).temperature == LOWEST_TEMPERATURE
    assert "fp8" in CacheDType.__args__
    for scheme in RolloutConfig.model_fields["quantization"].annotation.__args__[1:]:
        refined = quantization_options(RolloutConfig(quantization=scheme))["quantization_config"]
        online = resolve_quantization_config(scheme, refined)  # quantizes bf16 weights as they are loaded
        assert online.ignore == list(ROUTERS)
        assert online.linear.weight.dtype == online.moe.weight.dtype == torch.float8_e4m3fn


def test_experts_never_run_on_the_cutlass_kernel_whose_strides_a_sync_frees():
    config = config_of("model.precision=bf16", "rollout.quantization=fp8_per_channel", CORRECTED)
    assert engine_options(config, on_gpu=True)["moe_backend"] == "triton"
    with pytest.raises(UserError, match="moe_backend=cutlass .* use triton"):
        config_of("rollout.vllm={moe_backend: cutlass}")


def test_an_fp8_engine_is_held_to_the_limit_of_fp8():
    from megarl.learner.checks.mismatch_limits import mismatch_limit

    bf16 = "model.precision=bf16"
    assert mismatch_limit(config_of(bf16, "rollout.quantization=fp8_per_block", CORRECTED)) == 0.2
    assert mismatch_limit(config_of(bf16)) == 0.1


@pytest.mark.parametrize("rows", [None, 4, 6])
def test_routes_that_do_not_match_the_tokens_are_an_error(rows):
    def completion(rows):
        return SimpleNamespace(token_ids=[1] * 3, routed_experts=rows and np.zeros((rows, 2, 2), np.uint8))

    request = Request([2] * 5, seed=0, step=0, routes_from=2)
    assert len(routed_experts_of(request, completion(5))) == 5
    with pytest.raises(RuntimeError, match=f"of {rows or 0} tokens, not 5"):
        routed_experts_of(request, completion(rows))


def test_a_multi_node_engine_takes_its_share_of_each_node_and_is_not_kept_to_loopback(monkeypatch):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 8)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: (9, 0))
    variables = engine_environment(config_of("rollout.tensor_parallel_size=8", "rollout.nodes_per_engine=2"), 1)
    assert variables["CUDA_VISIBLE_DEVICES"] == "4,5,6,7" and "lo" not in variables.values()


def test_kernels_are_cached_in_a_private_folder_of_the_node(monkeypatch, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setenv("TRITON_CACHE_DIR", "mine")
    monkeypatch.delenv("VLLM_CACHE_ROOT", raising=False)
    folder = tmp_path / f"megarl-kernels-{os.getuid()}"
    assert local_caches()["VLLM_CACHE_ROOT"] == str(folder / "vllm") and "TRITON_CACHE_DIR" not in local_caches()
    folder.chmod(0o777)
    assert local_caches() == {}


@pytest.fixture(scope="module")
def pool(qwen2, tmp_path_factory):
    """An engine of an environment's run, with a KV cache of four blocks of 128 tokens beside vLLM's null block."""
    config = config_of(
        f"model.path={qwen2}",
        "environment.name=calculator",
        "data.max_prompt_tokens=300",
        "rollout.max_response_tokens=40",
        "rollout.vllm={block_size: 128, num_gpu_blocks_override: 5}",
    )
    arch = architecture(read_hf_config(str(qwen2)))
    with RolloutPool(config, tmp_path_factory.mktemp("logs"), manifest(arch)) as pool:
        pool.update_weights(HuggingFaceFiles(str(qwen2)).tensors(arch), 0)
        yield pool


def metrics_of(pool, requests, tokens):
    pool.take_metrics()
    responses = pool.run(pool.generate(requests, Sampling(0.0, 1.0, 0, tokens)))
    return responses, pool.take_metrics()


@pytest.mark.full
@pytest.mark.processes
def test_an_episodes_next_turn_finds_its_prefix_in_the_cache_and_the_next_step_does_not(pool, qwen2):
    prompt = np.random.default_rng(0).integers(2, 50, 200).tolist()
    found = [metrics_of(pool, [Request(ids, 0, 0)], 2)[1] for ids in (prompt[:150], prompt)]
    pool.update_weights(HuggingFaceFiles(str(qwen2)).tensors(architecture(read_hf_config(str(qwen2)))), 1)
    found.append(metrics_of(pool, [Request(prompt, 0, 1)], 2)[1])
    assert [metrics["engines/prefix_cache_hit_rate"] for metrics in found] == [0, 128 / 200, 0]
    assert all(m["engines/kv_cache_max"] == 0.5 and m["engines/preemptions"] == 0 for m in found)


@pytest.mark.full
@pytest.mark.processes
def test_responses_that_outgrow_the_cache_are_preempted_and_counted(pool):
    requests = [Request(ids, 0, 2) for ids in np.random.default_rng(1).integers(2, 50, (4, 126)).tolist()]
    responses, metrics = metrics_of(pool, requests, 8)
    assert sum(len(response.token_ids) == 8 for response in responses) >= 3
    assert metrics["engines/preemptions"] >= 1 and metrics["engines/kv_cache_max"] == 1
    assert 0 < metrics["engines/kv_cache_mean"] < 1


def test_fp8_kernels_that_call_nvcc_find_it_or_are_avoided(tmp_path, monkeypatch):
    for name in ("CUDA_HOME", "CUDA_PATH"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("PATH", "")
    monkeypatch.setattr("megarl.runtime.libraries.cuda_toolkit.USUAL_FOLDER", tmp_path)
    monkeypatch.setattr("torch.cuda.is_available", lambda: True)
    monkeypatch.setattr("torch.cuda.device_count", lambda: 2)
    monkeypatch.setattr("torch.cuda.get_device_capability", lambda: (9, 0))
    experts = ("rollout.tensor_parallel_size=2", "rollout.expert_parallel=true")
    config = config_of("model.precision=bf16", "rollout.quantization=fp8_per_block", CORRECTED, *experts)
    assert quantization_options(config.rollout)["moe_backend"] == "triton"
    assert "CUDA_HOME" not in engine_environment(config, 0)
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/nvcc").touch(0o755)
    assert "moe_backend" not in quantization_options(config.rollout)
    assert engine_environment(config, 0)["CUDA_HOME"] == str(tmp_path)
