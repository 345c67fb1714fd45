"""Norms in other places than Llama's: behind attention and MLP, and over the queries or keys of all heads."""

from dataclasses import replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from megatron.core.parallel_state import get_tensor_model_parallel_group
from megatron.core.transformer.identity_op import IdentityOp
from megatron.core.transformer.spec_utils import ModuleSpec
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor

from megarl.learner.modules.layers import RMSNorm


def without_norms_before(layer: ModuleSpec, config: TransformerConfig) -> ModuleSpec:
    """Return the spec of a dense layer whose attention and MLP take the hidden states as they are."""
    parts = replace(layer.submodules, input_layernorm=IdentityOp, pre_mlp_layernorm=IdentityOp)
    layer = replace(layer, submodules=parts)
    if not config.with_transformer_engine:
        return layer
    from megatron.core.extensions.transformer_engine import TEColumnParallelLinear  # the usual ones contain a norm

    mlp = replace(parts.mlp.keywords["submodules"], linear_fc1=TEColumnParallelLinear)
    parts.mlp = partial(parts.mlp, submodules=mlp)
    return _with_attention_parts(layer, linear_qkv=TEColumnParallelLinear)


def with_norms_of_all_heads(layer: ModuleSpec, config: TransformerConfig) -> ModuleSpec:
    return _with_attention_parts(
        layer,
        q_layernorm=partial(AllHeadsNorm, heads=config.num_attention_heads),
        k_layernorm=partial(AllHeadsNorm, heads=config.num_query_groups),
    )


def _with_attention_parts(layer: ModuleSpec, **parts: Any) -> ModuleSpec:
    attention = layer.submodules.self_attention
    attention = replace(attention, submodules=replace(attention.submodules, **parts))
    return replace(layer, submodules=replace(layer.submodules, self_attention=attention))


def add_norms_behind(layer: Any, config: TransformerConfig) -> None:
    """Norm the outputs of a built layer's attention and MLP, before they are added to the hidden states."""
    norm_class = RMSNorm
    if config.with_transformer_engine:
        from megatron.core.extensions.transformer_engine import TENorm

        norm_class = TENorm
    for name in ("self_attention", "mlp"):
        norm = norm_class(config, config.hidden_size, config.layernorm_epsilon)
        layer.add_module(f"norm_behind_{name}", norm)
        layer.get_submodule(name).register_forward_hook(partial(_normed, norm))


def _normed(norm: torch.nn.Module, _: Any, __: Any, output: tuple[Tensor, Any]) -> tuple[Tensor, Any]:
    return norm(output[0]), output[1]


class AllHeadsNorm(torch.nn.Module):
    """An RMSNorm over all heads of a token, of which a tensor-parallel rank has some.

    Every rank holds the whole weight and uses its heads' part. Megatron sums a QK-norm's gradient over those ranks.
    """

    def __init__(self, config: TransformerConfig, hidden_size: int, eps: float, heads: int) -> None:
        """`hidden_size` is Megatron's name for the features of one head."""
        super().__init__()
        self.eps = eps
        self.weight = torch.nn.Parameter(torch.ones(heads * hidden_size, dtype=config.params_dtype))

    def forward(self, heads: Tensor) -> Tensor:
        """[S, B, this rank's heads, D] -> the same shape"""
        features, group = heads.flatten(2), get_tensor_model_parallel_group()
        if group.size() == 1:  # one fused kernel
            return F.rms_norm(features, self.weight.shape, self.weight, self.eps).view(heads.shape)
        shards = self.weight.split(features.size(-1))  # fewer than the ranks if neighbours share a key
        weight = shards[group.rank() * len(shards) // group.size()]
        return _ShardedNorm.apply(features, weight, self.eps, group).view(heads.shape)


class _ShardedNorm(torch.autograd.Function):
    """RMSNorm of features that are sharded over a group. It computes in float32, and saves no float32 copy of them."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, eps: float, group: dist.ProcessGroup) -> Tensor:
        squares = torch.linalg.vector_norm(x, dim=-1, keepdim=True, dtype=torch.float32).square()
        inverse_rms = (_mean_of_ranks(squares / x.size(-1), group) + eps).rsqrt()
        ctx.save_for_backward(x, weight, inverse_rms)
        ctx.group = group
        return (x * inverse_rms).mul_(weight).to(x.dtype)

    @staticmethod
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor, Tensor, None, None]:
        x, weight, inverse_rms = ctx.saved_tensors
        normed = x * inverse_rms
        grad_weight = (grad_output * normed).sum((0, 1))
        grad_normed = grad_output * weight.float()
        along_normed = _mean_of_ranks((grad_normed * normed).mean(-1, keepdim=True), ctx.group)
        grad_x = grad_normed.addcmul_(normed, along_normed, value=-1).mul_(inverse_rms)
        return grad_x.to(x.dtype), grad_weight.to(weight.dtype), None, None


def _mean_of_ranks(values: Tensor, group: dist.ProcessGroup) -> Tensor:
    dist.all_reduce(values, group=group)
    return values / group.size()
