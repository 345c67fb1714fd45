"""Give Megatron's optimizers their whole state from the start, whichever Adam holds it."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from megatron.core.optimizer.distrib_optimizer import DistributedOptimizer

from megarl.runtime.libraries.patches import expect, patch

MOMENTS = ("exp_avg", "exp_avg_sq")


def prepare(optimizer: Any) -> None:
    """Prepare the optimizer, Transformer Engine's, Apex's or torch's, for being saved and restored at any time.

    Its state is created now: a checkpoint may be due before the first update, if all samples were filtered out.
    """
    parts = parts_of(optimizer)
    parts[:] = [part for part in parts if not part.is_stub_optimizer]  # the dense one, if only experts are adapted
    for part in parts:
        _create_state(part)
        if isinstance(part, DistributedOptimizer):
            # Megatron saves only the settings from it; Transformer Engine's own would copy all state to float32.
            plain = partial(torch.optim.Optimizer.state_dict, part.optimizer)
            patch(part.optimizer, "DistributedOptimizer.optimizer.state_dict", plain)
            if not _has_parameters(part):
                with_step = _with_the_step_of(next(filter(_has_parameters, parts)), part)
                patch(part, "DistributedOptimizer.state_dict", with_step)
        if isinstance(part.optimizer, torch.optim.AdamW):
            _fuse_on_gpus(part.optimizer)
            set_torch_step(part.optimizer, 0)


def _fuse_on_gpus(adam: torch.optim.AdamW) -> None:
    """The fused step reads each tensor once, and has no temporaries. Megatron passes no option for it."""
    for group in adam.param_groups:
        if any(param.is_cuda for param in group["params"]):
            group["fused"] = True


def set_torch_step(adam: torch.optim.Optimizer, step: int) -> None:
    """Set the number of steps that torch's Adam has taken. A fused one keeps it on the parameter's device."""
    for group in adam.param_groups:
        for param in group["params"]:
            device = param.device if group.get("fused") else "cpu"
            adam.state[param]["step"] = torch.full((), float(step), device=device)


def parts_of(optimizer: Any) -> list[Any]:
    """Return the optimizer's parts, one for each kind of parameter."""
    return getattr(optimizer, "chained_optimizers", [optimizer])


def owned_slice(part: DistributedOptimizer, param: torch.Tensor) -> slice:
    """Return the slice of a flattened parameter that this rank's optimizer owns."""
    buffer, dtype, bucket = part.model_param_gbuf_map[param]
    span = part.gbuf_ranges[buffer][dtype][bucket]["param_map"][param]["param"]
    return slice(span.start, span.end)


def _has_parameters(part: Any) -> bool:
    return any(group["params"] for group in part.optimizer.param_groups)


def _with_the_step_of(other: DistributedOptimizer, empty: DistributedOptimizer) -> Callable[[], dict[str, Any]]:
    """Return a state_dict function for `empty` that has the step of `other`: a pipeline stage without experts has an
    optimizer for them that counts no steps, so a checkpoint whose common part its rank writes would lose the step."""
    state_dict = empty.state_dict

    def with_step() -> dict[str, Any]:
        groups = other.state_dict()["optimizer"]["param_groups"]
        step = next((group["step"] for group in groups if "step" in group), None)  # the same in all
        own = empty.optimizer.state
        if isinstance(empty.optimizer, torch.optim.AdamW):  # Megatron reads its step from some parameter's state
            own["none"] = {"step": torch.tensor(float(step or 0))}
        try:
            state = state_dict()
        finally:
            own.pop("none", None)
        if step is not None:
            for group in state["optimizer"]["param_groups"]:
                group["step"] = step
        return state

    return with_step


def _create_state(part: Any) -> None:
    """Create the moments, and the master weights that the inner optimizer holds. Megatron does it for the plain one."""
    inner = part.optimizer
    if part.config.optimizer_cpu_offload:
        for adam in inner.sub_optimizers:
            for param in (param for group in adam.param_groups for param in group["params"]):
                adam.state[param] = {"step": torch.zeros(())} | {name: torch.zeros_like(param) for name in MOMENTS}
        expect("HybridDeviceOptimizer._sync_sub_optimizers_state_to_hdo")
        inner._sync_sub_optimizers_state_to_hdo()  # from here on both hold the same dictionaries
    elif part.config.use_precision_aware_optimizer:
        for param in (param for group in inner.param_groups for param in group["params"]):
            inner.initialize_state(param, inner.store_param_remainders and param.dtype is torch.bfloat16)
    else:
        part.init_state_fn(inner, part.config)
