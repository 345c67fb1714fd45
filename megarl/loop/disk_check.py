"""Check before the first step that the run's disk has room."""

from megarl.config.jobs import OFFLINE_JOBS
from megarl.learner.checkpoints.disk import free_bytes
from megarl.learner.learner import Learner
from megarl.loop.job import Job
from megarl.models.storage.find_checkpoint import complete_checkpoints
from megarl.planner.disk import MAKE_ROOM, Sizes, disk_bytes, planned_sizes
from megarl.runtime.memory import GIB
from megarl.runtime.messages.log import ADVICE, warning
from megarl.types import UserError


def check_disk(job: Job, learner: Learner) -> None:
    """Raise UserError if no checkpoint fits, and under a time limit measure the disk. Collective."""
    if job.done == job.last_step:
        return
    if refusal := job.store.lacks_room(learner.stored, job.config.model.path):
        raise UserError(refusal)
    checkpoint_bytes = job.store.size_of(learner.stored)
    if job.mesh.rank == 0:
        sizes = planned_sizes(job.config, learner.arch)._replace(checkpoint=checkpoint_bytes)
        _warn_if_short(job, sizes)
    if job.mesh.broadcast(job.stop.has_time_limit):
        job.store.measure_disk(learner.stored)


def _warn_if_short(job: Job, sizes: Sizes) -> None:
    """Warn if the whole run may need more than is free."""
    if job.command in OFFLINE_JOBS:  # which samples nothing
        sizes = Sizes(sizes.checkpoint, sizes.export)
    folder = job.store.folder
    uses = disk_bytes(job.config, sizes, job.done, len(complete_checkpoints(folder)))
    free = free_bytes(folder)
    if free < sum(uses.values()):
        terms = ", ".join(f"{use} {part / GIB:,.1f}" for use, part in uses.items() if part)
        needs = f"the run may need {sum(uses.values()) / GIB:,.1f} ({terms})"
        job.log.say(warning(ADVICE, f"{folder} has {free / GIB:,.1f} GiB left; {needs}; {MAKE_ROOM}"))
