"""The objective of dpo (arXiv 2305.18290): its reference's scores, its batches and its metrics."""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence

import torch
import torch.nn.functional as F
from torch import Tensor

from megarl.algorithms.reductions import Sums
from megarl.batch import Batch
from megarl.batches.batching import Update
from megarl.batches.pair_batch import build_pair_batch
from megarl.config import Config
from megarl.data.sft.demonstrations import Demonstrations
from megarl.learner.learner import Learner
from megarl.learner.scatter import scatter
from megarl.loop.job import Job
from megarl.loop.offline import on_all_ranks
from megarl.recipes.recipe import Recipe
from megarl.run.reference_scores import ReferenceScores, key_of
from megarl.types import Metrics, Prompt

Rows = Sequence[Prompt]

TIE = 1e-5  # a smaller margin is the rounding of the reference's log-probs to fp32


def dpo_recipe(config: Config) -> Recipe:
    return Recipe(name="dpo", objective="dpo", dpo_beta=config.dpo.beta, label_smoothing=config.dpo.label_smoothing)


def pair_logprobs(learner: Learner, batch: Batch | None, reference: bool = False) -> Tensor:
    """Return f64[N, 2]: the log-probs of both responses of each pair of rank 0's batch. Collective."""
    rank_batch = scatter(learner, batch)
    logprobs, _ = learner.score(rank_batch.whole(), reference=reference)
    sums = torch.zeros(len(rank_batch.plan), dtype=torch.float64)
    if learner.mesh.reports:
        sums[rank_batch.plan.numbers(rank_batch.rank)] = rank_batch.batch.of_sequences(logprobs.double())
    return learner.mesh.sum(sums).view(-1, 2)


class Preferences:
    """The `Objective` of dpo.

    All pairs that the run will use are scored before its first update, by model.reference or else by the policy, which
    then still has the weights of model.path. So no step needs a reference model, or a pass of one.
    """

    def __init__(self, job: Job, learner: Learner) -> None:
        self._job, self._learner, self._settings = job, learner, job.config.dpo
        self._reference = ReferenceScores(job.config)  # only rank 0's has any
        if job.mesh.rank == 0:
            self._reference.load()

    def prepare(self, train: Demonstrations | None, held_out: Demonstrations | None) -> Metrics:
        job, learner = self._job, self._learner
        began, count = time.perf_counter(), 0
        most_rows = job.config.schedule.prompts_per_step * (job.last_step - job.start)
        total = min(len(train), most_rows) + len(held_out or ()) if train else None
        with job.log.phase("reference", total) as advance:
            for unscored in on_all_ranks(learner.mesh, self._unscored(train, held_out) if train else ()):
                rows, batch = unscored or ((), None)
                scores = pair_logprobs(learner, batch, reference=learner.reference is not None)
                if rows:
                    self._reference.add(rows, scores.numpy())
                    count += len(rows)
                    advance(count)
            self._reference.save()
        if learner.reference is not None:
            learner.free_reference()
        seconds = time.perf_counter() - began
        if count:
            scorer = "model.reference" if job.config.model.reference else "the initial policy, model.path"
            job.log.say(f"reference: scored {count:,} pairs in {seconds:.1f} s with {scorer}")
        return {"time/reference": seconds}

    def batch(self, data: Demonstrations, rows: Rows) -> Batch:
        return build_pair_batch(data.pairs(rows), self._reference.of(rows))

    def step_metrics(self, updates: list[Update]) -> Metrics:
        """Return the means over the step's pairs, each before its update."""
        sums = Sums(self._learner.mesh)
        for update in updates:
            batch = update.minibatch.batch
            assert batch.old_logprobs is not None
            log_ratios = batch.of_sequences(update.logprobs.double() - batch.old_logprobs.double())
            for name, values in self._of_pairs(log_ratios.view(-1, 2)).items():  # a plan keeps a pair side by side
                sums.add(name, values)
        sums.reduce()
        return {f"dpo/{name}": sums.mean(name) for name in ("margin", "accuracy", "chosen_reward", "rejected_reward")}

    def validate(self, held_out: Demonstrations | None, advance: Callable[[int], None]) -> Metrics:
        learner, sums = self._learner, Sums()
        batches = _with_batches(held_out, held_out.in_batches()) if held_out else ()
        for part in on_all_ranks(learner.mesh, batches):
            rows, batch = part or ((), None)
            logprobs = pair_logprobs(learner, batch)
            if rows:
                for name, values in self._of_pairs(logprobs - torch.from_numpy(self._reference.of(rows))).items():
                    sums.add(name, values)
                sums.add("likelihood_accuracy", _is_ahead(logprobs[:, 0] - logprobs[:, 1]))
                advance(sums.count("loss"))
        metrics = Metrics()
        if held_out:
            names = ("loss", "margin", "accuracy", "likelihood_accuracy", "chosen_reward", "rejected_reward")
            metrics = {f"validation/{name}": sums.mean(name) for name in names} | {"validation/pairs": len(held_out)}
        return learner.mesh.broadcast(metrics)

    def _of_pairs(self, log_ratios: Tensor) -> dict[str, Tensor]:
        """Return f64[N] by name, from the log-ratios to the reference of each pair's responses, f64[N, 2]."""
        chosen, rejected = (self._settings.beta * log_ratios).unbind(1)
        margin, smoothing = chosen - rejected, self._settings.label_smoothing
        return {
            "loss": -(1 - smoothing) * F.logsigmoid(margin) - smoothing * F.logsigmoid(-margin),
            "margin": margin,
            "accuracy": _is_ahead(margin),
            "chosen_reward": chosen,
            "rejected_reward": rejected,
        }

    def _unscored(self, train: Demonstrations, held_out: Demonstrations | None) -> Iterator[tuple[Rows, Batch]]:
        """Yield the pairs that lack a score, in the batches in which they are first used."""
        if held_out:
            yield from _with_batches(held_out, self._new_rows(held_out.in_batches(), len(held_out)))
        steps = map(train.rows_of_step, range(self._job.start, self._job.last_step))
        yield from _with_batches(train, self._new_rows(steps, len(train)))

    def _new_rows(self, batches: Iterable[Rows], total: int) -> Iterator[Rows]:
        """Yield each batch's rows that have no score and weren't yielded before, until all `total` have been seen."""
        seen = set[int]()
        for rows in batches:
            by_key = {key_of(row): row for row in rows}
            if new := [row for key, row in by_key.items() if key not in seen and key not in self._reference]:
                yield new
            seen.update(by_key)
            if len(seen) == total:
                return


def _with_batches(data: Demonstrations, batches: Iterable[Rows]) -> Iterator[tuple[Rows, Batch]]:
    for rows in batches:
        yield rows, build_pair_batch(data.pairs(rows))


def _is_ahead(differences: Tensor) -> Tensor:
    """Return 1 where a difference is positive, 0 where it is negative, and a half for a tie."""
    is_tie = differences.abs() < TIE
    return torch.where(is_tie, 0.5, (differences > 0).double())
