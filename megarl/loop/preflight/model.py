"""The checks of a run's models before a rank starts. The policy and its reference pass the same ones."""

import os
from typing import Any

import torch

from megarl.config import Config, LoraConfig
from megarl.config.attention import OWN_BACKENDS, missing_here
from megarl.config.decode_context import check_decode_context
from megarl.config.drafts import uses_head
from megarl.config.jobs import OFFLINE_JOBS
from megarl.config.model_rules import check_generation, check_training
from megarl.config.quantization import check_shapes
from megarl.data.chat.tokenizer import (
    check_stop_tokens,
    check_vocabulary,
    load_tokenizer,
)
from megarl.data.sft.limits import token_limits
from megarl.loop.preflight.drafter import check_drafter
from megarl.loop.preflight.vision import check_same_images, check_vision
from megarl.models.adapters import EXPERTS, FUSED, adapted_rows, module_of
from megarl.models.architecture import Architecture
from megarl.models.family import architecture, config_corrections, layers_of_stages, read_hf_config
from megarl.models.mtp import check_head
from megarl.models.storage.hub import pinned_name
from megarl.models.storage.hugging_face import HuggingFaceFiles, model_files
from megarl.models.storage.peft import PeftAdapter
from megarl.planner.activations import expert_layers_of
from megarl.planner.parameters import adapter_parameters
from megarl.rollout.engines.adapters import check_adapters, serving_adapter
from megarl.runtime.imports import without_wandb
from megarl.runtime.machine import usable_gpus
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import ADVICE, CORRECTED
from megarl.runtime.messages.terminal import harmful, note, warn
from megarl.types import UserError


def check_model(config: Config, command: str, *, weights: bool = True) -> None:
    """Raise UserError if `command` can't run the policy. Without `weights`, its weight files are not needed."""
    path = config.model.path
    hf_config, arch = _checked_folder("model.path", path, weights, config.model.adapter)
    tokenizer = load_tokenizer(path)
    if config.model.adapter:
        if doubt := PeftAdapter(config.model.adapter).unknown_layout(arch):
            harmful(Harmful.ADAPTER_LAYOUT, doubt, "model.path")
        _describe_adapter(config, command, config.model.adapter)
    check_vocabulary(tokenizer, arch.vocab_size, path)
    if command not in OFFLINE_JOBS:
        check_stop_tokens(tokenizer, hf_config, path)
    if config.rollout.kv_cache_dtype == "nvfp4" and not arch.key_budget:
        raise UserError("rollout.kv_cache_dtype=nvfp4 is only for Qwen4, which is trained for it; use fp8 or auto")
    if command != "eval":
        _check_learner(config, hf_config, arch, config.learner.expert_model_parallel_size)
        _check_updates(config, arch)
    if command not in OFFLINE_JOBS:  # a Ray cluster's engines count as having GPUs
        if config.rollout.placement != "ray":  # a cluster has its own
            arch.check_vllm()
        arch.check_engine_layout(config.rollout.tensor_parallel_size, config.rollout.expert_parallel)
        check_generation(arch, config, on_gpu := usable_gpus() > 0 or config.rollout.placement == "ray")
        check_adapters(config if command == "train" else serving_adapter(config), arch, on_gpu)
        check_decode_context(config, arch, on_gpu)
        check_shapes(config.rollout, arch)
        check_drafter(config, arch, hf_config.model_type, weights=weights)
        if uses_head(config):
            check_head(path, weights)
        if config.rollout.expert_parallel and not arch.experts:
            raise UserError("rollout.expert_parallel=true, but this model has no experts; use false")
    if command not in OFFLINE_JOBS and (too_long := _too_long(config, arch)):  # those drop what doesn't fit
        raise UserError(too_long)
    if command in OFFLINE_JOBS and arch.short_positions and not config.data.max_sequence_tokens:
        raise UserError(
            f"this model's LongRoPE has other frequencies for sequences above {arch.short_positions} tokens; set "
            f"data.max_sequence_tokens={arch.short_positions}, or a higher limit for those"
        )
    is_own_teacher = command == "train" and config.has_local_reference and not config.model.reference
    if is_own_teacher and (too_long := _too_long_for_teacher(config, arch)):
        raise UserError(too_long)
    if config.data.images:
        check_vision(config, path, command, weights)


