"""Weight sync into the layers of engines that generate only on GPUs: expert-parallel ones, and FP8."""

import pytest
import torch
from inspecting import ask, inspect_engines

from megarl.config import parse_config
from megarl.models.family import architecture, read_hf_config
from megarl.models.storage.hugging_face import HuggingFaceFiles
from megarl.models.weights import manifest
from megarl.rollout.engines.pool import RolloutPool

pytestmark = [pytest.mark.processes, pytest.mark.full]


@pytest.mark.parametrize(
    "rollout",
    [{"expert_parallel": True}, {"quantization": "fp8_per_block"}, {"quantization": "fp8_per_channel"}],
    ids=["in place, EP=2", "FP8, padded experts", "FP8, scales all-reduced"],
)
def test_after_a_sleep_and_a_sync_they_hold_what_vllm_loads_at_the_same_addresses(
    qwen3_moe, tmp_path, monkeypatch, rollout
):
    inspect_engines(monkeypatch, plain=True)
    monkeypatch.setattr("megarl.rollout.engines.options.WORKER_EXTENSION", "gpu_layers_worker.Extension")
    monkeypatch.setattr("megarl.rollout.engines.options.has_bf16_products", lambda: True)  # nothing is generated
    config = parse_config(
        {
            "model": {"path": str(qwen3_moe), "precision": "bf16"},
            "data": {"train": "arithmetic", "max_prompt_tokens": 16},
            "recipe": {"name": "grpo", "mismatch": "token_tis"},
            "rollout": rollout | {"tensor_parallel_size": 2, "bucket_mib": 1, "max_response_tokens": 8},
        }
    )
    arch, quantized = architecture(read_hf_config(str(qwen3_moe))), "quantization" in rollout
    tensors = list(HuggingFaceFiles(str(qwen3_moe)).tensors(arch))
    with RolloutPool(config, tmp_path, manifest(arch)) as pool:
        pool.wait_ready()
        before = ask(pool, "storage")
        pool.update_weights([(name, 2 * tensor) for name, tensor in tensors], 0)
        assert all(different for _, different in ask(pool, "compare", qwen3_moe))
        pool.sleep()
        pool.update_weights(tensors, 1)
        assert [different for _, different in ask(pool, "compare", qwen3_moe)] == [[], []]
        pool.verify()
        assert ask(pool, "storage") == before and not pool.restarts
    for parameters, staged in before:
        assert ("routed_experts" in staged) == ("qkv_proj" in staged) == quantized
        assert {dtype for name, (_, dtype) in parameters.items() if ".mlp.gate." in name} == {torch.bfloat16}
        assert any(dtype == torch.float8_e4m3fn for _, dtype in parameters.values()) == quantized
