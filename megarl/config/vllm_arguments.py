"""rollout.vllm: the user's own arguments for vLLM's engine, and those that megarl owns.

megarl owns the arguments that decide which policy is sampled, where the weights lie and how they are synced. All others
change speed, memory or rounding, and may be set.
"""

import ast
import importlib.util
from fnmatch import fnmatchcase
from pathlib import Path

from pydantic import JsonValue

from megarl.runtime.messages.spelling import did_you_mean
from megarl.types import UserError

VllmArguments = dict[str, bool | int | float | str | list[JsonValue] | dict[str, JsonValue] | None]
WITHOUT_DRAFT_MODEL = ("ngram", "ngram_gpu", "suffix")  # methods of speculative decoding
OF_PIXELS = ("mm_processor_kwargs", "mm_device_do_normalize")  # owned with images, and without effect on text
# What to do instead -> names of arguments, as shell patterns.
OWNED = {
    "use rollout.tensor_parallel_size": "tensor_parallel_size",
    "use rollout.expert_parallel": "enable_expert_parallel",
    "use rollout.decode_context_parallel_size": "decode_context_parallel_size",
    "use rollout.nodes_per_engine": "nnodes node_rank master_addr master_port",
    "use rollout.engines": "data_parallel_*",
    "use rollout.placement": "distributed_executor_backend device_ids",
    "use rollout.max_sequences": "max_num_seqs",
    "use rollout.gpu_memory_utilization": "gpu_memory_utilization",
    "use rollout.enforce_eager": "enforce_eager",
    "use rollout.quantization": "quantization",
    "use rollout.kv_cache_dtype": "kv_cache_dtype",
    "use learner.lora and rollout.lora": "enable_lora",
    "use rollout.routing_replay": "enable_return_routed_experts",
    "use data.max_prompt_tokens and rollout.max_response_tokens": "max_model_len",
    "use model.precision": "dtype",
    "use rollout.vllm.speculative_config": "spec_*",
    "use run.seed": "seed",
    "use run.profile_steps": "profiler_config",
    "the model and its tokenizer come from model.path; remove it": """
        model model_weights model_impl model_class_overrides hf_config_path hf_overrides hf_token config_format runner
        convert *revision tokenizer tokenizer_mode skip_tokenizer_init trust_remote_code""",
    "the engine would sample from another distribution than the learner's; remove it": """
        logprobs_mode logits_processors *generation_config watermark_config disable_sliding_window
        kv_sharing_fast_prefill diffusion_config masked_token_ids""",
    "weight sync relies on megarl's value; remove it": """
        load_format model_loader_extra_config weight_transfer_config worker_cls worker_extension_cls scheduler_cls
        pipeline_parallel_size *context_parallel_size *eplb* *elastic_ep* cpu_offload_* offload_*
        enable_sleep_mode enable_cumem_allocator sleep_mode_backend model_share_config engram_config""",
    "KV cache outside the engine would outlive a weight sync; remove it": "kv_transfer_config kv_offloading_*",
}


def check_not_owned(arguments: VllmArguments) -> None:
    """Raises UserError for an argument that megarl sets itself."""
    speculation = arguments.get("speculative_config")
    if speculation and not (isinstance(speculation, dict) and speculation.get("method") in WITHOUT_DRAFT_MODEL):
        raise UserError(
            "rollout.vllm.speculative_config: weight sync doesn't load a draft model; use a method without one "
            f"({', '.join(WITHOUT_DRAFT_MODEL)}), rollout.speculative_tokens or rollout.drafter"
        )
    if isinstance(speculation, dict) and speculation.get("rejection_sample_method") == "synthetic":
        raise UserError(
            "rollout.vllm.speculative_config.rejection_sample_method=synthetic accepts drafts at random, so the engine "
            "would sample from another distribution than the learner's; remove it"
        )
    refined = arguments.get("quantization_config") or {}
    ignored = refined.get("ignore", []) if isinstance(refined, dict) else None
    if not (isinstance(ignored, list) and all(isinstance(layer, str) for layer in ignored)):
        raise UserError("rollout.vllm.quantization_config: expected a mapping such as {ignore: ['*.o_proj']}")
    if arguments.get("moe_backend") == "cutlass":
        raise UserError("rollout.vllm.moe_backend=cutlass keeps GPU state that a weight sync invalidates; use triton")
    for name in arguments:
        for fix, patterns in OWNED.items():
            if any(fnmatchcase(name, pattern) for pattern in patterns.split()):
                raise UserError(f"rollout.vllm.{name} can't be set: {fix}")


def check_known(arguments: VllmArguments) -> None:
    """Raises UserError for an argument that the installed vLLM doesn't have, or a text for one of its booleans."""
    known = engine_arguments()
    for name, value in arguments.items():
        if known and name not in known:
            hint = did_you_mean(name.replace("-", "_").lstrip("_"), known) or "; see vllm.EngineArgs"
            raise UserError(f"rollout.vllm.{name} is not an argument of the installed vLLM{hint}")
        if isinstance(value, str) and known.get(name) in ("bool", "bool | None"):
            raise UserError(f"rollout.vllm.{name}={value!r}: should be a boolean, true or false")


def engine_arguments() -> dict[str, str]:
    """Return the fields of vllm.EngineArgs with their annotations; none without vLLM.

    They are read from its source: importing vLLM takes seconds, and sets variables that the ranks would inherit.
    """
    spec = importlib.util.find_spec("vllm")
    if spec is None or spec.origin is None:
        return {}
    module = ast.parse((Path(spec.origin).parent / "engine" / "arg_utils.py").read_text(encoding="utf-8"))
    (arguments,) = [node for node in module.body if isinstance(node, ast.ClassDef) and node.name == "EngineArgs"]
    fields = [field for field in arguments.body if isinstance(field, ast.AnnAssign)]
    return {ast.unparse(field.target): ast.unparse(field.annotation) for field in fields}
