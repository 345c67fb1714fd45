"""The shards of `make test-full`: their tests, the sources that they check, and their recorded durations."""

import json
from pathlib import Path
from typing import NamedTuple

DURATIONS = "tests/durations.json"


class Shard(NamedTuple):
    tests: str  # beginnings of paths in tests/; a file belongs to the shard with the longest that fits
    sources: str  # beginnings of paths in the repository


SHARDS = {
    "numerics": Shard(
        "algorithms/ ops/ learner/",
        "megarl/algorithms/ megarl/ops/ megarl/learner/ megarl/batch.py megarl/data/batches/",
    ),
    "families": Shard(
        "models/ resharding/ e2e/test_families e2e/test_vision learner/test_round_trip learner/round_trip "
        "learner/test_wrappers "
        "learner/test_convert commands/test_convert commands/conversions commands/checkpoint_ranks "
        "rollout/weight_sync/test_resharding rollout/weight_sync/reshard_ranks",
        "megarl/models/ megarl/learner/ megarl/resharding/ megarl/rollout/weight_sync/ megarl/commands/convert",
    ),
    "rollout": Shard(
        "rollout/ rewards/ environments/ services/ workers/ tasks/",
        "megarl/rollout/ megarl/rewards/ megarl/environments/ megarl/plugins/ megarl/services/ megarl/workers/",
    ),
    "faults": Shard(
        "e2e/ run/ runtime/ monitoring/ compat/ rehearsal/ replay/",
        "megarl/train.py megarl/loop/ megarl/run/ megarl/runtime/ megarl/monitoring/ megarl/learner/checkpoint "
        "megarl/rehearsal/ megarl/replay/",
    ),
    "gpu": Shard(
        "gpu_lane/ emulated_gpu/ planner/ ops/test_compile tools/test_gpu_check tools/test_bench_kernels",
        "megarl/learner/ megarl/ops/ megarl/planner/ megarl/configs/ tools/gpu tools/compile_kernels.py "
        "megarl/rollout/weight_sync/ megarl/rollout/engines/ megarl/rollout/placement.py",
    ),
    "launchers": Shard("launch/", "launch/ megarl/run/ megarl/runtime/ Makefile"),
    "configs": Shard("generated/ oracle/ e2e/test_oracle", "megarl/"),
    "commands": Shard(
        "",  # all other tests
        "megarl/cli.py megarl/commands/ megarl/config/ megarl/data/ megarl/report/ megarl/study/ tools/ examples/",
    ),
}
OF_EVERY_SHARD = ("tests/conftest.py", "tests/support/", "requirements-", "tests/requirements/", "pyproject.toml")


def shard_of(test: str) -> str:
    """Of a test's id, or of a path in tests/."""
    inner = test.removeprefix("tests/")
    fits = {
        start: name for name, shard in SHARDS.items() for start in shard.tests.split(" ") if inner.startswith(start)
    }
    return fits[max(fits, key=len)]


def affected_by(path: str) -> list[str]:
    """The shards whose results a change to this file of the repository may change."""
    if path.startswith(OF_EVERY_SHARD):
        return list(SHARDS)
    if path.startswith("tests/"):
        return [] if path == DURATIONS else [shard_of(path)]
    return [name for name, shard in SHARDS.items() if path.startswith(tuple(shard.sources.split()))]


class Durations(NamedTuple):
    """Seconds of one worker. `shards` has only those that passed whole when they were last recorded."""

    shards: dict[str, float]  # of the tests marked `full`
    quick: dict[str, float]  # by file, of the tests of `make test` and `make test-ci`
    full: dict[str, float]  # by file, of the others

    @classmethod
    def read(cls, root: Path) -> "Durations":
        file = root / DURATIONS
        return cls(**json.loads(file.read_text())) if file.exists() else cls({}, {}, {})

    def write(self, root: Path) -> None:
        (root / DURATIONS).write_text(json.dumps(self._asdict(), indent=0, sort_keys=True) + "\n")
