"""The policy or the critic, with torch's AdamW and the learning-rate schedule."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from oracle import lora
from oracle.network import HEAD, Network, Weights
from oracle.precision import Precision

VALUE_HEAD = "value_head"


class Trainable:
    def __init__(self, network: Network, config, precision: Precision, is_critic: bool = False) -> None:
        self._precision, self._lora = precision, config.learner.lora
        base = {name: w for name, w in network.weights.items() if not (is_critic and name == HEAD)}
        self.base = precision.masters(base)
        trained = precision.masters(lora.new_adapters(base, self._lora)) if self._lora else dict(self.base)
        if is_critic:
            trained |= precision.masters({VALUE_HEAD: torch.zeros(network.config.hidden_size)})
        self.trained = {name: weight.clone().requires_grad_() for name, weight in trained.items()}
        o = config.optim
        self._adam = torch.optim.AdamW(
            self.trained.values(), 0.0, (o.beta1, o.beta2), o.eps, o.weight_decay, fused=True
        )

    def weights(self) -> Weights:
        """To compute with; differentiable."""
        weights = self._precision.stored(self.trained)
        if self._lora:
            head = {name: weight for name, weight in weights.items() if name == VALUE_HEAD}
            weights = lora.merged(self.base, weights, self._lora) | head
        return self._precision.computing(weights)

    def snapshot(self) -> Weights:
        with torch.no_grad():
            return {name: weight.clone() for name, weight in self.weights().items()}

    def adapters(self) -> Weights:
        return {name: w.detach().clone() for name, w in lora.as_exported(self.base, self.trained).items()}

    def moments(self) -> Weights:
        states = {name: self._adam.state.get(weight) for name, weight in self.trained.items()}
        return {name: state["exp_avg"].clone() for name, state in states.items() if state}

    def step(self, loss: Tensor, lr: float, clip: float) -> Tensor:
        """Descend; return the whole gradient before it was clipped."""
        weights = [*self.trained.values()]
        gradients = torch.autograd.grad(loss, weights, materialize_grads=True)
        whole = torch.cat([gradient.flatten() for gradient in gradients]).double()
        for weight, gradient in zip(weights, gradients, strict=True):
            weight.grad = gradient.clone(memory_format=torch.contiguous_format)
        torch.nn.utils.clip_grad_norm_(weights, clip)
        self._adam.param_groups[0]["lr"] = lr
        self._adam.step()
        return whole


def learning_rate(optim, peak: float, warmup: int, step: int, steps: int) -> float:
    """Warm-up reaches the peak in its last step; a decay would reach its floor one step after the last."""
    if step < warmup:
        return peak * (step + 1) / warmup
    if optim.lr_schedule == "constant":
        return peak
    done = (step - warmup) / (steps - warmup)
    left = 1 - done if optim.lr_schedule == "linear" else (1 + math.cos(math.pi * done)) / 2
    return peak * (optim.min_lr_ratio + (1 - optim.min_lr_ratio) * left)
