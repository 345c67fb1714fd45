"""Megatron's configs of gradient reduction and of the optimizer. `sharded`: with its distributed optimizer."""

import torch
from megatron.core.distributed import DistributedDataParallelConfig
from megatron.core.optimizer import OptimizerConfig

from megarl.config import LearnerConfig, OptimConfig
from megarl.learner.pass_through import megatron_config


def ddp_config(learner: LearnerConfig, sharded: bool) -> DistributedDataParallelConfig:
    fields = {
        "grad_reduce_in_fp32": True,
        "use_distributed_optimizer": sharded,
        "overlap_grad_reduce": learner.overlap_grad_reduce,
        "overlap_param_gather": learner.overlap_param_gather and sharded,
    }
    return megatron_config(learner, "megatron_ddp", fields)


def optimizer_config(optim: OptimConfig, learner: LearnerConfig, dtype: torch.dtype, sharded: bool) -> OptimizerConfig:
    fields = dict(
        optimizer="adam",
        lr=optim.lr,
        weight_decay=optim.weight_decay,
        adam_beta1=optim.beta1,
        adam_beta2=optim.beta2,
        adam_eps=optim.eps,
        clip_grad=optim.grad_clip,
        params_dtype=dtype,
        bf16=dtype is torch.bfloat16,
        use_distributed_optimizer=sharded,
        overlap_param_gather=learner.overlap_param_gather and sharded,
        # Offloading builds on the precision-aware mode, in which Megatron keeps no master weights of its own.
        use_precision_aware_optimizer=learner.precision_aware_optimizer or learner.optimizer_cpu_offload,
        optimizer_cpu_offload=learner.optimizer_cpu_offload,
        optimizer_offload_fraction=float(learner.optimizer_cpu_offload),
    )
    return megatron_config(learner, "megatron_optimizer", fields)
