"""The buffers of vLLM's adapters for experts as the destination of slices, and how its kernels add them."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partialmethod
from typing import Any

import torch
from torch import Tensor
from vllm.config import get_current_vllm_config_or_none
from vllm.model_executor.layers.fused_moe.config import FusedMoEConfig
from vllm.model_executor.layers.fused_moe.experts.lora_experts_mixin import LoRAExpertsMixin

from megarl.models.adapters import EXPERTS
from megarl.resharding.boxes import Box
from megarl.rollout.weight_sync.tracing import Route, Target
from megarl.runtime.libraries.patches import expect, original, patch


class ExpertBuffers:
    """The adapters of a worker's experts in one layer. `wrapper` is vLLM's FusedMoEWithLoRA, named `name`."""

    def __init__(self, name: str, wrapper: Any) -> None:
        self.name, self._wrapper = name, wrapper
        first = ("gate_proj", "up_proj")[-len(wrapper.w13_lora_a_stacked) :]
        pairs = zip(
            (*first, "down_proj"),
            (*wrapper.w13_lora_a_stacked, *wrapper.w2_lora_a_stacked),
            (*wrapper.w13_lora_b_stacked, *wrapper.w2_lora_b_stacked),
            strict=True,
        )
        self.buffers: dict[str, Tensor] = {}  # [local experts, rank, inputs] or [local experts, outputs, rank]
        for projection, a, b in pairs:
            self.buffers |= {f"{name}.{projection}.lora_A.weight": a[0], f"{name}.{projection}.lora_B.weight": b[0]}

    def route(self, factor: str, whole: Box) -> Route:
        """Return this worker's part of a stacked factor, and where it goes. The buffers may be padded."""
        wrapper, matrix = self._wrapper, factor.partition(".*.")[2]
        if (expert_map := wrapper.base_layer.expert_map) is not None:
            local = (expert_map[: len(whole.experts)] >= 0).nonzero().flatten().tolist()
            whole = whole.along(0, range(local[0], local[-1] + 1))
        cut_axis = {"gate_proj.lora_B": 1, "up_proj.lora_B": 1, "down_proj.lora_A": 2}.get(
            matrix.removesuffix(".weight")
        )
        box = whole.part(cut_axis, wrapper.tp_rank, wrapper.tp_size) if cut_axis else whole
        buffer = self.buffers[name := f"{self.name}.{matrix}"]
        return Route(box, [Target(name, int(buffer.storage_offset()), (buffer.stride(0), buffer.stride(1), 1))], set())

    def enable(self) -> None:
        """Have the kernels apply the only adapter. Sleep has discarded these flags, too."""
        self._wrapper.adapter_enabled.zero_()[:1].fill_(1)

    @contextmanager
    def unwrapped(self) -> Iterator[None]:
        """Within the block the experts load and quantize their weights as they do without adapters."""
        experts = self._wrapper.base_layer.routed_experts
        expect("FusedMoEWithLoRA.quant_method")
        prefix = getattr(experts, "lora_base_layer_prefix", "")  # only vLLM 0.32 has it
        # The wrapping method is a submodule, which an attribute of the same name hides.
        vars(experts).update(quant_method=experts.quant_method.old_quant_method, lora_base_layer_prefix="")
        try:
            yield
        finally:
            del vars(experts)["quant_method"]
            experts.lora_base_layer_prefix = prefix


def _rounding_stochastically(experts: Any, apply: Any, context: Any, *, y: Tensor, **arguments: Any) -> Any:
    """vLLM's kernels add B A x to the rounded output, which loses a small update as merging does."""
    from megarl.ops.rounding_kernel import add_stochastically_  # only engines on GPUs have Triton

    result = apply(experts, context, y=(change := torch.zeros_like(y)), **arguments)
    add_stochastically_(y, change)
    return result


def _set_is_adapted(moe_config: Any, has_lora: bool) -> None:
    """Under LoRA, vLLM 0.32 chooses kernels that can adapt experts even if these get no adapters. CPUs lack those."""
    config = get_current_vllm_config_or_none()
    targets = config.lora_config.target_modules if config and config.lora_config else None
    vars(moe_config)["is_adapted"] = has_lora and (targets is None or EXPERTS in targets)


def prepare_vllm_experts() -> None:
    """Call this before vLLM builds a model."""
    is_adapted = property(lambda moe_config: vars(moe_config)["is_adapted"], _set_is_adapted)
    patch(FusedMoEConfig, "FusedMoEConfig.is_lora_enabled", is_adapted)
    for target in ("LoRAExpertsMixin.apply_w13_lora", "LoRAExpertsMixin.apply_w2_lora"):
        patch(LoRAExpertsMixin, target, partialmethod(_rounding_stochastically, original(LoRAExpertsMixin, target)))
