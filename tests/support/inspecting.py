"""Look inside real engines, through inspected_worker.py."""

import os
from pathlib import Path

from megarl.rollout.weight_sync.coordinator import PausedEngines


def inspect_engines(patch, plain=False):
    """Engines that start while this MonkeyPatch lasts can be inspected."""
    patch.setattr("megarl.rollout.engines.options.WORKER_EXTENSION", "inspected_worker.Extension")
    patch.setenv("PYTHONPATH", str(Path(__file__).parent), prepend=os.pathsep)
    patch.setenv("INSPECTED_PLAIN", str(int(plain)))


def ask(pool, method, *argument):
    """Return what the workers of all engines answer."""
    size = pool.config.rollout.tensor_parallel_size
    arguments = {replica.index: [*argument] * size for replica in pool.replicas} if argument else None
    results = (
        PausedEngines(pool.supervisor, pool.background, pool.supervisor.receivers()).call(method, arguments).result()
    )
    return [result for workers in results.values() for result in workers]
