"""The arguments of vllm.LLM for a config, and which configs this hardware can't serve."""

import os
from pathlib import Path
from typing import Any

import torch

from megarl.config import Config
from megarl.config.decode_context import decode_context_size
from megarl.config.drafts import most_drafts
from megarl.config.engine_hardware import engine_refusal
from megarl.config.quantization import quantization_options
from megarl.config.rollout import used_temperature
from megarl.config.vllm_arguments import OF_PIXELS, check_known
from megarl.models.family import architecture, config_corrections, is_recurrent, read_hf_config
from megarl.models.wrappers import engine_overrides
from megarl.monitoring.profiling import FOLDER
from megarl.planner.drafts import draft_schedule
from megarl.rollout.engines.adapters import serves_expert_adapters
from megarl.rollout.engines.engine import has_gpus
from megarl.rollout.engines.latent_attention import latent_options
from megarl.rollout.engines.logprobs import listed_tokens
from megarl.rollout.engines.speculation import speculation_options
from megarl.rollout.weight_sync.transfer import WORKER_EXTENSION
from megarl.runtime.files import read_json
from megarl.runtime.machine import has_bf16_products
from megarl.runtime.memory import GIB
from megarl.runtime.messages.log import ADVICE, CORRECTED
from megarl.runtime.messages.secrets import with_variables
from megarl.runtime.messages.terminal import warn
from megarl.types import UserError

PREFILL_TOKENS = 8192  # prompt tokens that an engine on a CPU processes at a time, in whole prompts
CPU_BLOCK_TOKENS = 128  # vLLM's default
SPARE_BLOCKS = 4  # for vLLM's null block, and windows that straddle blocks
SMALLEST_CACHE = GIB // 16
LARGE_MASKS = 4 * GIB  # of a step
# Arguments that only change speed on GPUs. The rejection sampler of every speculative method divides logits by
# uninitialised memory on CPUs: its fallback for Triton's kernel writes the temperatures into an integer copy.
WRONG_ON_CPUS = ("speculative_config",)


def weights_dtype(config: Config) -> torch.dtype:
    """The type in which an engine computes and gets its weights: float32 also where a CPU has no bf16 products,
    except for recurrent layers, whose CPU kernels need bf16. This machine says nothing about a Ray cluster's nodes."""
    has_bf16 = config.rollout.placement == "ray" or has_gpus() or has_bf16_products()
    has_bf16 = has_bf16 or is_recurrent(config.model.path)
    return torch.bfloat16 if has_bf16 and config.model.precision != "fp32" else torch.float32


