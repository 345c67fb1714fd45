"""All experts of a layer in two of torch's grouped GEMMs, where Transformer Engine's grouped GEMM isn't used."""

from collections.abc import Iterable
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from megatron.core.transformer.moe.experts import SequentialMLP
from megatron.core.transformer.spec_utils import ModuleSpec
from torch import Tensor

from megarl.ops.transfer import upload


class GroupedExperts(SequentialMLP):
    """Megatron's experts, computed in grouped products; checkpoints and optimizer still hold each expert's own weights.

    torch has no grouped products in fp8: there the experts are computed one by one, except those with biases or
    adapters.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.adapters: dict[str, Any] = {}  # the ExpertAdapters of linear_fc1 and linear_fc2; the chunk owns them

    def forward(self, hidden: Tensor, tokens_per_expert: Tensor, probs: Tensor) -> tuple[Tensor, None]:
        """hidden [T, H], sorted by expert; probs [T], the weight of each row's output -> [T, H]"""
        if self.config.fp8 and not self.config.add_bias_linear and not self.adapters:
            return super().forward(hidden, tokens_per_expert, probs)
        counts = upload(tokens_per_expert, hidden.device)
        ends = counts.cumsum(0).to(torch.int32)

        def linear(x: Tensor, name: str, share: Tensor | float = 1.0, ranks: int = 1) -> Tensor:
            layers = [getattr(expert, name) for expert in self.local_experts]
            for layer in layers:  # they aren't called, but DDP waits in these hooks for an overlapped parameter gather
                for hook in layer._forward_pre_hooks.values():
                    hook(layer, (x,))
            out = GroupedProduct.apply(x, ends, *[layer.weight for layer in layers])
            if name in self.adapters and self.adapters[name].active:
                out = out + self.adapters[name](x, ends)
            if not self.config.add_bias_linear:
                return out
            # A GEMM picks each row's bias: a gather's gradient is summed by atomics, so replicas would drift apart.
            rows = torch.arange(len(x), device=x.device).unsqueeze(-1)
            of_expert = ((rows < ends) & (rows >= ends - counts)).float()
            bias = share_of_bias(torch.stack([layer.bias for layer in layers]), ranks)
            return (out + (share * of_expert) @ bias).to(out.dtype)

        inner = self._activation(linear(hidden, "linear_fc1"))
        share = probs.unsqueeze(-1)
        inner = (inner * share).to(inner.dtype)
        return linear(inner, "linear_fc2", share, self.config.expert_tensor_parallel_size), None

    def _activation(self, features: Tensor) -> Tensor:
        if not self.config.gated_linear_unit:
            return self.config.activation_func(features)
        gate, up = features.chunk(2, dim=-1)
        if (limit := self.config.activation_func_clamp_value) is not None:
            gate, up = gate.clamp(max=limit), up.clamp(-limit, limit)
        return self.config.activation_func(gate) * (up + self.config.glu_linear_offset)


def share_of_bias(bias: Tensor, ranks: int) -> Tensor:
    """Return, in float32, what each of an expert's tensor-parallel shards adds of its output bias.

    Their outputs are summed, so each adds an equal part. All see the same tokens, so each gets the whole gradient.
    """
    bias = bias.float()
    return bias if ranks == 1 else bias.detach() / ranks + (bias - bias.detach())


class GroupedProduct(torch.autograd.Function):
    """The product x W^T with a different W for each group of rows. The weights are stacked only for the product: kept
    until the backward pass, the stacked copies would be as large as the model."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, ends: Tensor, *weights: Tensor) -> Tensor:
        """x [T, I], ends i32[groups], weights [O, I] each -> [T, O]"""
        ctx.save_for_backward(x, ends, *weights)
        if not len(x):  # GPU kernels promise nothing for empty inputs
            return x.new_empty(0, len(weights[0]))
        return F.grouped_mm(x, torch.stack(weights).transpose(1, 2), offs=ends)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        x, ends, *weights = ctx.saved_tensors
        if not len(x):
            return torch.empty_like(x), None, *map(torch.zeros_like, weights)
        grad = grad.contiguous()
        by_x = F.grouped_mm(grad, torch.stack(weights), offs=ends) if ctx.needs_input_grad[0] else None
        if not any(ctx.needs_input_grad[2:]):  # the weights are frozen, beside adapters
            return by_x, None, *[None] * len(weights)
        by_weights = F.grouped_mm(grad.t(), x, offs=ends)
        idle = ends == F.pad(ends, (1, 0))[:-1]  # some GPUs leave the results of empty groups unset
        return by_x, None, *by_weights.masked_fill_(idle[:, None, None], 0).unbind()


def group_experts(layers: Iterable[ModuleSpec]) -> None:
    """Make the layers of a block's spec use GroupedExperts."""
    for layer in layers:
        inner = getattr(layer.submodules.mlp, "keywords", {}).get("submodules")  # a layer may have no MLP
        if inner and (experts := getattr(inner, "experts", None)):
            inner.experts = partial(GroupedExperts, **experts.keywords)
