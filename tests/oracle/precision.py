"""The number formats of a replay."""

from dataclasses import dataclass, replace

import torch

from oracle.network import EMBEDDING, Weights

FLOAT32 = (".A_log", ".linear_attn.norm.weight", "value_head")  # in bf16 runs, too


@dataclass(frozen=True)
class Precision:
    """A bf16 run computes with its master weights rounded to bf16. That is no error, so every replay of it does."""

    of_run: torch.dtype
    dtype: torch.dtype = torch.float64  # of the computation
    seed: int = 0  # others than 0 round the embedding once more, at random, so that all later roundings fall otherwise

    def masters(self, weights: Weights) -> Weights:
        """Of the weights in a file."""
        dtype = torch.promote_types(self.dtype, torch.float32)
        return {name: weight.to(dtype) for name, weight in self.stored(weights).items()}

    def stored(self, masters: Weights) -> Weights:
        """Gradients pass through the rounding."""
        if self.of_run == torch.float32:
            return masters
        return {
            name: weight if name.endswith(FLOAT32) else weight + (weight.to(self.of_run) - weight).detach()
            for name, weight in masters.items()
        }

    def computing(self, weights: Weights) -> Weights:
        if self.seed:
            noise = torch.rand(weights[EMBEDDING].shape, generator=torch.Generator().manual_seed(self.seed)) - 0.5
            weights = weights | {
                EMBEDDING: weights[EMBEDDING] + weights[EMBEDDING] * noise * torch.finfo(self.dtype).eps
            }
        return {name: weight if name.endswith(FLOAT32) else weight.to(self.dtype) for name, weight in weights.items()}

    def frozen(self, weights: Weights) -> Weights:
        """With experts it rounds otherwise than an equal policy: Megatron sums them sorted only if it has gradients."""
        has_experts = any(".experts." in name for name in weights)
        return replace(self, seed=self.seed * (1 + 100 * has_experts)).computing(self.masters(weights))