def engine_options(config: Config, on_gpu: bool | None = None) -> dict[str, Any]:
    """Return the arguments of vllm.LLM. Weights start as dummies: the learner's first update brings the real ones.

    `on_gpu`: whether the engines have GPUs; None: if this machine has.
    """
    on_gpu = has_gpus() if on_gpu is None else on_gpu
    rollout, model = config.rollout, Path(config.model.path)
    options: dict[str, Any] = {
        "model": str(model.absolute()),  # an engine may have another working folder
        "load_format": "dummy",
        "config_format": "hf",  # even if other formats lie in the folder
        "tokenizer_mode": "hf",
        "trust_remote_code": False,
        "dtype": str(weights_dtype(config)).removeprefix("torch."),
        "seed": config.run.seed,
        "max_model_len": config.max_sequence_tokens,
        "max_num_seqs": config.max_sequences,
        "tensor_parallel_size": config.rollout.tensor_parallel_size,
        "logprobs_mode": "processed_logprobs",
        "worker_extension_cls": WORKER_EXTENSION,
        "enforce_eager": config.rollout.enforce_eager or not on_gpu,
        "disable_log_stats": True,
    }
    changes = config_corrections(model) if (model / "config.json").is_file() else {}
    options |= latent_options(model, on_gpu)
    if config.data.images:  # requests bring their tensors; vLLM's own processor only sizes the encoder's memory
        options["mm_processor_kwargs"] = config.data.image_processor
        options |= {"mm_processor_cache_gb": 0, "limit_mm_per_prompt": {"video": 0}}
        options["mm_device_do_normalize"] = False  # it would normalise the pixels a second time
    if rollout.expert_parallel:
        options["enable_expert_parallel"] = True
    if rollout.decode_context_parallel_size != 1:
        arch = architecture(read_hf_config(model))
        options["decode_context_parallel_size"] = decode_context_size(config, arch, on_gpu)
    if rollout.kv_cache_dtype != "auto":
        options["kv_cache_dtype"] = rollout.kv_cache_dtype
    if rollout.routing_replay:
        options["enable_return_routed_experts"] = True
    if config.run.profile_steps:
        folder = (Path(config.run.dir) / FOLDER).resolve()
        options["profiler_config"] = {
            "profiler": "torch",
            "torch_profiler_dir": str(folder),
            "torch_profiler_with_stack": False,  # stacks take minutes to write
        }
    if on_gpu:
        options["gpu_memory_utilization"] = config.engine_share
        options["enable_sleep_mode"] = config.engines_sleep
        if config.learner.fp32_logits:  # else both sides' log-probs would differ by the rounding of bf16 logits
            changes |= {"head_dtype": "float32"}
        changes |= _without_image_attention(model)
    else:
        # If a prompt is cut in two, vLLM rewinds the request's random generator, which CPU generators can't do.
        options["enable_chunked_prefill"] = False
        options["max_num_batched_tokens"] = max(config.max_sequence_tokens, PREFILL_TOKENS)
        options["kv_cache_memory_bytes"] = cpu_cache_bytes(config)
        if is_recurrent(model):  # vLLM caches recurrent states only with chunked prefill
            options["enable_prefix_caching"] = False
    ignored = OF_PIXELS if on_gpu else OF_PIXELS + WRONG_ON_CPUS
    given = {name: value for name, value in with_variables(rollout.vllm, "rollout.vllm").items() if name not in ignored}
    if rollout.sampling_mask:
        given["max_logprobs"] = listed_tokens(rollout.top_k)
    elif config.recipe.score_centering:
        given["max_logprobs"] = config.recipe.top_logprobs
    of_engine, of_text_model = _ngram_options(model)
    overrides = changes if config.data.images else engine_overrides(model, changes, **of_text_model)
    options |= {"hf_overrides": overrides} | of_engine | given
    if rollout.quantization != "none":
        unquantized = architecture(read_hf_config(model)).unquantized if (model / "config.json").is_file() else ()
        options |= quantization_options(rollout, config.data.images, unquantized)
    schedule = draft_schedule(config, architecture(read_hf_config(model))) if most_drafts(config) else []
    return options | speculation_options(config, options, schedule)


