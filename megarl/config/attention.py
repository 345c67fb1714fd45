"""Whether Transformer Engine has a fused attention kernel for a model, on a GPU and with a learner's options.

Without one it falls back, in silence, to attention that keeps whole matrices, so the learner then uses megarl's own
layers. The rules are those of Transformer Engine 2.17 for training on packed sequences (`get_attention_backend`,
`nvte_get_fused_attn_backend`); check them when it is upgraded.
"""

import inspect
import os
from dataclasses import dataclass

import torch

from megarl.config.combined import USUAL_MICRO_BATCH_TOKENS
from megarl.config.learner import LearnerConfig
from megarl.models.architecture import Architecture
from megarl.ops import implementation
from megarl.runtime.libraries.versions import LIBRARIES, package_versions, satisfies
from megarl.types import UserError

OWN_BACKENDS = ("varlen", "masked")  # the values of learner.attention_backend that choose megarl's own layers
FLASH_HEAD_DIM = 256  # the widest heads that torch's FlashAttention takes
WIDE_FLASH = ((8, 0), (9, 0), (10, 0), (12, 0))  # where flash-attn 2 takes heads of more than 192
SINK_HEADS = (64, 128, 256)  # for others cuDNN's gradient of the sinks is wrong before 9.26 (TransformerEngine#3249)


@dataclass(frozen=True)
class Kernels:
    """What decides which attention kernels a machine has. The defaults: an H100 with the locked packages."""

    capability: tuple[int, int] = (9, 0)
    cudnn: int = 92000
    flash: bool = False
    deterministic: bool = False
    transformer_engine: str = LIBRARIES["transformer-engine"].current

    @classmethod
    def here(cls) -> Kernels:
        deterministic = os.environ.get("NVTE_ALLOW_NONDETERMINISTIC_ALGO") == "0"
        return cls(
            torch.cuda.get_device_capability(),
            torch.backends.cudnn.version() or 0,
            implementation.has_flash_attention(),
            deterministic or torch.are_deterministic_algorithms_enabled(),
            package_versions(["transformer-engine"]).get("transformer-engine", cls.transformer_engine),
        )


def missing_kernel(arch: Architecture, learner: LearnerConfig, kernels: Kernels) -> str | None:
    """Return why this model can't use Transformer Engine's layers where others do; None if it can."""
    backend, has_hopper = learner.attention_backend, kernels.capability == (9, 0)
    if backend in OWN_BACKENDS:
        return f"learner.attention_backend={backend} chooses megarl's own"
    if not arch.fits_transformer_engine:
        return "this family doesn't support them"
    if learner.context_parallel_size > 1 and (arch.sinks or any(arch.windowed)):
        return "their ring attention, for learner.context_parallel_size > 1, has no sliding windows or sinks"
    if backend == "unfused" or arch.key_budget:  # asked for; sparse attention is megarl's own in any layer
        return None
    if arch.sinks:
        if backend == "flash":
            return "learner.attention_backend=flash has no attention sinks"
        if kernels.capability[0] not in (9, 10) or kernels.cudnn < 91800:
            return "attention sinks need Hopper or data-centre Blackwell, and cuDNN 9.18"
        if kernels.deterministic:
            return "cuDNN has no deterministic attention with sinks"
        if arch.head_dim not in SINK_HEADS:
            return f"cuDNN's gradient of attention sinks is wrong with head_dim={arch.head_dim}"
    if learner.packing and backend != "flash" and wrong_packed_gradients(kernels):
        return "before release 2.18, their packed attention has wrong gradients on this GPU (TransformerEngine#3333)"
    if arch.head_dim <= 128:
        return None
    by_cudnn = has_hopper and arch.head_dim <= 256  # also for MLA: Megatron pads packed values to the keys' size
    by_flash = kernels.flash and not arch.sinks and arch.head_dim <= (256 if kernels.capability in WIDE_FLASH else 192)
    if (by_cudnn and backend != "flash") or (by_flash and backend != "fused"):
        return None
    return f"neither cuDNN nor an installed flash-attn can train with head_dim={arch.head_dim} on this GPU"


def wrong_packed_gradients(kernels: Kernels) -> bool:
    """Return whether Transformer Engine writes cuDNN's softmax statistics in one layout, and reads them in another."""
    return kernels.capability[0] == 12 and satisfies(kernels.transformer_engine, "<2.18")


def fits_varlen(head_dim: int, has_sinks: bool) -> bool:
    """Return whether torch's FlashAttention takes such heads in bf16; megarl's own layers else need dense masks."""
    return head_dim <= FLASH_HEAD_DIM and not has_sinks


def has_varlen_attention(learner: LearnerConfig) -> bool:
    """Return whether megarl's own layers use torch's FlashAttention on this machine, where it fits."""
    if learner.attention_backend == "masked" or not torch.cuda.is_available():
        return False
    from torch.nn.attention.varlen import varlen_attn

    return "enable_gqa" in inspect.signature(varlen_attn).parameters  # its first releases also lack windows


def check_deterministic(arch: Architecture, learner: LearnerConfig, kernels: Kernels, gpu_bytes: int) -> None:
    """Raise UserError if cuDNN's deterministic backward pass would need more than a tenth of a GPU's memory.

    Before 9.25 its workspace has 2 bytes for each pair of tokens, head and sequence (cudnn-frontend#398). For packed
    tokens, Transformer Engine pads the sequences to 32, and each one's length to a power of two of all tokens.
    """
    is_by_cudnn = learner.attention_backend not in ("flash", "unfused") and kernels.capability[0] >= 9
    if not (kernels.deterministic and kernels.cudnn < 92500 and is_by_cudnn and learner.packing):
        return
    most = learner.micro_batch_tokens or USUAL_MICRO_BATCH_TOKENS
    tokens = max(1024, 1 << (most // learner.context_parallel_size - 1).bit_length())
    if (needed := 2 * 32 * arch.num_attention_heads // learner.tensor_model_parallel_size * tokens**2) > gpu_bytes / 10:
        raise UserError(
            f"deterministic attention needs {needed / 2**30:,.0f} GiB of workspace with this cuDNN; unset "
            "NVTE_ALLOW_NONDETERMINISTIC_ALGO, or lower learner.micro_batch_tokens"
        )


def missing_here(arch: Architecture, learner: LearnerConfig) -> str | None:
    """Return `missing_kernel` for this machine; None also if no model gets Transformer Engine's layers here."""
    return (
        missing_kernel(arch, learner, Kernels.here())
        if implementation.uses_transformer_engine(torch.bfloat16)
        else None
    )


def has_fused_layers(arch: Architecture, learner: LearnerConfig, dtype: torch.dtype) -> bool:
    """Return whether a learner on this machine uses Transformer Engine's layers for this model."""
    return implementation.uses_transformer_engine(dtype) and not missing_here(arch, learner)
