"""Measure rank 0's CPU time for grading a response under the code reward, with small and with large tests, in turns."""

import argparse
import json
import time
from statistics import median

from megarl.config import RewardConfig
from megarl.data.problems import Problem
from megarl.rewards.pool import Group, RewardPool
from megarl.rewards.scoring import Completion

CASES = 28
PROGRAMS = {"wrong": "print(-1)", "right": "print(len(input()))"}


def seconds_per_response(pool: RewardPool, size: int, responses: int, kind: str) -> float:
    tests = json.dumps([{"input": "1" * (size // CASES), "output": str(size // CASES)}] * CASES)
    group = Group(Problem("row", "Count.", "", "rows", row={"tests": tests}).as_prompt(), responses)
    began = time.process_time()
    futures = [pool.submit(group, index, Completion(PROGRAMS[kind])) for index in range(responses)]
    verdicts = [future.result() for future in futures]
    del group, futures  # freeing the row's copy counts
    seconds = time.process_time() - began
    assert all(verdict.score == (kind == "right") for verdict in verdicts), verdicts
    return seconds / responses


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=float, default=16)
    parser.add_argument("--responses", type=int, nargs="+", default=[8, 16], help="of a group")
    parser.add_argument("--program", choices=PROGRAMS, default="wrong")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with RewardPool(reward="code", settings=RewardConfig(name="code").model_dump()) as pool:
        pool.check()
        for responses in options.responses:
            sizes = (10 * CASES, int(options.mib * 2**20))
            rounds = [
                [seconds_per_response(pool, size, responses, options.program) for size in sizes]
                for _ in range(options.rounds)
            ]
            small, large = (1000 * median(column) for column in zip(*rounds, strict=True))
            print(f"{responses} responses: {small:.2f} ms each with small tests, {large:.2f} ms with large ones")


if __name__ == "__main__":
    main()
