"""The settings that a model family can't be trained or served with. A family without a rule has its base class's."""

from functools import cache, singledispatch
from typing import Any

from megarl.config.dispatcher import flex_obstacle
from megarl.config.fp8_shapes import check_fp8_shapes, fp8_matrices
from megarl.config.sections import Config
from megarl.models.architecture import Architecture
from megarl.models.families.deepseek_v3 import CPU_SIZES, DeepseekV3
from megarl.models.families.gemma4 import Gemma4
from megarl.models.families.gpt_oss import CPU_FEATURES, GptOss
from megarl.models.families.nemotron_h import NemotronH
from megarl.models.families.qwen3_5 import Qwen3_5
from megarl.models.families.qwen4 import NVFP4_HEAD_DIM, Qwen4
from megarl.models.layouts import Weight
from megarl.types import UserError


@singledispatch
def check_training(arch: Architecture, config: Config) -> None:
    """Raises UserError for options with which this model can't be trained on any machine."""
    if arch.experts and config.learner.sequence_parallel is False and config.learner.tensor_model_parallel_size > 1:
        raise UserError("learner.sequence_parallel=false: Megatron needs it for MoE under tensor parallelism; use auto")
    if arch.experts and (obstacle := flex_obstacle(config.learner, config.model.precision)):
        raise UserError(obstacle)
    if config.model.precision == "fp8" and arch.fits_transformer_engine:
        check_fp8_shapes(_fp8_matrices(arch), arch.num_layers, config.learner)


@check_training.register
def _training_gemma4(arch: Gemma4, config: Config) -> None:
    check_training.dispatch(Architecture)(arch, config)
    learner, reason = config.learner, "this model's layers take embeddings, keys and values from earlier ones"
    if config.model.precision == "fp8":
        raise UserError("model.precision=fp8: Transformer Engine has no attention for this model's heads; use bf16")
    if arch.passes_through_layers and (stages := learner.pipeline_model_parallel_size) > 1:
        raise UserError(f"learner.pipeline_model_parallel_size={stages}: {reason}; use tensor_model_parallel_size")
    if arch.passes_through_layers and learner.recompute == "full":
        raise UserError(f"learner.recompute=full would lose gradients, as {reason}; use selective")


@check_training.register
def _training_nemotron_h(arch: NemotronH, config: Config) -> None:
    check_training.dispatch(Architecture)(arch, config)
    tp, cp = config.learner.tensor_model_parallel_size, config.learner.context_parallel_size
    if arch.mamba_num_heads % (tp * cp):
        raise UserError(
            f"learner.context_parallel_size={cp} x tensor_model_parallel_size={tp} does not divide this model's "
            f"{arch.mamba_num_heads} Mamba heads; lower one of them"
        )


@check_training.register
def _training_qwen3_5(arch: Qwen3_5, config: Config) -> None:
    check_training.dispatch(Architecture)(arch, config)
    learner = config.learner
    tp, cp = learner.tensor_model_parallel_size, learner.context_parallel_size
    if arch.linear_num_key_heads % (tp * cp):
        raise UserError(
            f"learner.context_parallel_size={cp} x tensor_model_parallel_size={tp} does not divide this model's "
            f"{arch.linear_num_key_heads} linear-attention key heads; lower one of them"
        )
    if learner.megatron.get("deterministic_mode"):
        raise UserError(
            "learner.megatron.deterministic_mode: Megatron's delta net doesn't support sequence packing in this "
            "mode; remove it"
        )


@singledispatch
def check_generation(arch: Architecture, config: Config, on_gpu: bool) -> None:
    """Raises UserError for options with which vLLM can't serve this model, on GPUs or on CPUs."""


@check_generation.register
def _generation_deepseek_v3(arch: DeepseekV3, config: Config, on_gpu: bool) -> None:
    if on_gpu and config.model.precision == "fp32":
        raise UserError("model.precision=fp32: vLLM's MLA kernels for GPUs don't support it; use bf16")
    if not on_gpu and (arch.kv_rank, arch.rotary_dim) != CPU_SIZES:
        raise UserError(
            f"model.path={config.model.path}: vLLM's MLA kernel for CPUs needs kv_lora_rank={CPU_SIZES[0]} and "
            f"qk_rope_head_dim={CPU_SIZES[1]}, not {arch.kv_rank} and {arch.rotary_dim}; run the engines on GPUs"
        )


