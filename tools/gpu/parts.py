"""The parts of the GPU check, what each takes, and the order in which they run."""

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Literal

import psutil

from megarl.models.family import FAMILIES
from megarl.runtime.cgroups import cores, memory_limit
from megarl.runtime.memory import GIB

HOST_GIB = 8  # that a job's processes take
CORES = 1.2  # likewise: most of a small job's time is the start of two processes


@dataclass(frozen=True)
class Part:
    """`name` is a module of this folder, or module:argument."""

    name: str
    seconds: int  # its share of the time limit
    # every node: as ranks on all GPUs. alone: it times, or measures, the GPU. shared: beside other parts.
    place: Literal["every node", "alone", "shared"] = "shared"
    gpu_gib: int = 8
    jobs: int = 1  # that it runs at once

    @property
    def is_light_alone(self) -> bool:
        """Whether this part of every node has nothing to time on a single GPU."""
        return self.place == "every node" and self.name != "mfu"


# The longest shared parts come first.
_PARTS = [
    Part("doctor", 70, "every node"),
    Part("nccl", 50, "every node"),
    Part("layouts", 220, "every node"),
    Part("long", 60, "every node"),
    Part("resume", 70, "every node"),
    Part("mfu", 130, "every node"),
    Part("jobs:first_run", 300, gpu_gib=64),
    Part("families", 420),
    Part("engine_options", 260),
    Part("jobs:learning", 200, gpu_gib=15, jobs=3),
    *(Part(f"jobs:{name}", 150, gpu_gib=5) for name in ("fp8", "lora", "own_layers", "carry_over", "sft")),
    Part("quickstart", 160, gpu_gib=4),
    Part("packing", 120, gpu_gib=4),
    *(Part(f"jobs:{family}", 150, gpu_gib=4) for family in reversed(FAMILIES)),
    Part("engine", 120, gpu_gib=24),
    Part("long_engine", 80),
    Part("speculation", 120, gpu_gib=6),
    Part("fusions", 70, gpu_gib=4),
    Part("learner", 60, gpu_gib=4),
    Part("fp8", 70, gpu_gib=4),
    Part("te", 80, gpu_gib=4),
    Part("train", 240, "alone"),
    Part("jobs:small_gpu", 150, "alone"),
    Part("updates", 120, "alone"),
    Part("kernels", 70, "alone"),
    Part("rates", 180, "alone"),
]
PARTS = {part.name: part for part in _PARTS}


def selected(names: Sequence[str]) -> list[Part]:
    """Return these parts in the order in which they run; `jobs` stands for all jobs. Raises KeyError."""
    known = {*PARTS, "jobs"}
    for name in names:
        if name not in known:
            raise KeyError(name)
    return [part for part in _PARTS if part.name in names or part.name.partition(":")[0] in names]


def most_jobs() -> int:
    """Return how many jobs this node's cores and memory run at once."""
    host_gib = min(memory_limit(), psutil.virtual_memory().total) / GIB
    return max(int(min(cores() / CORES, host_gib / HOST_GIB)), 1)


def run_side_by_side(parts: Sequence[Part], run: Callable[[Part], None], jobs: int, gpu_gib: float) -> None:
    """Start each part as soon as it fits beside those that are running. One that is too large runs alone."""
    running: list[Part] = []
    waiting = list(parts)
    has_ended = threading.Condition()

    def fits(part: Part) -> bool:
        together = [*running, part]
        has_room = sum(other.jobs for other in together) <= jobs and sum(other.gpu_gib for other in together) <= gpu_gib
        return has_room or not running

    def run_and_leave(part: Part) -> None:
        try:
            run(part)
        finally:
            with has_ended:
                running.remove(part)
                has_ended.notify()

    with ThreadPoolExecutor(max(len(parts), 1)) as pool:
        futures = []
        while waiting:
            with has_ended:
                part = has_ended.wait_for(lambda: next(filter(fits, waiting), None))
                running.append(part)
            waiting.remove(part)
            futures.append(pool.submit(run_and_leave, part))
    for future in futures:
        future.result()
