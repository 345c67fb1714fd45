"""Which kernels a learner uses. On GPUs each must first pass kernel_check.py, or a safe one takes its place."""

import socket
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch

from megarl.algorithms.loss import token_rule
from megarl.config import Config
from megarl.config.attention import fits_varlen
from megarl.config.sharing import layout_obstacle, recipe_obstacle
from megarl.learner.checks.kernel_check import (
    RECURRENT_TOLERANCE,
    attention_errors,
    fault_of,
    loss_errors,
    recurrent_errors,
    sparse_errors,
)
from megarl.learner.mesh import Mesh
from megarl.learner.model import Stage, check_options
from megarl.models.architecture import Architecture
from megarl.models.family import architecture
from megarl.ops.implementation import avoided
from megarl.recipes.recipe import Recipe
from megarl.runtime.phases import report_progress
from megarl.types import UserError

_ATTENTION_NAMES = {
    "fused": "Transformer Engine's {} attention",
    "varlen": "torch's {} FlashAttention",
    "masked": "torch's {} attention",
}
_RECURRENT_NAME = "a recurrent kernel of flash-linear-attention"


class SafeKernels:
    """All ranks decide alike: a kernel that fails on one is replaced on all. `accept` is collective."""

    def __init__(self, config: Config, recipe: Recipe, mesh: Mesh, temperature: float) -> None:
        self.learner = config.learner  # with the attention_backend that models are built with
        self.no_sharing_reason: str | None = None
        self.replacements: list[str] = []  # a line for each kernel that has been replaced
        self.shares: list[float] = []  # of their limits, that this rank's passed comparisons have reached
        self._precision, self._recipe, self._mesh = config.model.precision, recipe, mesh
        self._temperature = temperature
        self._accepted: list[Architecture] = []

    def accept(self, stage: Stage, hf_config: Any) -> bool:
        """Check the kernels of a model that has no weights yet. Return False if it must be built again, from `learner`.

        Raises UserError if a kernel fails and no safe one is left.
        """
        arch = architecture(hf_config)
        if arch in self._accepted:
            return True
        obstacle = layout_obstacle(self.learner, arch, stage.config.with_transformer_engine)
        obstacle = self.no_sharing_reason or obstacle or recipe_obstacle(self.learner, self._recipe.rejection)
        if self._mesh.device.type == "cuda":
            kernel = _attention_kernel(stage, arch)
            layout = "packed" if self.learner.packing else "padded"
            may_share = self.learner.share_prompts and not obstacle
            fault, tree_fault = self._attention_fault(stage, arch, layout), None
            if not fault and may_share:
                tree_fault = self._attention_fault(stage, arch, "tree")
                if kernel == "varlen":  # dense masks can still share prefixes
                    fault = tree_fault
            if fault:
                self._replace_attention(fault, kernel, hf_config)
                return False
            if arch.recurrent and self._precision != "fp32":
                self._fall_back_on_torch("recurrent", _RECURRENT_NAME, self._recurrent_checks(stage, layout))
                if may_share and not tree_fault:
                    tree_checks = self._recurrent_checks(stage, "tree")
                    tree_fault = self._first_fault(f"on a prefix tree, {_RECURRENT_NAME}", tree_checks)
            if tree_fault:
                obstacle = tree_fault
                self.replacements.append(f"{tree_fault}; using learner.share_prompts=false, which is slower")
            self._check_sparse_attention(arch)
            self._check_loss(stage, arch)
        if self.learner.share_prompts:
            self.no_sharing_reason = obstacle
        self._accepted.append(arch)
        return True

    def _attention_fault(self, stage: Stage, arch: Architecture, layout: str) -> str | None:
        layers = {shape: layer for layer in stage.layers if (shape := arch.attention_of(layer.layer_number - 1))}
        trials = [
            partial(attention_errors, layers[shape].self_attention, shape, layout, self._mesh) for shape in layers
        ]
        kernel = _ATTENTION_NAMES[_attention_kernel(stage, arch)].format(layout)
        return self._first_fault(kernel, [partial(fault_of, trial, self.shares) for trial in trials])

    def _replace_attention(self, fault: str, kernel: str, hf_config: Any) -> None:
        if kernel == "masked" or self._precision == "fp8":
            raise self._without_safe_kernel(fault)
        backend = "masked" if kernel == "varlen" else "varlen"
        self.learner = self.learner.model_copy(update={"attention_backend": backend})
        try:
            check_options(self.learner, self._precision, hf_config)
        except UserError as error:
            raise UserError(f"{fault}; learner.attention_backend={backend} avoids it, but {error}") from None
        self.replacements.append(
            f"{fault}; using learner.attention_backend={backend}, which is slower and may need more memory"
        )

    def _recurrent_checks(self, stage: Stage, layout: str) -> list[Callable[[], str | None]]:
        mixers = [layer.self_attention for layer in stage.layers if hasattr(layer.self_attention, "kernel_trials")]
        trials = [partial(recurrent_errors, mixer, layout, self._mesh.device) for mixer in mixers[:1]]
        return [partial(fault_of, trial, self.shares, RECURRENT_TOLERANCE) for trial in trials]

    def _check_sparse_attention(self, arch: Architecture) -> None:
        if arch.key_budget and arch.attentions and self._precision != "fp32":
            trial = partial(sparse_errors, arch.attentions[0], arch.key_budget, self._mesh)
            self._fall_back_on_torch("sparse", "sparse attention", [partial(fault_of, trial, self.shares)])

    def _check_loss(self, stage: Stage, arch: Architecture) -> None:
        columns = arch.padded_vocab_size(self._mesh.tp_size) // self._mesh.tp_size
        options = token_rule(self._recipe), arch.logit_soft_cap, self._temperature, stage.config.params_dtype
        trial = partial(loss_errors, columns, *options, self._mesh.device)
        self._fall_back_on_torch(
            "loss", "the fused loss", [partial(fault_of, trial, self.shares)] if self._mesh.is_last_stage else []
        )

    def _fall_back_on_torch(self, kind: Any, kernel: str, checks: Sequence[Callable[[], str | None]]) -> None:
        """If a check fails, have plain torch compute in place of this kind of kernel; it must then pass too."""
        if fault := self._first_fault(kernel, checks):
            avoided.add(kind)
            if self._first_fault(kernel, checks):
                raise self._without_safe_kernel(fault)
            self.replacements.append(f"{fault}; using plain torch, which is much slower and needs more memory")

    def _first_fault(self, kernel: str, checks: Sequence[Callable[[], str | None]]) -> str | None:
        """Run this rank's checks of a kernel; return a line about the first failure on any rank, or None."""
        fault = next(filter(None, (check() for check in checks)), None)
        torch.cuda.empty_cache()
        report_progress()
        place = f"rank {self._mesh.rank} ({socket.gethostname()})"
        return next(filter(None, self._mesh.gather(fault and f"{kernel} fails its check on {place}: {fault}")), None)

    def _without_safe_kernel(self, fault: str) -> UserError:
        other = "fp32" if self._precision == "bf16" else "bf16"
        return UserError(f"{fault}; use other GPUs, or a new run with model.precision={other}, which has other kernels")


def _attention_kernel(stage: Stage, arch: Architecture) -> str:
    """Return the key in _ATTENTION_NAMES of the fastest kernel that any of the model's layers has."""
    if stage.config.with_transformer_engine and not arch.key_budget:
        return "fused"
    fits = any(fits_varlen(shape.head_dim, arch.sinks) for shape in arch.attentions)
    return "varlen" if fits and stage.config.with_varlen_attention and stage.config.bf16 else "masked"
