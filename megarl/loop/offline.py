"""The loop of sft and dpo, which learn from written responses. Their `Objective` is all that differs."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Protocol

from megarl.batch import Batch
from megarl.batches.batching import Update
from megarl.config import Config
from megarl.data.chat.tokenizer import policy_tokenizer
from megarl.data.checked import CheckedData
from megarl.data.sft.demonstrations import Demonstrations
from megarl.learner.learner import Learner
from megarl.learner.mesh import Mesh
from megarl.learner.scatter import scatter
from megarl.loop.disk_check import check_disk
from megarl.loop.job import Job
from megarl.loop.offline_sizes import settle_micro_batch
from megarl.loop.self_check import check_learner
from megarl.models.family import read_hf_config
from megarl.monitoring.metrics import update_metrics
from megarl.recipes.published import SFT
from megarl.recipes.recipe import Recipe
from megarl.run.checked_run import CheckedRun
from megarl.run.data_order import in_order
from megarl.runtime.messages.log import ADVICE, warning
from megarl.runtime.phases import phase
from megarl.types import Metrics, Prompt


class Objective(Protocol):
    """What a job learns from its rows. Only rank 0 has the rows; all methods but `batch` are collective."""

    def prepare(self, train: Demonstrations | None, held_out: Demonstrations | None) -> Metrics:
        """Do what needs the weights of model.path, before a checkpoint replaces them."""

    def batch(self, data: Demonstrations, rows: Sequence[Prompt]) -> Batch:
        """Return some rows of `data` as a batch to learn from."""

    def step_metrics(self, updates: list[Update]) -> Metrics: ...

    def validate(self, held_out: Demonstrations | None, advance: Callable[[int], None]) -> Metrics:
        """Return the metrics of all held-out rows. `advance` takes how many are done."""


MakeObjective = Callable[[Job, Learner], Objective]


def fit(given: Config, checked: CheckedRun | None, resume: bool, recipe: Recipe, make_objective: MakeObjective) -> None:
    """Train a run that rank 0 has `checked`, and whose folder it holds. Collective."""
    with Job(given, checked, resume, given.run.job) as job:
        train, held_out = load_rows(job, job.data) if job.data else (None, None)
        run_steps(job, train, held_out, recipe, make_objective)


class _Batches:
    """The batch of each step on rank 0, and None elsewhere. The next step's rows are read during an update."""

    def __init__(self, reader: ThreadPoolExecutor, objective: Objective, rows: Demonstrations | None) -> None:
        self._reader = reader
        self._objective = objective
        self._rows = rows
        self._prepared: dict[int, Future[Batch | None]] = {}  # by step

    def of_step(self, step: int, last_step: int) -> Batch | None:
        for ahead in range(step, min(step + 2, last_step)):
            if ahead not in self._prepared:
                self._prepared[ahead] = self._reader.submit(self._read, ahead)
        return self._prepared.pop(step).result()

    def wait(self) -> None:
        wait(self._prepared.values())

    def _read(self, step: int) -> Batch | None:
        return self._objective.batch(self._rows, self._rows.rows_of_step(step)) if self._rows else None


def run_steps(
    job: Job,
    train: Demonstrations | None,
    held_out: Demonstrations | None,
    recipe: Recipe,
    make_objective: MakeObjective,
    is_rehearsal: bool = False,
) -> Learner:
    """Build the learner, train it on rank 0's rows, export it, and return it. Collective."""
    with ThreadPoolExecutor(1, "demonstrations") as reader:
        config, mesh, log = job.config, job.mesh, job.log
        held_out_rows: int = mesh.broadcast(len(held_out) if held_out else 0)
        learner = Learner(config, recipe, read_hf_config(config.model.path), mesh)
        if sizes := settle_micro_batch(learner):
            sizes.announce(log.say)
        objective = make_objective(job, learner)
        at_start = objective.prepare(train, held_out)
        job.restore(learner)
        check_disk(job, learner)
        check_learner(job, learner, on_any_device=is_rehearsal)

        def validate() -> Metrics:
            with log.phase("validation", held_out_rows) as advance:
                return objective.validate(held_out, advance)

        def save() -> None:
            job.store.write(job.done, learner.stored, config.model.path, {}, texts=job.files.of_model)

        if held_out_rows and not job.checkpoint:
            at_start |= validate()
            log.step(job.start, at_start, is_start=True)
            log.say(f"validation loss before training: {at_start['validation/loss']:.4f}")
        batches = _Batches(reader, objective, train)
        for step in job.steps(save):
            with job.stop.on_error():
                batch = batches.of_step(step, job.last_step)
            if job.stop.now():  # also, the other ranks look at their writers only once rank 0 has the batch
                continue
            job.store.commit()  # the previous step's checkpoint, if it has been written meanwhile
            with log.phase("update"):
                shares = learner.updates(scatter(learner, batch))
                updates = [learner.update(share, step, job.alarms.max_norm) for share in shares]
            # As those of SFT: written responses have no sampler, and so no importance ratios.
            metrics = update_metrics(SFT, updates, mesh, job.alarms.max_norm) | objective.step_metrics(updates)
            metrics |= job.alarms.look(metrics, updates, bool(learner.arch.experts), step + 1)
            job.done = step + 1
            if held_out_rows and job.is_due(config.run.evaluate_every):
                batches.wait()  # their reading uses the same tokenizer
                metrics |= validate()
            job.checkpoint_if_due(metrics)
            job.record(learner, updates, metrics)
        if config.run.export and not job.stop.reason:
            with phase("export"):
                job.export_final(learner)
            if not is_rehearsal:
                job.announce_export()
    return learner


def on_all_ranks[Item](mesh: Mesh, batches: Iterable[Item]) -> Iterator[Item | None]:
    """Yield rank 0's batches there, and None for each on the other ranks. The next is made while one is in use."""
    remaining = iter(batches)
    with ThreadPoolExecutor(1, "demonstrations") as reader:
        upcoming = reader.submit(next, remaining, None)
        while mesh.broadcast((batch := upcoming.result()) is not None):
            upcoming = reader.submit(next, remaining, None)
            yield batch


def load_rows(job: Job, data: CheckedData) -> tuple[Demonstrations, Demonstrations | None]:
    """Return the rows to train and to validate on. For rank 0."""
    config, say = job.config, job.log.say
    tokenizer = policy_tokenizer(config.model)
    problems = data.problems
    train = Demonstrations(config, tokenizer, problems["train"], "train", data.selections["train"])
    train.prompts = in_order(config, train.prompts, problems, tokenizer)
    say(f"{job.mesh.layout}; {train}; optim.lr={config.optim.lr:g}")
    for doubt in train.warnings:
        say(warning(ADVICE, doubt))
    held_out = None
    if "eval" in problems and config.data.validation:
        held_out = Demonstrations(config, tokenizer, problems["eval"], "eval", data.selections["eval"])
        say(f"validation: {held_out}")
    elif config.data.eval:
        say(f"{config.run.job} doesn't evaluate on data.eval; for a validation loss, set data.validation in a new run")
    return train, held_out
