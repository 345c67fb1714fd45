"""learner.megatron, megatron_ddp and megatron_optimizer: the user's own values for fields of Megatron's configs.

megarl owns the fields that decide which function is trained, how gradients are scaled and where state lies. All others
that megatron_fields.json lists change speed, memory or rounding, and may be set. A field that a later release has
added is refused until someone has reviewed it, and a run warns if that field, or another default, may be in effect.
"""

import dataclasses
import enum
import json
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path
from typing import Any, get_args, get_type_hints

import torch
from megatron.core.distributed import DistributedDataParallelConfig
from megatron.core.optimizer import OptimizerConfig
from megatron.core.transformer.transformer_config import TransformerConfig
from pydantic import ConfigDict, TypeAdapter, ValidationError

from megarl.config import LearnerConfig
from megarl.runtime.libraries.versions import described, installation
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.spelling import nearest
from megarl.runtime.messages.terminal import warn
from megarl.types import UserError

CLASSES: dict[str, Any] = {
    "megatron": TransformerConfig,
    "megatron_ddp": DistributedDataParallelConfig,
    "megatron_optimizer": OptimizerConfig,
}
# "settable": key -> its fields that users may set. "defaults": field -> its defaults in the tested releases.
REVIEWED = json.loads(Path(__file__).with_name("megatron_fields.json").read_text())
DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16}
# Key -> why megarl owns some fields, and what to do instead -> their names, as shell patterns.
OWNED = {
    "megatron": {
        "the model's config.json decides it; remove it": """
            num_layers hidden_size ffn_hidden_size num_attention_heads num_query_groups kv_channels normalization
            layernorm_* gated_linear_unit activation_func activation_func_clamp_value glu_linear_offset add_*bias* qk_*
            softmax_* window_* rotary_* no_rope_freq mrope_section apply_residual_connection_post_layernorm
            apply_query_key_layer_scaling attention_output_gate multi_latent_attention experimental_attention_variant
            dsa_* linear_* mamba_* is_hybrid_model heterogeneous_block_specs mtp_* use_mup mup_* num_moe_experts
            moe_ffn_hidden_size moe_layer_freq moe_latent_size moe_router_topk* moe_router_num_groups
            moe_router_group_topk moe_router_pre_softmax moe_router_score_function moe_router_enable_expert_bias
            moe_shared_expert_intermediate_size moe_shared_expert_gate moe_apply_probs_on_input""",
        "use the learner's own keys for the parallel layout": """
            *_parallel_size *_parallel_sizes sequence_parallel *_num_weight_shards
            *gtp_weight_remat_size pipeline_model_parallel_layout num_layers_in_* account_for_*
            microbatch_group_size_per_vp_stage""",
        "use model.precision and learner.fp8_recipe": """
            fp16 bf16 params_dtype pipeline_dtype *autocast* fp8 fp8_recipe fp4* quant_recipe *kitchen*""",
        "use learner.attention_backend": "attention_backend",
        "use learner.router_aux_loss": "moe_aux_loss_coeff moe_z_loss_coeff moe_router_load_balancing_type",
        "the learner would compute other log-probs than the rollout engine; remove it": """
            *_dropout moe_input_jitter_eps moe_router_bias_update_rate moe_router_force_* moe_token_dropping
            moe_*capacity* moe_router_dtype moe_router_quantile_*""",
        "it bypasses the recording and replay of routes; remove it": "moe_router_fusion moe_enable_routing_replay",
        "weight sync and checkpoints rely on megarl's value; remove it": """
            fp8_param *_glu_interleave_size moe_single_grouped_* use_grouped_gemm_for_* transformer_impl
            use_inference_optimized_layers hetereogenous_dist_checkpoint init_model_with_meta_device""",
        "the loss and its gradients rely on megarl's value; remove it": """
            calculate_per_token_loss *grad*_func *sync_func timers defer_embedding_wgrad_compute delay_wgrad_compute
            fp8_output_proj overlap_moe_expert_parallel_comm overlap_dispatch_backward_with_experts_wgrad""",
        "it needs micro-batches of one fixed size; remove it": "variable_seq_lengths tp_comm_overlap *cuda_graph*",
    },
    "megatron_ddp": {
        "use learner.overlap_grad_reduce and learner.overlap_param_gather": "overlap_* align_param_gather",
        "use bucket_size": "num_buckets",
        "the loss and its gradients rely on megarl's value; remove it": """
            grad_reduce_in_fp32 param_name_patterns_* average_in_collective delay_wgrad_compute check_for_*""",
        "weight sync, offload and checkpoints rely on megarl's value; remove it": """
            use_distributed_optimizer num_distributed_optimizer_instances fp?_param_gather reuse_grad_buf_* *fsdp*
            nccl_ub""",
    },
    "megatron_optimizer": {
        "use the keys of optim": """
            optimizer *lr *weight_decay apply_wd_* adam_* clip_grad sgd_* *muon_* lion_* soap_*""",
        "use run.on_spike": "grad_norm_skip_threshold",
        "use model.precision": "fp16 bf16 params_dtype fp8_recipe *loss_scale* hysteresis",
        "use learner.optimizer_cpu_offload and learner.precision_aware_optimizer": """
            optimizer_cpu_offload optimizer_offload_fraction use_precision_aware_optimizer""",
        "use learner.overlap_param_gather": "overlap_param_gather*",
        "weight sync, offload and checkpoints rely on megarl's value; remove it": """
            use_*distributed_optimizer reuse_grad_buf_* main_*_dtype optimizer_cuda_graph timers""",
    },
}


