"""Choose the shards that CI runs after `make test test-ci`: python affected_shards.py SECONDS_OF_THOSE SECONDS_LEFT

Prints their names for SHARDS=, and to stderr what it chose and left out.
"""

import subprocess
import sys
from collections import Counter
from pathlib import Path

from shards import Durations, affected_by

DAY = 24 * 3600


def changed_files(root: Path) -> set[str]:
    """By the latest commits: those that origin/main lacks; if there are none, those of the 24 hours up to HEAD."""

    def log(*arguments: str) -> list[str]:
        done = subprocess.run(["git", "log", *arguments, "--"], cwd=root, capture_output=True, text=True)
        return [line for line in done.stdout.splitlines() if line]

    names, head = ("--format=", "--name-only", "--no-renames"), log("-1", "--format=%ct")
    return set(log(*names, "origin/main..HEAD") or head and log(*names, f"--max-age={int(head[0]) - DAY}"))


def choose(changed: set[str], recorded: Durations, quick: float, left: float) -> tuple[list[str], list[str]]:
    """The shards that fit into `left` seconds, most changed files first, where the two tiers took `quick` seconds; and
    a line on each affected shard."""
    chosen, lines, scale = [], [], quick / max(sum(recorded.quick.values()), 1)
    for name, files in Counter(name for path in sorted(changed) for name in affected_by(path)).most_common():
        if name not in recorded.shards:
            verdict = "left out, no passing run of it is recorded"
        elif (seconds := scale * recorded.shards[name]) > left:
            verdict = f"left out, it takes about {seconds / 60:.0f} min and {left / 60:.0f} are left"
        else:
            verdict, left = f"runs, for about {seconds / 60:.0f} min", left - seconds
            chosen.append(name)
        lines.append(f"shard {name} ({files} changed files): {verdict}")
    return chosen, lines or ["the latest commits changed no shard's sources"]


if __name__ == "__main__":
    root = Path(__file__).parents[2]
    chosen, lines = choose(changed_files(root), Durations.read(root), *map(float, sys.argv[1:]))
    print(*lines, sep="\n", file=sys.stderr)
    print(",".join(chosen))
