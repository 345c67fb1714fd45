"""The policy or the critic, with torch's AdamW and the learning-rate schedule."""

import math
from dataclasses import dataclass

import torch
from torch import Tensor

from oracle import lora
from oracle.checkpoints import FIRST, MASTER, SECOND, State
from oracle.network import HEAD, Network, Weights
from oracle.precision import Precision

VALUE_HEAD = "value_head"


@dataclass
class Saved:
    """The optimizer's state at a checkpoint."""

    found: State  # in the checkpoint
    replayed: State
    before: State  # in the checkpoint before, or the initial one
    implied: State | None  # by the run's own gradient, which its first moments give away if there was one update


class Trainable:
    def __init__(self, network: Network, config, precision: Precision, is_critic: bool = False) -> None:
        self._precision, self._lora = precision, config.learner.lora
        if self._lora and is_critic:
            self._lora = self._lora | {"tokens": []}
        base = {name: w for name, w in network.weights.items() if not (is_critic and name == HEAD)}
        self.base = precision.masters(base)
        trained = precision.masters(lora.new_adapters(base, self._lora)) if self._lora else dict(self.base)
        if is_critic:
            trained |= precision.masters({VALUE_HEAD: torch.zeros(network.config.hidden_size)})
        self.trained = {name: weight.clone().requires_grad_() for name, weight in trained.items()}
        o = self._optim = config.optim
        self._adam = torch.optim.AdamW(
            self.trained.values(), 0.0, (o.beta1, o.beta2), o.eps, o.weight_decay, fused=True
        )
        self.updates = 0  # by the run's records: a replay that rejects other samples may have fewer
        self._before, self._updates_before = self._state(), 0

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
        return {name: w.detach().clone() for name, w in lora.as_exported(self.base, self.trained, self._lora).items()}

    def restart(self, found: State) -> Saved:
        """Go on from the run's own state."""
        implied = self._implied(found) if self.updates == self._updates_before + 1 else None
        saved = Saved(found, self._state(), self._before, implied)
        self._before, self._updates_before = found, self.updates
        for name, weight in self.trained.items():
            weight.detach().copy_(found[MASTER][name])
            moments = {kind: torch.empty_like(weight).copy_(found[kind][name]) for kind in (FIRST, SECOND)}
            self._adam.state[weight] = moments | {"step": torch.tensor(float(self.updates))}
        return saved

    def _state(self) -> State:
        state: State = {MASTER: {name: weight.detach().clone() for name, weight in self.trained.items()}}
        for kind in (FIRST, SECOND):
            state[kind] = {
                name: self._adam.state[weight].get(kind, torch.zeros_like(weight)).clone()
                for name, weight in self.trained.items()
            }
        return state

    def _implied(self, found: State) -> State:
        """AdamW, arXiv 1711.05101, algorithm 2."""
        o, before, lr = self._optim, self._before, self._adam.param_groups[0]["lr"]
        state: State = {MASTER: {}, SECOND: {}}
        for name, first in found[FIRST].items():
            gradient = (first - o.beta1 * before[FIRST][name]) / (1 - o.beta1)
            second = state[SECOND][name] = o.beta2 * before[SECOND][name] + (1 - o.beta2) * gradient**2
            move = first / (1 - o.beta1**self.updates) / ((second / (1 - o.beta2**self.updates)).sqrt() + o.eps)
            state[MASTER][name] = before[MASTER][name] * (1 - lr * o.weight_decay) - lr * move
        return state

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
