"""One batch through a learner in any layout, and how far two such results are apart, parameter by parameter."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from gpu.models import in_order, make_batch, make_config, make_learner, only_update, random_model, score
from gpu.report import Report
from megarl.batch import Batch
from megarl.config import LearnerConfig
from megarl.learner.learner import Learner
from megarl.learner.mesh import Mesh
from megarl.learner.model import check_flex_dispatcher, check_precision
from megarl.learner.scatter import scatter
from megarl.learner.weights import WeightStream
from megarl.types import UserError

DENSE, MOE, HYBRID = "toy, deep", "toy, experts", "toy, delta nets"
# Precision -> limits of the mean difference of log-probs in nats, and of the relative error of any parameter's gradient
# and of its update. A missing or doubled reduction over two ranks is an error of 0.5 or more.
LIMITS = {"fp32": (2e-5, 1e-3, 0.02), "bf16": (0.05, 0.1, 0.35), "fp8": (0.35, 0.45, None)}
GSPO_CLIP = 3e-4
# Steps far above the rounding of bf16 weights; with this epsilon, the sign of a gradient near zero doesn't count.
OPTIMIZER = {"lr": 0.02, "eps": 1e-5, "weight_decay": 0.0}
Tensors = dict[str, Tensor]  # by Hugging Face's names, on rank 0; empty on other ranks


@dataclass(frozen=True)
class Case:
    model: str
    precision: str
    note: str = ""
    keys: dict[str, Any] = field(default_factory=dict)  # of `learner`

    def __str__(self) -> str:
        return f"{'MoE' if self.model == MOE else 'dense'} {self.precision} {self.note}".strip()

    def refusal(self) -> str | None:
        """Return why this machine can't run the case."""
        try:
            check_precision(self.precision)
            check_flex_dispatcher(LearnerConfig(megatron=self.keys.get("megatron", {})))
        except UserError as error:
            return str(error)
        return None

    def learner(self, folder: Path, mesh: Mesh, layout: dict[str, Any], sharded: bool = True) -> Learner:
        model = mesh.broadcast(random_model(self.model, folder) if mesh.rank == 0 else None)
        keys = {"micro_batch_tokens": 256} | layout | self.keys
        config = make_config(model, self.precision, 16, 64, learner=keys, optim=OPTIMIZER)
        return make_learner(config, shard_optimizer=sharded, on=mesh)


def in_fp8(model: str) -> list[Case]:
    return [Case(model, "fp8", recipe, {"fp8_recipe": recipe}) for recipe in ("tensorwise", "blockwise")]


@dataclass
class Outcome:
    """Log-probs are f32[response tokens]."""

    logprobs: Tensor
    again: Tensor  # of a second scoring pass
    in_update: Tensor  # of the forward pass that the gradient comes from
    gradients: Tensors
    changes: Tensors | None = None  # of the weights that engines get, by an update with the distributed optimizer


def toy_batch(learner: Learner, seed: int = 1) -> Batch:
    return make_batch([12 + 7 * i % 48 for i in range(32)], 6, learner.arch.vocab_size, seed=seed)


def weights_of(learner: Learner) -> Tensors:
    return {name: tensor.float().cpu().clone() for name, tensor in learner.hf_weights()}


def compute(case: Case, folder: Path, mesh: Mesh, layout: dict[str, Any], update: bool = True) -> Outcome:
    """Score the batch twice, take its gradient and, with `update`, learn from it. Collective."""
    learner = case.learner(folder, mesh, layout, sharded=False)  # so that every rank has its whole gradient
    outcome = passes(learner, toy_batch(learner))
    if update and LIMITS[case.precision][2]:
        learner = case.learner(folder, mesh, layout)
        before = weights_of(learner)
        learner.update(only_update(learner, toy_batch(learner)), 0)
        outcome.changes = {name: weight - before[name] for name, weight in weights_of(learner).items()}
    return outcome


def passes(learner: Learner, batch: Batch) -> Outcome:
    logprobs, again = score(learner, batch), score(learner, batch)
    rank_batch = scatter(learner, batch)
    (share,) = learner.updates(rank_batch)
    in_update = in_order(rank_batch, learner.backward(share)[0], learner.mesh)
    stream = WeightStream(learner.policy.module, learner.arch, learner.mesh, value=_gradient)
    gradients = {name: tensor.float().cpu().clone() for name, tensor in stream.tensors()}
    return Outcome(*(values[batch.mask > 0] for values in (logprobs, again, in_update)), gradients)


def _gradient(weight: Tensor) -> Tensor:
    """Stored buffers, such as a router's bias, have none."""
    return weight.main_grad if isinstance(weight, torch.nn.Parameter) else torch.zeros_like(weight)


def worst(expected: Tensors, found: Tensors) -> tuple[float, str]:
    """Return the largest relative error of a tensor, and the tensor's name. NaN counts as infinite."""
    assert expected and expected.keys() == found.keys(), expected.keys() ^ found.keys()
    errors = (((found[name] - one).norm() / one.norm().clamp(min=1e-30), name) for name, one in expected.items())
    return max((float(error.nan_to_num(torch.inf, torch.inf)), name) for error, name in errors)


def compare(report: Report, what: str, case: Case, expected: Outcome, found: Outcome) -> None:
    """Report how far `found` is from `expected`, with the limits of the case's precision. For rank 0."""
    of_logprobs, of_gradients, of_changes = LIMITS[case.precision]
    report.at_most(f"{what}: log-probs", float((found.logprobs - expected.logprobs).abs().mean()), of_logprobs, "nats")
    error, name = worst(expected.gradients, found.gradients)
    report.at_most(f"{what}: gradient", error, of_gradients, where=name)
    if found.changes and expected.changes and of_changes:
        error, name = worst(expected.changes, found.changes)
        report.at_most(f"{what}: update", error, of_changes, where=name)


def check_repeats(report: Report, what: str, found: Outcome) -> None:
    """Report whether the importance ratio is 1 before any update: atomic additions in an MoE would disturb it."""
    report.at_most(f"{what}: scored twice", float((found.logprobs - found.again).abs().max()), 0.0, "nats")
    difference = float((found.logprobs - found.in_update).abs().mean())
    report.number(name := f"{what}: scoring against the update's forward pass", difference, "nats")
    if difference > GSPO_CLIP:
        report.warning(name, f"over GSPO's clip range of {GSPO_CLIP:g}, which would clip on rounding")
