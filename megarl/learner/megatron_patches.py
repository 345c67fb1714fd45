"""The patches of Megatron-Core's module globals and MoE layers.

runtime/libraries/patch_targets.py lists these and all others. `cpu.py` adapts torch.
"""

import logging
from collections.abc import Callable
from functools import cache, partial
from types import SimpleNamespace
from typing import Any

import torch
from megatron.core.distributed import param_and_grad_buffer
from megatron.core.optimizer import clip_grads
from megatron.core.ssm.gated_delta_net import common, gdn
from megatron.core.tensor_parallel import layers, random
from megatron.core.transformer import multi_latent_attention
from megatron.core.transformer.moe import moe_utils
from megatron.core.utils import local_multi_tensor_l2_norm
from torch import Tensor

from megarl.ops import delta_rule
from megarl.ops.fla_tuning import tune_for_two_lengths
from megarl.ops.implementation import uses_recurrent_kernels
from megarl.ops.linear import add_product
from megarl.runtime.libraries.patches import original, patch

_FLEX_ROUTING = {
    "token_probs",
    "token_indices",
    "routing_map",
    "dispatched_probs",
    "dispatched_routing_map",
    "reversed_mapping_for_combine",
}


@cache
def apply() -> None:
    """Apply the patches that hold for the whole process."""
    # Transformer Engine's router GEMM reads a 16-bit bias as 32-bit and rounds float32 to TF32. With None, Megatron
    # computes in float32. It looks this name up even where Transformer Engine isn't installed.
    patch(moe_utils, "te_general_gemm", _router_gemm if torch.cuda.is_available() else None)
    if torch.cuda.is_available():
        torch.backends.cuda.enable_cudnn_sdp(False)  # cuDNN would build a plan for each new shape of attention
        _accumulate_in_gemms()
        if original(clip_grads, "l2_norm_impl") is local_multi_tensor_l2_norm:  # it waits for the GPU for each tensor
            patch(clip_grads, "l2_norm_impl", _total_norm)
    else:  # then the CUDA and CPU RNG states are the same, which Megatron would warn of
        patch(random, "_set_cuda_rng_state", lambda state, device=-1, graph_safe=False: torch.set_rng_state(state))
        logging.getLogger(random.__name__).addFilter(lambda record: "CPU RNG state changed" not in record.getMessage())
        for name in ("dist_all_gather_func", "dist_reduce_scatter_func"):
            patch(param_and_grad_buffer, name, partial(_unless_alone, original(param_and_grad_buffer, name)))


def _accumulate_in_gemms() -> None:
    """Have Megatron's own linear layers add weight gradients to main_grad within torch's GEMM, in place of Apex's."""

    def accumulate(inputs: Tensor, grad_output: Tensor, main_grad: Tensor) -> None:
        add_product(main_grad, grad_output.flatten(0, -2).t(), inputs.flatten(0, -2))

    patch(layers, "_grad_accum_fusion_available", True)
    layers.fused_weight_gradient_mlp_cuda = SimpleNamespace(wgrad_gemm_accum_fp32=accumulate)


def _total_norm(
    chunk_size: int, overflow: Tensor, tensors: list[list[Tensor]], per_tensor: bool
) -> tuple[Tensor, None]:
    """The L2 norm of all tensors, in the convention of Apex's multi_tensor_l2norm."""
    return torch.nn.utils.get_total_norm(tensors[0]).reshape(1), None


def _router_gemm(
    a: Tensor, b: Tensor, dtype: torch.dtype, layout: str, bias: Tensor | None = None, grad: bool = False
) -> tuple[Tensor]:
    """A router's GEMMs, in Transformer Engine's convention. Products of bf16 numbers are exact in float32, so the
    forward one runs on tensor cores, without a float32 copy of the activations."""
    left, right = b.t() if layout[1] == "T" else b, a.t() if layout[0] == "T" else a
    is_narrow = left.is_cuda and left.dtype == right.dtype != dtype
    product = torch.mm(left, right, out_dtype=dtype) if is_narrow else torch.mm(left.to(dtype), right.to(dtype))
    return (product if bias is None else product + bias.to(dtype),)


def _unless_alone(collective: Callable[..., Any], output: Tensor, source: Tensor, *, group: Any, **more: Any) -> Any:
    """Skip a blocking in-place collective of one rank: gloo would copy the buffer out and back."""
    if group.size() == 1 and not more["async_op"] and output.data_ptr() == source.data_ptr():
        return None
    return collective(output, source, group=group, **more)


@cache
def choose_delta_rule_by_tensor() -> None:
    """Let Megatron's gated delta net run without flash-linear-attention: on CPUs, and in fp32, which those kernels
    would multiply in TF32. Megatron's own fallback refuses packed sequences."""
    if original(common, "HAVE_FLA"):
        tune_for_two_lengths()
    for module, name in ((common, "l2norm"), (gdn, "causal_conv1d"), (gdn, "chunk_gated_delta_rule")):
        patch(module, name, partial(_kernel_or_torch, original(module, name), getattr(delta_rule, name)))
    patch(common, "HAVE_FLA", True)


def _kernel_or_torch(kernel: Any, in_torch: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    x = next(value for value in (*args, *kwargs.values()) if hasattr(value, "is_cuda"))
    fits = kernel is not None and uses_recurrent_kernels(x)
    return (kernel if fits else in_torch)(*args, **kwargs)


def allow_latent_attention_without_transformer_engine() -> None:
    """Megatron's MLA calls isinstance with a class of Transformer Engine, which is None without it. No tensor is an
    instance of the empty tuple."""
    if original(multi_latent_attention, "QuantizedTensor") is None:
        patch(multi_latent_attention, "QuantizedTensor", ())


def forget_routing(dispatcher: Any) -> None:
    """Have an MoE layer's dispatcher drop its routing, which holds the layer's autograd graph, after each use.

    A forward hook of the layer would miss selective recomputation, which doesn't call the layer.
    """
    combine = original(dispatcher, "MoETokenDispatcher.combine_postprocess")

    def combine_and_forget(*args: Any, **kwargs: Any) -> Any:
        output = combine(*args, **kwargs)
        dispatcher.probs = dispatcher.routing_map = dispatcher.reversed_local_input_permutation_mapping = None
        if manager := getattr(dispatcher, "_comm_manager", None):  # of the flex dispatcher
            vars(manager).update(dict.fromkeys(vars(manager).keys() & _FLEX_ROUTING))
        return output

    patch(dispatcher, "MoETokenDispatcher.combine_postprocess", combine_and_forget)


def freeze_expert_bias(router: Any) -> None:
    """Keep the router's bias in float32, and don't count tokens to update it."""
    router.expert_bias.data = router.expert_bias.data.float()
    patch(router, "TopKRouter.enable_expert_bias", False)


def sum_balance_over_tokens(router: Any) -> None:
    """Make the router's load-balancing loss that of the micro-batch's real tokens, times their number on all ranks.

    Megatron's own has the same value, but logs it in a global table with a row for each layer of the process's first
    model, and so fails in a later model with more layers.
    """

    def attach(probs: Tensor, scores: Tensor, routing_map: Tensor, **_: Any) -> Tensor:  # [S, experts]; 0 on padding
        counts = routing_map.sum(0)
        torch.distributed.all_reduce(counts, group=router.tp_cp_group)
        shares = counts / counts.sum().clamp(min=1)
        loss = router.config.moe_aux_loss_coeff * len(shares) * (scores.sum(0) * shares).sum()
        return moe_utils.MoEAuxLossAutoScaler.apply(probs, loss)

    patch(router, "TopKRouter._apply_aux_loss", attach)