@check_generation.register
def _generation_gpt_oss(arch: GptOss, config: Config, on_gpu: bool) -> None:
    assert arch.experts
    size, features = config.rollout.tensor_parallel_size, arch.experts.ffn_hidden_size
    refined: Any = config.rollout.vllm.get("quantization_config") or {}
    if config.rollout.quantization == "fp8_per_block" or refined.get("moe"):
        # vLLM pads the experts, then zeroes what would be padding if gate and up were not interleaved.
        key = "rollout.vllm.quantization_config.moe" if refined.get("moe") else "rollout.quantization=fp8_per_block"
        raise UserError(
            f"{key} is not supported for this model, whose experts vLLM would partly zero when it pads them; "
            f"{'remove it, and ' * bool(refined.get('moe'))}use rollout.quantization=fp8_per_channel"
        )
    if not on_gpu and features % (size * CPU_FEATURES):
        raise UserError(
            f"rollout.tensor_parallel_size={size}: vLLM's kernel for CPUs needs each shard of the experts' "
            f"{features} features to be a multiple of {CPU_FEATURES}; use 1, or run the engines on GPUs"
        )


@check_generation.register
def _generation_nemotron_h(arch: NemotronH, config: Config, on_gpu: bool) -> None:
    if not on_gpu and config.rollout.vllm.get("enable_prefix_caching"):
        raise UserError("rollout.vllm.enable_prefix_caching=true: CPUs can't cache this model's states; remove it")


@check_generation.register
def _generation_qwen3_5(arch: Qwen3_5, config: Config, on_gpu: bool) -> None:
    if config.model.precision == "fp32":
        raise UserError("model.precision=fp32: vLLM runs this model's linear attention only in bf16; use bf16")
    if not on_gpu and config.rollout.vllm.get("enable_prefix_caching"):
        raise UserError("rollout.vllm.enable_prefix_caching=true: CPUs can't cache this model's states; remove it")


@check_generation.register
def _generation_qwen4(arch: Qwen4, config: Config, on_gpu: bool) -> None:
    if not on_gpu:
        raise UserError("vLLM runs Qwen4 only on GPUs; without one, `megarl sft` and `megarl convert` work")
    check_generation.dispatch(Qwen3_5)(arch, config, on_gpu)
    rollout = config.rollout
    if rollout.kv_cache_dtype == "fp8":
        raise UserError("rollout.kv_cache_dtype=fp8: Qwen4 is trained for an NVFP4 cache; use nvfp4 or auto")
    if rollout.kv_cache_dtype == "nvfp4" and arch.head_dim != NVFP4_HEAD_DIM:
        raise UserError(f"rollout.kv_cache_dtype=nvfp4 needs head_dim={NVFP4_HEAD_DIM} in vLLM; use auto")
    if rollout.speculative_tokens or rollout.drafter or rollout.vllm.get("speculative_config"):
        raise UserError(
            "speculative decoding isn't supported for Qwen4; remove rollout.speculative_tokens, rollout.drafter "
            "and rollout.vllm.speculative_config"
        )
    attention = rollout.vllm.get("attention_config")
    if isinstance(attention, dict) and attention.get("indexer_kv_dtype", "auto") not in ("auto", "bf16"):
        raise UserError(
            "rollout.vllm.attention_config.indexer_kv_dtype: the engines would select other keys than the "
            "learner; remove it"
        )
    if rollout.kv_cache_dtype == "nvfp4" and rollout.vllm.get("kv_cache_dtype_skip_layers"):
        raise UserError("rollout.vllm.kv_cache_dtype_skip_layers: the learner rounds in all layers; remove it")


@cache  # the planner checks many layouts of one model
def _fp8_matrices(arch: Architecture) -> dict[Weight, list[int]]:
    return fp8_matrices(arch.layer_weights(layer, True) for layer in range(arch.num_layers))
