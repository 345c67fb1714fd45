"""A model with its gradients and its optimizer: the policy, or the critic."""

import math
import warnings
from typing import Any

import torch
from megatron.core.distributed import DistributedDataParallel
from megatron.core.optimizer import get_megatron_optimizer
from megatron.core.optimizer.clip_grads import clip_grad_by_total_norm_fp32
from torch import Tensor

from megarl.config import LearnerConfig, OptimConfig
from megarl.learner.model import Stage, output_weight
from megarl.learner.optimizer_state import parts_of, prepare
from megarl.learner.update_configs import ddp_config, optimizer_config
from megarl.types import GuardError


class Diverged(GuardError):
    """The gradients of too many updates in a row weren't finite."""


class Trainable:
    """A model and its optimizer; `sharded` divides optimizer state and reduced gradients over data-parallel ranks."""

    def __init__(self, module: Stage, optim: OptimConfig, sharded: bool, learner: LearnerConfig | None = None) -> None:
        """Wrap each model chunk in Megatron's DistributedDataParallel, and build the optimizer over the chunks."""
        learner = learner or LearnerConfig()
        self.module = module
        self.optim = optim
        self.refused = 0  # updates in a row whose gradient wasn't finite
        # Under expert parallelism, Megatron gives the experts buffers of their own. Doing so in every layout gives all
        # layouts the same checkpoints.
        for name, param in module.named_parameters():
            if ".experts." in name:
                param.allreduce = False  # type: ignore[attr-defined]
        ddp = ddp_config(learner, sharded)
        if ddp.overlap_grad_reduce and module.chunks[-1].post_process and output_weight(module).requires_grad:
            self._output_node = _give_placeholder_grad(output_weight(module))
        self.chunks = [DistributedDataParallel(module.config, ddp, chunk) for chunk in module.chunks]
        if ddp.overlap_grad_reduce:  # the schedule reduces in the last micro-batch only
            no_sync = [chunk.no_sync for chunk in self.chunks]
            module.config.no_sync_func = no_sync if len(no_sync) > 1 else no_sync[0]
        self._gather_is_due = False  # whether the all-gather of the last step's weights may still be pending
        config = optimizer_config(optim, learner, module.config.params_dtype, sharded)
        with warnings.catch_warnings():
            warnings.filterwarnings(
                "ignore", ".*there is no optimizer"
            )  # for dense layers, if only experts are adapted
            self.optimizer = get_megatron_optimizer(config, self.chunks)
        prepare(self.optimizer)

    @property
    def frozen(self) -> bool:
        """Return whether the base model is frozen, and LoRA adapters are trained instead."""
        return bool(self.module.adapters)

    @property
    def weights(self) -> list[Tensor]:
        """Return this rank's parameters and buffers of the model."""
        return [*self.module.parameters(), *self.module.buffers()]

    @property
    def optimizer_state(self) -> list[Tensor]:
        """Return the optimizer's tensors on the model's device: moments and, in lower precision, float32 weights.

        Tensors that share memory with the model's weights are left out, and so are those offloaded to the CPU.
        """
        device = self.weights[0].device
        weight_storages = {weight.untyped_storage().data_ptr() for weight in self.weights}
        optimizers = [part.optimizer for part in parts_of(self.optimizer)]
        tensors = [value for optimizer in optimizers for state in optimizer.state.values() for value in state.values()]
        tensors += [param for optimizer in optimizers for group in optimizer.param_groups for param in group["params"]]
        tensors = [tensor for tensor in tensors if torch.is_tensor(tensor) and tensor.device == device]
        tensors = [tensor for tensor in tensors if tensor.dim()]  # without the counts of steps
        return [tensor for tensor in tensors if tensor.untyped_storage().data_ptr() not in weight_storages]

    @property
    def gradients(self) -> list[Tensor]:
        """Return the flat buffers that every main_grad is a view of. They may be zeroed between updates."""
        buffers = [buffer for chunk in self.chunks for buffer in (*chunk.buffers, *chunk.expert_parallel_buffers)]
        return [buffer.grad_data for buffer in buffers]

    def gather_weights(self) -> None:
        """All-gather the last step's weights now, if learner.overlap_param_gather has left that to a forward pass."""
        if self._gather_is_due:
            with torch.no_grad():
                for chunk in self.chunks:
                    chunk.start_param_sync(force_sync=True)
        self._gather_is_due = False

    def zero_grad(self) -> None:
        """Clear the gradient buffers of all model chunks, and the optimizer's gradients."""
        for chunk in self.chunks:
            chunk.zero_grad_buffer()
        self.optimizer.zero_grad()

    def step(self, lr: float, max_norm: float = math.inf) -> float:
        """Take an optimizer step with the last backward pass's gradient; return the gradient's norm before clipping.

        The norm is that of all ranks. If it isn't finite and below `max_norm`, all ranks skip the step. Raises Diverged
        if more than optim.max_refused_updates norms in a row aren't finite.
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
                "start a new stage from an earlier checkpoint (run.init_from) with a lower optim.lr, or check for a "
                "faulty GPU"
            )
        return grad_norm

    @torch.no_grad()
    def _apply(self, grad_norm: Tensor | float) -> None:
        """Clip the gradients by their known norm and step the optimizer. Megatron's `step` would recompute the norm."""
        for part in parts_of(self.optimizer):
            config, params = part.config, part.get_parameters()
            if params and config.clip_grad > 0:
                decoupled = config.use_precision_aware_optimizer_no_fp8_or_ds_fp8
                clip_grad_by_total_norm_fp32(params, config.clip_grad, grad_norm, use_decoupled_grad=decoupled)
        succeeded = self.optimizer.step_with_ready_grads()
        assert succeeded, "the optimizer refused a step without loss scaling"
        self._gather_is_due = self.chunks[0].ddp_config.overlap_param_gather


def learning_rate(optim: OptimConfig, step: int, steps: int) -> float:
    """Return the learning rate of `step`, counted from 0, in a schedule of `steps` steps.

    After a linear warm-up the rate is constant, or follows a linear or cosine decay that would reach
    optim.min_lr_ratio times optim.lr one step past the end.
    """
    warmup = optim.warmup_steps or math.ceil(round(optim.warmup_ratio * steps, 9))
    if step < warmup:
        return optim.lr * (step + 1) / warmup
    if optim.lr_schedule == "constant":
        return optim.lr
    progress = (step - warmup) / max(steps - warmup, 1)
    decay = 1 - progress if optim.lr_schedule == "linear" else 0.5 * (1 + math.cos(math.pi * progress))
    return optim.lr * (optim.min_lr_ratio + (1 - optim.min_lr_ratio) * decay)


def _give_placeholder_grad(weight: Tensor) -> Any:
    """Register a backward hook that gives the output layer's weight a zero .grad if it has none.

    `linear_logprob` adds this weight's gradient to main_grad itself, but with overlap, DDP's hook takes a missing .grad
    for an error. DDP's hook must be registered later, so that it runs after this one. Return the weight's autograd
    node, which the caller must keep: the hook lives only as long as the node.
    """

    def fill_missing_grad(*_: Any) -> None:
        """Set the weight's .grad, if it has none, to zeros that take no memory."""
        if weight.grad is None:
            weight.grad = weight.new_zeros(()).expand_as(weight)

    node = torch.autograd.graph.get_gradient_edge(weight).node
    node.register_hook(fill_missing_grad)
    return node
