"""Make Megatron's optimizers save and restore alike: float32 master weights and moments, whichever Adam holds them."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from megatron.core.optimizer.distrib_optimizer import DistributedOptimizer
from torch import Tensor

MOMENTS = ("exp_avg", "exp_avg_sq")


def prepare(optimizer: Any) -> None:
    """Prepare the optimizer, Transformer Engine's, Apex's or torch's, for being saved and restored at any time.

    Its moments are created now: a checkpoint may be due before the first update, if all samples were filtered out.
    Restoring must treat the `step` of torch's AdamW separately (the other optimizers keep it in their groups):
    Megatron's distributed optimizer looks for it among the tensors, and gives all parameters one shared counter, which
    AdamW would then advance once for each parameter.
    """
    parts = parts_of(optimizer)
    for part in parts:
        _create_state(part)
        if isinstance(part, DistributedOptimizer):
            _index_as_stored(part)
            _gather_with_padding(part)
            if not isinstance(part.optimizer, torch.optim.AdamW):
                _restore_in_place(part.optimizer)
            if part.config.use_precision_aware_optimizer:
                _exchange_in_float32(part)
            if not _has_parameters(part):
                part.state_dict = _with_the_step_of(next(filter(_has_parameters, parts)), part)
        if not isinstance(part.optimizer, torch.optim.AdamW):
            continue
        for state in part.optimizer.state.values():
            state["step"] = torch.zeros(())
        if isinstance(part, DistributedOptimizer):
            part._set_main_param_and_optimizer_states = _restore_except_step(part)


def complete_groups(optimizer: Any) -> None:
    """Add the optimizer's settings, torch's for example, that the optimizer of a restored checkpoint didn't have."""
    for part in parts_of(optimizer):
        for group in part.optimizer.param_groups:
            for name, value in part.optimizer.defaults.items():
                group.setdefault(name, value)


def parts_of(optimizer: Any) -> list[Any]:
    """Return the optimizer's parts, one for each kind of parameter."""
    return getattr(optimizer, "chained_optimizers", [optimizer])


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


def _index_as_stored(part: DistributedOptimizer) -> None:
    """Index a group's parameters as Megatron stores them, float32 first; by itself it would use the model's order."""
    for group, members in enumerate(zip(part.model_fp32_groups, part.model_float16_groups, strict=True)):
        for order, param in enumerate(itertools.chain(*members)):
            part.model_param_group_index_map[param] = (group, order)


def _restore_except_step(part: DistributedOptimizer) -> Callable[[Tensor, dict[str, Tensor]], None]:
    restore = part._set_main_param_and_optimizer_states

    def restore_except_step(model_param: Tensor, tensors: dict[str, Tensor]) -> None:
        own = part._get_main_param_and_optimizer_states(model_param)
        restore(model_param, {"step": own["step"], **tensors})
        part.optimizer.state[own["param"]]["step"] = own["step"].clone()

    return restore_except_step


def _create_state(part: Any) -> None:
    """Create the moments, and the master weights that the inner optimizer holds. Megatron does it for the plain one."""
    inner = part.optimizer
    if part.config.optimizer_cpu_offload:
        for adam in inner.sub_optimizers:
            for param in (param for group in adam.param_groups for param in group["params"]):
                adam.state[param] = {"step": torch.zeros(())} | {name: torch.zeros_like(param) for name in MOMENTS}
        inner._sync_sub_optimizers_state_to_hdo()  # from here on both hold the same dictionaries
        inner._sync_hdo_state_to_sub_optimizers = lambda: None  # which would fail on float32 parameters
    elif part.config.use_precision_aware_optimizer:
        for param in (param for group in inner.param_groups for param in group["params"]):
            inner.initialize_state(param, inner.store_param_remainders and param.dtype is torch.bfloat16)
    else:
        part.init_state_fn(inner, part.config)


def _restore_in_place(inner: Any) -> None:
    """Have a fused or offloaded Adam load only its settings: Megatron copies the state into it afterwards. By itself it
    would allocate a second state beside the first, and a third in float32 for its state dict."""

    def load_state_dict(state_dict: dict[str, Any]) -> None:
        for group, saved in zip(inner.param_groups, state_dict["param_groups"], strict=True):
            group.pop("step", None)
            group.update({name: value for name, value in saved.items() if name != "params"})
            if "step" in group:  # torch's AdamW counts in floats
                group["step"] = int(group["step"])

    inner.load_state_dict, inner.state_dict = load_state_dict, partial(torch.optim.Optimizer.state_dict, inner)


def _exchange_in_float32(part: DistributedOptimizer) -> None:
    """Have a precision-aware or offloaded optimizer hand out and take the tensors of the plain one."""

    def held(model_param: Tensor) -> tuple[Tensor, dict[str, Tensor]]:
        group, order = part.model_param_group_index_map[model_param]
        shard = part.optimizer.param_groups[group]["params"][order]
        return shard.detach(), part.optimizer.state[shard]

    def get(model_param: Tensor) -> dict[str, Tensor]:
        shard, state = held(model_param)
        master = shard if shard.dtype is torch.float32 else state["master_param"]
        if master.dtype is torch.int16:  # what rounding to the bfloat16 weight has left
            master = (shard.float().view(torch.int32) + master).view(torch.float32)
        return {name: t.cpu().float() for name, t in {"param": master, **{m: state[m] for m in MOMENTS}}.items()}

    def put(model_param: Tensor, tensors: dict[str, Tensor]) -> None:
        shard, state = held(model_param)
        master = tensors["param"]
        if state["master_param"].dtype is torch.int16:
            master = master.to(shard.device).view(torch.int32) - shard.float().view(torch.int32)
            master = master.clamp(max=torch.iinfo(torch.int16).max)  # a tie that was rounded to even, not up
        for name, tensor in {"master_param": master, **{m: tensors[m] for m in MOMENTS}}.items():
            state[name].detach().copy_(tensor)

    part._get_main_param_and_optimizer_states, part._set_main_param_and_optimizer_states = get, put


def _gather_with_padding(part: DistributedOptimizer) -> None:
    """Keep the buckets' padding in the gathered state. Megatron leaves it out, but then cuts the state into parameters
    at offsets that count it: behind a padded bucket, every parameter would get part of its neighbour's state."""
    gather = part.get_parameter_state_dp_zero

    def with_padding(*args: Any, **kwargs: Any) -> Any:
        spans = [span for buffer in part.buffers for span in (buffer, *buffer.buckets)]
        unpadded = [span.numel_unpadded for span in spans]
        for span in spans:
            span.numel_unpadded = span.grad_data.numel()
        try:
            return gather(*args, **kwargs)
        finally:
            for span, size in zip(spans, unpadded, strict=True):
                span.numel_unpadded = size

    part.get_parameter_state_dp_zero = with_padding
