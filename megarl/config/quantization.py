"""FP8 rollout: which layers vLLM quantizes, and the shapes that its kernels need."""

import re
from collections.abc import Iterator, Sequence
from fnmatch import fnmatch
from typing import Any

from megarl.config.rollout import RolloutConfig
from megarl.models.architecture import Architecture
from megarl.models.weights import weight_table
from megarl.runtime.libraries.cuda_toolkit import toolkit_folder
from megarl.types import UserError

# In FP8, routers would choose other experts than the learner's.
ROUTERS = ("*.mlp.gate", "*.mlp.router", "*.router.proj", "*.mixer.gate")
ENCODERS = ("*visual.*", "*vision_model.*", "*connector.*")  # the learner's runs in bf16
# vLLM's layer, by the first of its tensors
FUSED = {"q_proj": "qkv_proj", "gate_proj": "gate_up_proj", "in_proj_qkv": "in_proj_qkvz"}
BLOCK = 128  # inputs that share a scale under fp8_per_block
GEMM_MULTIPLE = 16  # of CUTLASS; vLLM's fallbacks for other sizes fail with scales per block or channel


def quantization_options(
    rollout: RolloutConfig, images: bool = False, unquantized: Sequence[str] = ()
) -> dict[str, Any]:
    """Return the arguments of vllm.LLM that quantize, with the user's own quantization_config merged in."""
    if rollout.quantization == "none":
        return {}
    given: Any = rollout.vllm.get("quantization_config") or {}
    options = {
        "quantization": rollout.quantization,
        "quantization_config": given
        | {"ignore": [*given.get("ignore", []), *ROUTERS, *unquantized, *ENCODERS * images]},
    }
    if _needs_triton_experts(rollout) and "moe_backend" not in rollout.vllm:
        options["moe_backend"] = "triton"
    return options


def _needs_triton_experts(rollout: RolloutConfig) -> bool:
    """Return whether the MoE kernel that vLLM would choose can't run."""
    if rollout.quantization == "fp8_per_block":  # FlashInfer's, which calls nvcc for each shape
        return rollout.expert_parallel and toolkit_folder() is None
    # CUTLASS's keeps strides in tensors that CUDA graphs capture, and that a sync or a sleep frees.
    return rollout.quantization == "fp8_per_channel"


def check_shapes(rollout: RolloutConfig, arch: Architecture) -> None:
    """Raises UserError if vLLM's FP8 kernels would fail on a worker's shard of a linear layer. It pads experts."""
    scheme, refined = rollout.quantization, quantization_options(rollout).get("quantization_config", {})
    if scheme not in ("fp8_per_block", "fp8_per_channel") or refined.get("linear"):
        return
    multiple = 1 if scheme == "fp8_per_channel" else GEMM_MULTIPLE if _uses_inductor(rollout) else BLOCK
    for names, outputs, inputs in _linear_shards(arch, rollout.tensor_parallel_size):
        if any(_matches(name, pattern) for name in names for pattern in refined["ignore"]):
            continue
        for side, size, needed in (("outputs", outputs, GEMM_MULTIPLE), ("inputs", inputs, multiple)):
            if size % needed:
                eager = needed == BLOCK and not size % GEMM_MULTIPLE
                raise UserError(
                    f"rollout.quantization={scheme}: at rollout.tensor_parallel_size={rollout.tensor_parallel_size}, a "
                    f"shard of {names[-1]} has {size} {side}, and vLLM{' without torch.compile' * eager} needs a "
                    f"multiple of {needed}; use rollout.quantization=fp8_per_{'channel' if eager else 'tensor'}"
                )


def _uses_inductor(rollout: RolloutConfig) -> bool:
    """Whether activations are quantized by compiled code, which pads them; vLLM's own kernel doesn't."""
    given = rollout.vllm.get("compilation_config")
    compilation = given if isinstance(given, dict) else {"mode": given}
    off = rollout.enforce_eager or rollout.vllm.get("optimization_level") == 0 or compilation.get("mode") in (0, "NONE")
    return not off and compilation.get("backend", "inductor") == "inductor"


def _linear_shards(arch: Architecture, size: int) -> Iterator[tuple[list[str], int, int]]:
    """Yield the names, outputs and inputs of a worker's linear layers, with vLLM's name last.

    Routed experts are left out, and so is what the family keeps in bf16.
    """
    for row in weight_table(arch):
        if len(row.shapes[0]) != 2 or ".layers." not in row.hf[0] or ".experts." in row.hf[0]:
            continue
        tensors = [i for i, name in enumerate(row.hf) if not arch.stays_unquantized(name)]
        if not tensors:
            continue
        parts = [(row.layout.engine_part(i, 0, size, arch) or (0, 1))[1] for i in tensors]
        cuts_inputs = row.layout.axis == 1
        outputs = sum(row.shapes[i][0] // (1 if cuts_inputs else n) for i, n in zip(tensors, parts, strict=True))
        names = [row.hf[i].removesuffix(".weight") for i in tensors]
        if len(names) > 1:
            parent, _, first = names[0].rpartition(".")
            names.append(f"{parent}.{FUSED.get(first, first)}")
        yield names, outputs, row.shapes[0][1] // (parts[0] if cuts_inputs else 1)


def _matches(name: str, pattern: str) -> bool:
    return bool(re.match(pattern[3:], name)) if pattern.startswith("re:") else fnmatch(name, pattern)