def _describe_adapter(config: Config, command: str, adapter: str) -> None:
    """Say what becomes of the adapter that a run starts from, and which model the KL refers to."""
    model, base = config.model, pinned_name(config.model.path)
    words = f"model.path={pinned_name(adapter)} is an adapter, and is merged into {base}"
    words += "; a new adapter is trained on top" if config.learner.lora else "; all weights are trained"
    if command == "train" and config.has_local_reference:
        merged = f"the model with this adapter (model.reference={base}: without it)"
        words += f"; the KL refers to {pinned_name(model.reference) if model.reference else merged}"
    note(words, "model.path")


def check_reference(config: Config, *, weights: bool = True) -> None:
    """Raise UserError if the KL's reference model can't score the policy's sequences."""
    path = config.model.reference
    if path is None:
        return
    key, tokenizer = f"model.reference={path}", load_tokenizer(config.model.path)
    try:
        hf_config, arch = _checked_folder("model.reference", path, weights)
        others = load_tokenizer(path).get_vocab()
        if odd := [token for token, number in tokenizer.get_vocab().items() if others.get(token) != number]:
            raise UserError(
                f"{key} has another tokenizer: {odd[0]!r} and {len(odd) - 1} more tokens differ; use a model of the "
                "same family"
            )
        check_vocabulary(tokenizer, arch.vocab_size, path)
        frozen = config.model_copy(update={"learner": config.learner.without_recompute()})
        _check_learner(frozen, hf_config, arch, config.learner.expert_model_parallel_size if arch.experts else 1)
        if config.data.images:
            check_vision(config, path, "sft", weights)
            check_same_images(config, path)
        if too_long := _too_long_for_reference(config, arch):
            harmful(Harmful.SHORT_REFERENCE, f"{key}: {too_long}", "model.reference")
    except UserError as error:  # the readers of a model's files call it model.path
        words = str(error).replace(f"model.path={path}", key)
        raise UserError(words if words.startswith(key) else f"{key}: {words}") from None


def _checked_folder(key: str, path: str, weights: bool, adapter: str | None = None) -> tuple[Any, Architecture]:
    """Check a model's files; return its transformers configuration and its architecture."""
    hf_config = read_hf_config(path)
    arch, files = architecture(hf_config), HuggingFaceFiles(path, adapter) if weights else None
    if files is not None:
        files.check_names(arch, path)
    if config_corrections(path).get("tie_word_embeddings") is False:
        note(
            f"{key}={path}: config.json ties lm_head.weight to the embedding, but it is stored with other "
            "values; like transformers, megarl does not tie them",
            key,
        )
    if files is not None and files.unread:
        unread = ", ".join(files.unread)
        note(f"{key}={path}: these are not part of the model, so they are ignored and exports lack them: {unread}", key)
    for file in model_files(path):
        if not os.access(file, os.R_OK):
            raise UserError(f"{file} can't be read; check its permissions")
    return hf_config, arch


def _check_learner(config: Config, hf_config: Any, arch: Architecture, expert_parallel_size: int) -> None:
    """Check that the learner can build and run a model in its layout, precision and options."""
    learner = config.learner
    arch.check_layout(
        learner.tensor_model_parallel_size,
        learner.pipeline_model_parallel_size,
        expert_parallel_size,
        learner.virtual_pipeline_model_parallel_size,
    )
    check_training(arch, config)
    options = learner.megatron or learner.megatron_ddp or learner.megatron_optimizer
    if options or learner.precision_aware_optimizer or learner.optimizer_cpu_offload or torch.cuda.is_available():
        with without_wandb():
            from megarl.learner.model import check_options  # only then, as it imports Megatron

        check_options(learner, config.model.precision, hf_config)
    is_asked_for = learner.attention_backend in OWN_BACKENDS
    if config.model.precision == "bf16" and not is_asked_for and (reason := missing_here(arch, learner)):
        warn(
            CORRECTED,
            f"running {hf_config.model_type} without Transformer Engine's faster layers: {reason}",
            "model.path",
        )


