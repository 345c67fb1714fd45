"""Qwen4's gated residual streams. Hidden states [S, B, streams x H] pass between the layers."""

from typing import Any

import torch
import torch.nn.functional as F
from megatron.core.jit import jit_fuser
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor

from megarl.learner.modules.layers import ReplicatedLinear


class StreamNorm(torch.nn.Module):
    """A zero-centred RMSNorm of each stream, with weights of its own."""

    def __init__(self, config: TransformerConfig, streams: int) -> None:
        super().__init__()
        self.features, self.eps = config.hidden_size, config.layernorm_epsilon
        self.weight = torch.nn.Parameter(torch.zeros(streams * self.features, dtype=config.params_dtype))
        self.weight.sequence_parallel = config.sequence_parallel  # type: ignore[attr-defined]  # Megatron sums grads

    def forward(self, streams: Tensor) -> Tensor:
        return _normed(streams, self.weight, self.features, self.eps)


class StreamMixer(torch.nn.Module):
    """Makes one hidden state of the streams: the mean of their normed values, each behind a low-rank gate."""

    def __init__(self, config: TransformerConfig, *, streams: int, rank: int, **_: Any) -> None:
        super().__init__()
        self.streams, features = streams, streams * config.hidden_size
        self.norm = StreamNorm(config, streams)
        self.down, self.up = ReplicatedLinear(config, rank, features), ReplicatedLinear(config, features, rank)

    def forward(self, streams: Tensor) -> Any:
        return self.mix(self.norm(streams))

    def mix(self, normed: Tensor) -> Tensor:
        gate, _ = self.up(F.silu(self.down(normed)[0] / self.streams))
        return _gated_mean(normed, gate, self.streams)


class StreamGate(StreamMixer):
    """The mixer before a block, which also decides how much of the block's output each stream gets."""

    def __init__(self, config: TransformerConfig, *, streams: int, rank: int) -> None:
        super().__init__(config, streams=streams, rank=rank)
        self.inject = ReplicatedLinear(config, streams, streams * config.hidden_size)

    def forward(self, streams: Tensor) -> tuple[Tensor, Tensor]:
        """Return the block's input [S, B, H], and the `shares` of `with_output`, [S, B, streams]."""
        normed = self.norm(streams)
        return self.mix(normed), 2 * torch.sigmoid(self.inject(normed)[0].float() / self.streams)


@jit_fuser
def with_output(streams: Tensor, output: Tensor, shares: Tensor) -> Tensor:
    """Add a block's output to each stream."""
    return (streams + (shares.unsqueeze(-1) * output.unsqueeze(-2)).flatten(-2)).to(streams.dtype)


@jit_fuser
def _normed(streams: Tensor, weight: Tensor, features: int, eps: float) -> Tensor:
    normed = F.rms_norm(streams.float().unflatten(-1, (-1, features)), (features,), None, eps)
    return (normed.flatten(-2) * (weight.float() + 1)).to(streams.dtype)


@jit_fuser
def _gated_mean(normed: Tensor, gate: Tensor, streams: int) -> Tensor:
    return (gate.float().sigmoid() * normed).unflatten(-1, (streams, -1)).mean(-2).to(normed.dtype)
