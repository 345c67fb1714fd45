"""A model with its gradients and its optimizer: the policy, or the critic."""

from __future__ import annotations

import math
from typing import Any

import torch
from megatron.core.distributed import DistributedDataParallel
from megatron.core.optimizer import get_megatron_optimizer
from megatron.core.optimizer.clip_grads import clip_grad_by_total_norm_fp32
from torch import Tensor

from megarl.config import LearnerConfig, OptimConfig
from megarl.learner.megatron_patches import weak_gradient_hooks
from megarl.learner.model import Stage, output_weight
from megarl.learner.optimizer_state import parts_of, prepare
from megarl.learner.update_configs import ddp_config, optimizer_config
from megarl.types import GuardError


class Diverged(GuardError):
    """The gradients of too many updates in a row weren't finite."""


class Trainable:
    """A model and its optimizer; `sharded` divides optimizer state and reduced gradients over data-parallel ranks."""

    def __init__(self, module: Stage, optim: OptimConfig, sharded: bool, learner: LearnerConfig | None = None) -> None:
        self.module, self.optim, learner = module, optim, learner or LearnerConfig()
        self.refused = 0  # updates in a row whose gradient wasn't finite
        # Megatron keeps experts separate if ranks divide them; doing so always gives all layouts the same checkpoints.
        for name, param in module.named_parameters():
            if ".experts." in name:
                param.allreduce = False  # type: ignore[attr-defined]
        settings = ddp_config(learner, sharded)
        if settings.overlap_grad_reduce and module.chunks[-1].post_process and output_weight(module).requires_grad:
            self._output_node = _give_placeholder_grad(output_weight(module))
        with weak_gradient_hooks():
            self.chunks = [DistributedDataParallel(module.config, settings, chunk) for chunk in module.chunks]
        if settings.overlap_grad_reduce:  # the schedule reduces in the last micro-batch only
            no_sync = [chunk.no_sync for chunk in self.chunks]
            module.config.no_sync_func = no_sync if len(no_sync) > 1 else no_sync[0]
        self._gather_is_due = False
        config = optimizer_config(optim, learner, module.config.params_dtype, sharded)
        # The CPU-offloaded optimizer takes only leaves, and a shard of a float32 parameter is a view of it.
        with torch.set_grad_enabled(not config.optimizer_cpu_offload):
            self.optimizer = get_megatron_optimizer(config, self.chunks)
        prepare(self.optimizer)

    @property
    def frozen(self) -> bool:
        """Whether the model is frozen, and adapters beside it are trained."""
        return bool(self.module.adapters)

    @property
    def weights(self) -> list[Tensor]:
        return [*self.module.parameters(), *self.module.buffers()]

    @property
    def optimizer_state(self) -> list[Tensor]:
        """Moments and, in lower precision, the float32 weights, except those in the weights' memory or offloaded."""
        device = self.weights[0].device
        of_weights = {weight.untyped_storage().data_ptr() for weight in self.weights}
        parts = [part.optimizer for part in parts_of(self.optimizer)]
        tensors = [value for part in parts for state in part.state.values() for value in state.values()]
        tensors += [param for part in parts for group in part.param_groups for param in group["params"]]
        tensors = [t for t in tensors if torch.is_tensor(t) and t.device == device]
        return [t for t in tensors if t.untyped_storage().data_ptr() not in of_weights]

    @property
    def gradients(self) -> list[Tensor]:
        """The buffers that every main_grad is a view of; zeros between updates."""
        buffers = [buffer for chunk in self.chunks for buffer in (*chunk.buffers, *chunk.expert_parallel_buffers)]
        return [buffer.grad_data for buffer in buffers]

    def gather_weights(self) -> None:
        """Give every rank the weights of the last step, which an overlapped gather leaves to the next forward pass."""
        if self._gather_is_due:
            with torch.no_grad():
                for chunk in self.chunks:
                    chunk.start_param_sync(force_sync=True)
        self._gather_is_due = False

    def zero_grad(self) -> None:
        for chunk in self.chunks:
            chunk.zero_grad_buffer()
        self.optimizer.zero_grad()

    def step(self, lr: float, max_norm: float = math.inf) -> float:
        """Update the weights by the gradient of the last backward pass; return the gradient's norm before clipping.

        The norm is that of all ranks: if it isn't below `max_norm`, the weights stay the same on all of them. Raises
        Diverged if too many norms in a row aren't finite.
        """
        for group in self.optimizer.param_groups:
            group["lr"] = lr
        self.optimizer.prepare_grads()
        norm = self.optimizer.get_grad_norm()
        grad_norm = float(norm)
        if math.isfinite(grad_norm):
            self.refused = 0
            if grad_norm < max_norm:
                self._apply(norm)
            return grad_norm
        self.refused += 1
        if self.refused > self.optim.max_refused_updates:
            raise Diverged(
                f"the gradients of {self.refused} updates in a row were NaN or Inf, and the updates were skipped: "
                "start another run from an earlier checkpoint with a lower optim.lr, or check for a faulty GPU"
            )
        return grad_norm

    @torch.no_grad()
    def _apply(self, grad_norm: Tensor | float) -> None:
        """Clip the gradients and step. Megatron's own `step` would compute their norm again."""
        for part in parts_of(self.optimizer):
            config, params = part.config, part.get_parameters()
            if params and config.clip_grad > 0:
                decoupled = config.use_precision_aware_optimizer_no_fp8_or_ds_fp8
                clip_grad_by_total_norm_fp32(params, config.clip_grad, grad_norm, use_decoupled_grad=decoupled)
        succeeded = self.optimizer.step_with_ready_grads()
        assert succeeded, "the optimizer refused a step without loss scaling"
        self._gather_is_due = self.chunks[0].ddp_config.overlap_param_gather


def learning_rate(optim: OptimConfig, step: int, steps: int) -> float:
    """Return a step's learning rate: linear warm-up, then constant or a decay to min_lr_ratio one step past the end."""
    warmup = optim.warmup_steps or math.ceil(round(optim.warmup_ratio * steps, 9))
    if step < warmup:
        return optim.lr * (step + 1) / warmup
    if optim.lr_schedule == "constant":
        return optim.lr
    progress = (step - warmup) / max(steps - warmup, 1)
    left = 1 - progress if optim.lr_schedule == "linear" else 0.5 * (1 + math.cos(math.pi * progress))
    return optim.lr * (optim.min_lr_ratio + (1 - optim.min_lr_ratio) * left)


def _give_placeholder_grad(weight: Tensor) -> Any:
    """Give the output layer's weight a zero .grad whenever DDP's hook is about to run, which must be registered later.

    `linear_logprob` adds this gradient to main_grad itself, but with overlap DDP takes a missing .grad for an error.
    Returns the weight's autograd node, which holds the hook only as long as it lives.
    """

    def fill(*_: Any) -> None:
        if weight.grad is None:
            weight.grad = weight.new_zeros(()).expand_as(weight)

    node = torch.autograd.graph.get_gradient_edge(weight).node
    node.register_hook(fill)
    return node