def megatron_config(learner: LearnerConfig, key: str, own: dict[str, Any], subclass: Any = None) -> Any:
    """Return the Megatron config of `key`, or a `subclass` of it: megarl's `own` values, overridden by the user's.

    Raises UserError for a field that doesn't exist, that megarl owns, or whose value Megatron can't take.
    """
    given = _fields(learner, key)
    _warn_of_unreviewed_defaults(subclass or CLASSES[key], frozenset(own | given))
    try:
        config = (subclass or CLASSES[key])(**own | given)
        if key != "megatron":  # Megatron would check these two only when it builds DDP or the optimizer
            config.validate()
        return config
    except (AssertionError, ValueError) as error:
        if not given:
            raise
        reason = " ".join(str(error).split()) or "an assertion fails"
        raise UserError(f"learner.{key}: Megatron refuses {', '.join(given)}: {reason}; change or remove it") from None


def defaults_of(config: Any) -> dict[str, Any]:
    """Return the defaults of a config class that are numbers, booleans, strings or None."""
    defaults = {field.name: field.default for field in dataclasses.fields(config) if field.init}
    return {name: value for name, value in defaults.items() if isinstance(value, int | float | str | None)}


@cache
def _warn_of_unreviewed_defaults(config: Any, overridden: frozenset[str]) -> None:
    """Warn of a default that has changed, and of a new field whose default isn't one that turns an option off."""
    unreviewed = [
        f"{name}={default!r}"
        for name, default in defaults_of(config).items()
        if name not in overridden and default not in REVIEWED["defaults"].get(name, (None, False))
    ]
    if unreviewed and not (torch.distributed.is_initialized() and torch.distributed.get_rank()):
        warn(
            ADVICE,
            f"{described('megatron-core')} has defaults that megarl doesn't know, and that may change what is trained: "
            f"{', '.join(unreviewed)}; check the model with megarl diff, or {installation('megatron-core')}",
        )


def _fields(learner: LearnerConfig, key: str) -> dict[str, Any]:
    """Return the user's fields with values of Megatron's types."""
    given, config = getattr(learner, key), CLASSES[key]
    if not given:
        return {}
    hints = get_type_hints(config)
    types = {field.name: hints[field.name] for field in dataclasses.fields(config) if field.init}
    for name in given:
        if name not in types:
            meant = nearest(name, types, similarity=0)
            raise UserError(f"learner.{key}: {config.__name__} has no field {name!r}; did you mean {meant}?")
        for reason, patterns in OWNED[key].items():
            if any(fnmatchcase(name, pattern) for pattern in patterns.split()):
                raise UserError(f"learner.{key}.{name} is set by megarl: {reason}")
        if name not in REVIEWED["settable"][key]:
            raise UserError(
                f"learner.{key}.{name} is an option of {described('megatron-core')} that megarl doesn't know, and may "
                "change what is trained; remove it"
            )
    return {name: _typed(f"learner.{key}.{name}", value, types[name]) for name, value in given.items()}


def _typed(key: str, value: Any, annotation: Any) -> Any:
    for kind in (annotation, *get_args(annotation)):
        is_enum = isinstance(kind, type) and issubclass(kind, enum.Enum)
        if names := DTYPES if kind is torch.dtype else kind.__members__ if is_enum else None:
            if isinstance(value, str) and value in names:
                return names[value]
            raise UserError(f"{key}={value!r}: use one of {', '.join(names)}")
    try:
        return TypeAdapter(annotation, config=ConfigDict(arbitrary_types_allowed=True)).validate_python(value)
    except ValidationError as error:
        raise UserError(f"{key}={value!r}: {error.errors()[0]['msg'].lower()}") from None
