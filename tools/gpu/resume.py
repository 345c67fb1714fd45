"""Save a checkpoint in each format and resume from it: the same weights, and the same next update."""

import math
import shutil
import time

from gpu.gradients import DENSE, MOE, Case, toy_batch, weights_of, worst
from gpu.models import only_update
from gpu.ranks import RANK, RANKS, laid_out, together
from gpu.report import Report
from megarl.learner.checkpoints.checkpoint import CheckpointStore
from megarl.learner.mesh import Mesh

FORMATS = ("fully_reshardable", "dp_reshardable")
# Of a parameter's next update. GPUs sum in no fixed order; lost optimizer moments would give 0.5 or more.
LIMIT = 0.1


def run(report: Report) -> None:
    layouts = {
        DENSE: {"tensor_model_parallel_size": 2 if RANKS % 4 == 0 else 1},  # with data parallelism beside it
        MOE: {"expert_model_parallel_size": math.gcd(RANKS, 2)},
    }
    for model, layout in layouts.items():
        case = Case(model, "bf16")
        with laid_out(layout) as mesh:
            for form in FORMATS:
                with together(report, what := f"{case}, {form}"):
                    _check(report, what, case, mesh, layout, form)


def _check(report: Report, what: str, case: Case, mesh: Mesh, layout: dict[str, int], form: str) -> None:
    folder = report.folder / "checkpoints"
    if RANK == 0:
        shutil.rmtree(folder, ignore_errors=True)
    learner = case.learner(report.folder, mesh, layout)
    learner.update(only_update(learner, toy_batch(learner)), 0)
    saved, store, began = weights_of(learner), CheckpointStore(folder, mesh, 1, form), time.monotonic()
    store.write(1, learner.stored, learner.config.model.path, {})
    store.commit(wait=True)
    report.timing(f"{what}: save", time.monotonic() - began, "s")

    resumed, latest = case.learner(report.folder, mesh, layout), store.latest()
    assert latest is not None, "no checkpoint was committed"
    store.load(latest, resumed.stored)
    loaded, changes = weights_of(resumed), []
    for one in (learner, resumed):
        one.update(only_update(one, toy_batch(one, seed=2)), 1)
        changes.append({name: weight - saved[name] for name, weight in weights_of(one).items()})
    if RANK == 0:
        report.at_most(f"{what}: loaded weights", worst(saved, loaded)[0], 0.0)
        error, name = worst(*changes)
        report.at_most(f"{what}: next update", error, LIMIT, where=name)