def _ngram_options(model: Path) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return Qwen4's further arguments, and the changes to its text model's keys; vllm_ngrams.py supplies the table.

    vLLM allows the NVFP4 cache only under the multimodal class's name, so the text model's class gets that name.
    """
    if not is_recurrent(model) or not (ngrams := architecture(read_hf_config(model)).ngrams):
        return {}, {}
    name = "Qwen4MoeForConditionalGeneration"
    classes = {name: "vllm.models.qwen4_exp:Qwen4ExpForCausalLM"}
    of_engine = {"engram_config": {"disk_offload": True}, "model_class_overrides": classes}
    return of_engine, {"architectures": [name], "eos_token_id": ngrams.boundary}


def _without_image_attention(model: Path) -> dict[str, Any]:
    """Return the change to config.json that keeps Gemma 4 on vLLM's causal attention backend.

    Its tokens of an image see each other. For that, vLLM would choose a backend that has no full CUDA graph for a step
    with drafts, although these engines get only text.
    """
    keys = read_json(model / "config.json") if (model / "config.json").is_file() else {}
    if str(keys.get("model_type")).startswith("gemma4"):
        return {"use_bidirectional_attention": None}
    return {}


def cpu_cache_bytes(config: Config) -> int:
    """Return rollout.kv_cache_gib, or less if the engine's sequences can't fill it: vLLM touches all of it at once."""
    rollout, model, limit = config.rollout, Path(config.model.path), config.rollout.kv_cache_gib * GIB
    if config.has_episodes or "num_gpu_blocks_override" in rollout.vllm:  # waiting episodes keep their prefixes
        return limit
    if not (model / "config.json").is_file() or is_recurrent(model):
        return limit
    arch, given = architecture(read_hf_config(model)), rollout.vllm.get("block_size")
    block = given if isinstance(given, int) and given > 0 else CPU_BLOCK_TOKENS
    widest = max(shape.num_query_groups * shape.head_dim for shape in arch.attentions)
    numbers = max(2 * arch.num_layers * widest, int(arch.cached_numbers(1)))
    tokens = (config.max_sequences * (config.max_sequence_tokens // block + 1) + SPARE_BLOCKS) * block
    # A quarter more: vLLM pads its groups of windowed and global layers to one size.
    return min(limit, max(tokens * numbers * weights_dtype(config).itemsize * 5 // 4, SMALLEST_CACHE))


def check_engine_options(config: Config, on_gpu: bool, capability: tuple[int, int] | None = None) -> None:
    """Raises UserError if engines on this hardware can't run as the config says.

    `capability` is that of a Ray cluster's GPUs, if it is known; other engines have this machine's GPUs.
    """
    rollout = config.rollout
    if rollout.vllm:
        check_known(rollout.vllm)
    for section, given in (("rollout", rollout.temperature), ("eval", config.eval.temperature)):
        if (used := used_temperature(given)) != given:
            warn(
                CORRECTED,
                f"{section}.temperature={given:g} is below vLLM's lowest; using {used:g}",
                f"{section}.temperature",
            )
    tokens = config.schedule.prompts_per_step * config.schedule.samples_per_prompt * rollout.max_response_tokens
    if rollout.sampling_mask and rollout.top_p == 1 and (size := 4 * rollout.top_k * tokens) > LARGE_MASKS:
        warn(
            ADVICE,
            f"rollout.sampling_mask=true with top_k={rollout.top_k} and no top_p: a step's masks take up to "
            f"{size / GIB:.0f} GiB, on rank 0 and in the journal; lower rollout.top_p or rollout.top_k",
            "rollout.sampling_mask",
        )
    if on_gpu:
        if rollout.fp8_setting and rollout.placement != "ray" and has_gpus():
            capability = torch.cuda.get_device_capability()
        if capability and rollout.fp8_setting:
            arch = architecture(read_hf_config(config.model.path))
            if refusal := engine_refusal(rollout, arch, capability):
                raise UserError(refusal)
        return
    for name in filter(rollout.vllm.get, WRONG_ON_CPUS):
        warn(CORRECTED, f"rollout.vllm.{name} is ignored: on CPUs, vLLM would sample from another distribution with it")
    if setting := rollout.fp8_setting:
        raise UserError(f"{setting} needs FP8 kernels, but the engines run on CPUs; remove it")
    if rollout.placement == "ray" and serves_expert_adapters(config, on_gpu=True):
        raise UserError("learner.lora.targets: on CPUs vLLM can't apply adapters of experts; use rollout.lora=merged")
    if drafts := rollout.speculative_tokens:
        raise UserError(f"rollout.speculative_tokens={drafts}: on CPUs vLLM would sample wrongly with drafts; use 0")
    if rollout.drafter:
        raise UserError("rollout.drafter: on CPUs vLLM would sample wrongly with drafts; use rollout.drafter=null")
    if rollout.expert_parallel:  # they ignore which experts are local, and read beyond their weights
        raise UserError("rollout.expert_parallel=true: vLLM's MoE kernels for CPUs don't support it; use false")
    if rollout.routing_replay and os.environ.get("VLLM_USE_V2_MODEL_RUNNER") != "1":
        raise UserError(
            "rollout.routing_replay=true: vLLM captures routes only in its V2 model runner, which CPUs lack without "
            "triton-cpu; use false" + ", perhaps with learner.replay_routes=true" * (config.updates_per_step > 1)
        )
    if rollout.vllm.get("enable_chunked_prefill"):
        raise UserError("rollout.vllm.enable_chunked_prefill=true fails with seeded requests on CPUs; remove it")
