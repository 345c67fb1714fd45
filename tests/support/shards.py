"""The shards of `make test-full`, and the recorded durations of the test files."""

import json
import os
from pathlib import Path
from typing import NamedTuple

DURATIONS, LOCAL_DURATIONS = "tests/durations.json", "build/durations.json"
# Shard -> beginnings of paths in tests/. A file belongs to the shard with the longest that fits.
SHARDS = {
    "numerics": "algorithms/ ops/ learner/",
    "families": "models/ resharding/ e2e/test_families e2e/test_vision learner/test_round_trip learner/test_wrappers "
    "learner/test_convert commands/test_convert rollout/weight_sync/test_resharding",
    "rollout": "rollout/ rewards/ environments/ services/ workers/ tasks/",
    "faults": "e2e/ run/ runtime/ monitoring/ compat/ rehearsal/ replay/",
    "gpu": "gpu_lane/ emulated_gpu/ planner/ ops/test_compile tools/test_gpu_check tools/test_bench_kernels",
    "launchers": "launch/",
    "configs": "generated/ oracle/ e2e/test_oracle",
    "commands": "",  # all other tests
}


def shard_of(test: str) -> str:
    """Of a test's id, or of a path in tests/."""
    inner = test.removeprefix("tests/")
    fits = {start: name for name, starts in SHARDS.items() for start in starts.split(" ") if inner.startswith(start)}
    return fits[max(fits, key=len)]


class Durations(NamedTuple):
    """Seconds of one worker, by file."""

    quick: dict[str, float]  # of the tests of `make test` and `make test-ci`
    full: dict[str, float]  # of the others

    @classmethod
    def read(cls, root: Path) -> Durations:
        """Return the committed durations, updated by those measured in this checkout."""
        files = [json.loads(file.read_text()) for file in (root / DURATIONS, root / LOCAL_DURATIONS) if file.exists()]
        return cls(*({name: time for file in files for name, time in file[kind].items()} for kind in cls._fields))

    def write(self, file: Path) -> None:
        file.parent.mkdir(exist_ok=True)
        partial = file.with_suffix(f".{os.getpid()}")
        partial.write_text(json.dumps(self._asdict(), indent=0, sort_keys=True) + "\n")
        partial.replace(file)
