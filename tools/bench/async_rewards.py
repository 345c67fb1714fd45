"""Time async reward calls that only wait, through a reward pool with its defaults."""

import argparse
import contextlib
import tempfile
import time
from pathlib import Path

from megarl.rewards.pool import RewardPool


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--calls", type=int, default=1000)
    parser.add_argument("--seconds", type=float, default=0.5, help="that each call waits")
    given = parser.parse_args()
    module = f"import asyncio\nasync def reward(response, answer): return await asyncio.sleep({given.seconds}, 1.0)\n"
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        Path("waiting.py").write_text(module)
        began = time.perf_counter()
        with RewardPool(reward="waiting:reward") as pool:
            verdicts = pool.grade([(str(i), "", False) for i in range(given.calls)])
        seconds = time.perf_counter() - began
    scored = sum(verdict.score == 1 for verdict in verdicts)
    print(f"{scored} of {given.calls} calls of {given.seconds:g} s scored in {seconds:.2f} s, worker start included")


if __name__ == "__main__":
    main()