def _check_updates(config: Config, arch: Architecture) -> None:
    """Check the options that apply only to the model that is trained."""
    learner = config.learner
    modules = [*dict.fromkeys(module_of(name) for row in adapted_rows(arch, FUSED) for name in row.hf)]
    modules += [EXPERTS] * bool(arch.experts)
    if learner.lora and (absent := [name for name in learner.lora.targets if name not in (*FUSED, *modules)]):
        outside = " outside of experts" * (EXPERTS not in absent)
        words = f"learner.lora.targets: this model has no {', '.join(absent)}{outside}"
        if len(absent) == len(learner.lora.targets):
            usable = [name for name in modules if name != EXPERTS or _every_stage_has_experts(config, arch)]
            raise UserError(f"{words}; use {', '.join(usable)}")
        warn(ADVICE, f"{words}; it has {', '.join(modules)}", "learner.lora.targets")
    if learner.lora:
        _check_lora(config, learner.lora, arch)
    if learner.lora and config.optim.lr < 2e-6:
        warn(
            ADVICE,
            f"optim.lr={config.optim.lr:g} is too low for LoRA adapters (learner.lora), which need about ten times the "
            "rate of full training; 1e-5 is usual",
            "optim.lr",
        )
    if learner.replay_routes and not arch.experts:
        raise UserError("learner.replay_routes=true, but this model has no experts; use false")
    if config.rollout.routing_replay and not arch.experts:
        raise UserError("rollout.routing_replay=true, but this model has no experts; use false")
    if learner.router_aux_loss and not arch.experts:
        raise UserError(f"learner.router_aux_loss={learner.router_aux_loss:g}, but this model has no experts; use 0")
    if learner.router_aux_loss and learner.share_prompts is True:
        key = "learner.share_prompts"
        warn(ADVICE, f"{key}=true has no effect: learner.router_aux_loss counts each response's prompt", key)


def _every_stage_has_experts(config: Config, arch: Architecture) -> bool:
    chunks = config.learner.pipeline_model_parallel_size * config.learner.virtual_pipeline_model_parallel_size
    return all(expert_layers_of(arch, layers_of_stages(arch.num_layers, chunks)))


def _check_lora(config: Config, lora: LoraConfig, arch: Architecture) -> None:
    adapts_experts = bool(arch.experts and lora.rank_of_experts)
    adapts_others = adapter_parameters(arch, lora.rank, tuple(lora.targets))
    if not adapts_experts and not adapts_others:
        raise UserError(
            f"learner.lora.targets={lora.targets} are only in this model's routed experts, which they don't reach; "
            "add experts, or linear_qkv and linear_proj"
        )
    if not adapts_others and not _every_stage_has_experts(config, arch):
        raise UserError(
            f"learner.lora.targets={lora.targets} leave a pipeline stage without experts nothing to train; add "
            "linear_qkv and linear_proj, or use fewer stages"
        )
    if adapts_experts and config.learner.megatron.get(key := "use_transformer_engine_op_fuser"):
        raise UserError(f"learner.megatron.{key} would bypass the experts' adapters; remove it")


def _too_long_for_reference(config: Config, arch: Architecture) -> str | None:
    """Return one line if the reference has fewer positions than the sequences that it may have to score."""
    if not config.is_offline:
        return _too_long(config, arch) or _too_long_for_teacher(config, arch)
    longest, positions = token_limits(config, "conversation").sequence, arch.max_position_embeddings
    if longest <= positions:
        return None
    fix = f"set data.max_sequence_tokens={positions}"
    return f"a row may have {longest} tokens, more than its {positions} positions; {fix}"


def _too_long_for_teacher(config: Config, arch: Architecture) -> str | None:
    """Return one line if the longest teacher prompt with its response has more tokens than the model has positions."""
    if arch.short_positions and config.max_sequence_tokens <= arch.short_positions < config.max_teacher_tokens:
        return (
            f"a teacher prompt and its response may have {config.max_teacher_tokens} tokens, but this run has "
            f"LongRoPE's frequencies for up to {arch.short_positions}; set recipe.max_teacher_prompt_tokens="
            f"{arch.short_positions - config.rollout.max_response_tokens}"
        )
    if config.max_teacher_tokens <= arch.max_position_embeddings:
        return None
    return (
        f"a teacher prompt and its response may have {config.max_teacher_tokens} tokens, more than this model's "
        f"{arch.max_position_embeddings} positions; set recipe.max_teacher_prompt_tokens="
        f"{arch.max_position_embeddings - config.rollout.max_response_tokens}"
    )


def _too_long(config: Config, arch: Architecture) -> str | None:
    """Return one line if the config's longest sequence has more tokens than the model has positions."""
    if config.max_sequence_tokens <= arch.max_position_embeddings:
        return None
    section = "eval" if config.max_eval_prompt_tokens > config.data.max_prompt_tokens else "data"
    return (
        f"{section}.max_prompt_tokens + max_response_tokens (of rollout or eval) = {config.max_sequence_tokens} is "
        f"more than this model's {arch.max_position_embeddings} positions; lower one of them"
    )
