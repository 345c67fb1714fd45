"""Computes steps again as the training loop does, and measures each token's part in them. Every rank runs this."""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import replace
from operator import itemgetter
from statistics import median

import numpy as np
import torch
from torch import Tensor

from megarl.batch import Batch, Credit
from megarl.batches.batching import Update
from megarl.batches.samples import SelectedSamples
from megarl.commands.replay.results import Gradient, Replayed, Traced
from megarl.commands.replay.source import Steps
from megarl.config import Config
from megarl.learner.checkpoints.checkpoint import CheckpointStore, open_verified
from megarl.learner.function_inputs import objective_arguments, scoring_arguments
from megarl.learner.inspection import InspectedLearner, first_non_finite, gradient_norms, non_finite_weights
from megarl.learner.mesh import Mesh
from megarl.learner.scatter import scatter
from megarl.loop.state import TrainState
from megarl.models.family import read_hf_config
from megarl.monitoring.alarm_rules import GRAD_NORM
from megarl.monitoring.alarms import spikes, spiking_norm
from megarl.monitoring.baseline import Baseline
from megarl.monitoring.metrics import update_metrics
from megarl.rollout.graded import read_graded
from megarl.rollout.selection import credit_step
from megarl.run.stages import inherited
from megarl.types import Rollout, SampleGroup, UserError

DOMINANT, FEW = 0.8, 4  # a share of the gradient that at most one in so many prompts have
# Without enough earlier steps for the alarms' rule, a gradient is unusual if its prompts have such a log-ratio, or so
# many times the other prompts' advantage; and so many times the norm of the earlier steps, if there are any.
FAR_LOG_RATIO, FAR_ADVANTAGE, FAR_NORM = 3, 30, 10


def replayed(config: Config, steps: Steps, mesh: Mesh) -> Iterator[Replayed]:
    """Yield each step's results, which are complete on rank 0."""
    learner = InspectedLearner(
        config, config.recipe, read_hf_config(config.model.path), mesh, temperature=config.rollout.temperature
    )
    if checkpoint := steps.checkpoint:
        open_verified(checkpoint, mesh)
        CheckpointStore(checkpoint.parent, mesh, 1).load(checkpoint, inherited(checkpoint, learner.stored))
    state = TrainState.read(checkpoint if steps.incident.checkpoint else None)
    if state.kl_coef is not None:
        learner.kl_coef = state.kl_coef
    if state.unevaluated is not None:
        learner.end_step(steps.numbers[0] - 1, state.unevaluated)
    rows = steps.incident.metrics
    for number in steps.numbers:
        result = Replayed(number, next((row for row in rows if row["step"] == number), {}))
        past = Baseline(config, (row for row in rows if row["step"] < number))
        lines = spikes(
            result.recorded, past.recent, bool(learner.arch.experts), past.peers(result.recorded | {"step": number})
        )
        result.spikes = {line.split()[0]: line for line in lines if GRAD_NORM not in line}
        StepReplay(learner, result, past).run(_read(steps, number, mesh), steps.incident.on_spike == "skip")
        learner.end_step(number, result.metrics)
        yield result


def _read(steps: Steps, number: int, mesh: Mesh) -> Rollout | None:
    rollout, refusal = None, None
    try:
        rollout = read_graded(steps.folder, number - 1) if mesh.rank == 0 else None
    except UserError as error:
        refusal = str(error)
    if refusal := mesh.broadcast(refusal):
        raise UserError(refusal)
    return rollout


class StepReplay:
    def __init__(self, learner: InspectedLearner, result: Replayed, past: Baseline) -> None:
        self._learner, self._mesh, self._result = learner, learner.mesh, result
        self._spike = spiking_norm(past.recent, past.peers({"step": result.step}))
        self._norms = [row[GRAD_NORM] for row in past.recent if row.get(GRAD_NORM)]
        self._traced: dict[int, Traced] = {}  # by the id of its sample
        self._batch: SelectedSamples | None = None

    def run(self, rollout: Rollout | None, skips_spikes: bool) -> None:
        learner, config, result = self._learner, self._learner.config, self._result
        result.non_finite_weights = non_finite_weights(learner)
        self._score([*rollout.groups, *rollout.replaced] if rollout else None, is_probe=False)
        self._score(rollout.probe if rollout else None, is_probe=True)
        if not self._mesh.broadcast(bool(rollout and rollout.groups)):  # an evaluation's incident
            return
        scored = scoring_arguments(learner, rollout)
        if rollout:
            credit = credit_step(config, rollout, result.step - 1, scored)
            self._batch = SelectedSamples(rollout.groups, credit)
        annotated = learner.annotate(scatter(learner, self._batch, to_learn=True), defer_first=True)
        minibatches = learner.updates(annotated, objective_arguments(learner, rollout, result.step - 1))
        max_norm, updates = self._spike if skips_spikes else math.inf, []
        for minibatch in minibatches:
            updates.append(learner.update(minibatch, result.step - 1, max_norm, self._inspect))
            if not math.isfinite(updates[-1].value_grad_norm or 0) and not result.first_non_finite:
                result.first_non_finite = first_non_finite(learner, lambda: learner.backward_critic(minibatch))  # noqa: B023
        result.metrics = update_metrics(learner.recipe, updates, self._mesh, max_norm)

    def _score(self, groups: list[SampleGroup] | None, is_probe: bool) -> None:
        """Compare the log-probs of all samples, also those that aren't learned from."""
        learner, kept = self._learner, None
        if groups is not None:
            groups, count = (
                [SampleGroup(one.prompt, one.drawn) for one in groups],
                sum(len(one.drawn) for one in groups),
            )
            kept = SelectedSamples(groups, Credit(torch.ones(count, dtype=torch.bool), torch.zeros(count)))
        rank_batch = scatter(learner, kept)
        if not len(rank_batch.plan):
            return
        logprobs, batch = learner.score(rank_batch.whole())[0], rank_batch.batch
        if any(self._mesh.gather(not logprobs[batch.mask > 0].isfinite().all())):
            self._result.first_non_finite = first_non_finite(learner, lambda: learner.score(rank_batch.whole()))
        assert batch.rollout_logprobs is not None
        columns = torch.stack([logprobs - batch.rollout_logprobs, logprobs])
        collected = self._collect(batch, rank_batch.plan.numbers(rank_batch.rank), columns, self._mesh.reports)
        for number, values in sorted(collected, key=itemgetter(0)):
            assert kept
            sample = kept.sample(number)
            self._traced[id(sample)] = Traced(kept.prompt(number), sample, is_probe, *values)
        self._result.samples = list(self._traced.values())

    def _inspect(self, update: Update) -> None:
        """Measure an update whose gradient is about to be applied. The gradient is the same afterwards."""
        learner, minibatch, result = self._learner, update.minibatch, self._result
        of_parameters = gradient_norms(learner)
        gradient = Gradient(math.hypot(*of_parameters.values()), of_parameters, self._trace(update))
        gradient.is_spike, gradient.usual = gradient.norm >= self._spike, median(self._norms) if self._norms else None
        result.gradients.append(gradient)
        gradient.suspects, numbers = self._mesh.broadcast(self._suspects(gradient) if self._batch else None)
        if gradient.suspects:
            assert minibatch.numbers is not None
            stays = (~torch.isin(minibatch.numbers, torch.tensor(numbers))).tolist()
            learner.backward(
                replace(minibatch, micro_batches=[[i for i in cut if stays[i]] for cut in minibatch.micro_batches])
            )
            gradient.without_suspects = math.hypot(*gradient_norms(learner).values())
        if not math.isfinite(gradient.norm) and not result.first_non_finite:
            result.first_non_finite = first_non_finite(learner, lambda: learner.backward(minibatch))
        elif gradient.suspects:
            learner.backward(minibatch)

    def _trace(self, update: Update) -> dict[Traced, float]:
        """Add the update's values to its samples; return the share of each in the gradient."""
        mesh, batch, numbers = self._mesh, update.minibatch.batch, update.minibatch.numbers
        assert numbers is not None
        old = update.logprobs if batch.old_logprobs is None else batch.old_logprobs
        for number, (advantages, log_ratio) in self._collect(
            batch, numbers, torch.stack([batch.advantages, update.logprobs - old]), mesh.reports
        ):
            if traced := self._of_number(number):
                before = log_ratio if traced.log_ratio is None else traced.log_ratio
                traced.advantages, traced.log_ratio = (
                    advantages,
                    np.where(abs(before) > abs(log_ratio), before, log_ratio),
                )
        squares = defaultdict[Traced, float](float)
        has_part = mesh.is_last_stage and mesh.tp_rank == 0
        for number, (part,) in self._collect(batch, numbers, self._learner.token_gradients[None], has_part):
            if traced := self._of_number(number):
                traced.gradient = part if traced.gradient is None else traced.gradient + part
                squares[traced] += float(part.sum(dtype=np.float64))
        total = sum(square for square in squares.values() if math.isfinite(square))
        return {traced: square / total if total else square for traced, square in squares.items()}

    def _suspects(self, gradient: Gradient) -> tuple[list[str], list[int]]:
        """Return the few prompts that dominate the gradient, if that is unusual, and the numbers of their sequences."""
        shares = Counter[str]()
        for traced, share in gradient.shares.items():
            shares[traced.prompt.id] += share  # type: ignore[assignment]
        learned = [prompt for prompt, share in shares.items() if share]
        chosen = [prompt for prompt in learned if not math.isfinite(shares[prompt])]
        if not chosen and math.isfinite(gradient.norm):
            for prompt, _ in shares.most_common():
                chosen += [prompt] if sum(shares[one] for one in chosen) < DOMINANT else []
            is_far = math.isinf(self._spike) and gradient.norm > FAR_NORM * (gradient.usual or 0)
            if not (gradient.is_spike or is_far and _are_extreme(chosen, [*gradient.shares])):
                chosen = []
        if not self._batch or len(chosen) > max(len(learned) // FEW, 1) or len(chosen) == len(shares):
            chosen = []
        count = len(self._batch.prompt_index) if self._batch else 0
        return chosen, [i for i in range(count) if self._batch and self._batch.prompt(i).id in chosen]

    def _of_number(self, number: int) -> Traced | None:
        return self._traced.get(id(self._batch.sample(number))) if self._batch else None

    def _collect(self, batch: Batch, numbers: Tensor, columns: Tensor, has_them: bool) -> list[tuple[int, np.ndarray]]:
        """Return, on rank 0, the number of each sequence with its response's part of these columns, f32[C, T]."""
        values = torch.where(batch.mask > 0, columns, 0.0).numpy()
        starts, ends = (batch.cu_seqlens[:-1] + batch.prompt_lengths).tolist(), batch.cu_seqlens[1:].tolist()
        own = [(number, values[:, a:b].copy()) for number, a, b in zip(numbers.tolist(), starts, ends, strict=True)]
        return [item for of_rank in self._mesh.collect(own if has_them else []) or () for item in of_rank]


def _are_extreme(prompts: list[str], samples: list[Traced]) -> bool:
    advantages, log_ratios = defaultdict[str, float](float), defaultdict[str, float](float)
    for one in samples:
        for largest, values in ((advantages, one.advantages), (log_ratios, one.log_ratio)):
            assert values is not None
            largest[one.prompt.id] = max(largest[one.prompt.id], float(abs(values).max()))
    others = [value for prompt, value in advantages.items() if value and prompt not in prompts]
    far = FAR_ADVANTAGE * median(others) if others else math.inf
    return any(advantages[prompt] > far or log_ratios[prompt] > FAR_LOG_RATIO for prompt in prompts)
