"""Time a right response with many cases through a reward pool of one worker, in turns with another checkout."""

import argparse
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

PROGRAMS = {
    "stdin": "import sys\nfrom collections import Counter\nprint(len(Counter(sys.stdin.read().split())))",
    "function": "class Solution:\n    def distinct(self, values: List[int]) -> int:\n        return len(set(values))",
}


def serve(cases: int) -> None:
    """Grade the kind of response that each line of stdin names, and print the seconds."""
    from megarl.config import RewardConfig
    from megarl.data.problems import Problem
    from megarl.rewards.pool import RewardPool

    lists, outputs = [[*range(size), 0] for size in range(1, cases + 1)], [*range(1, cases + 1)]
    tests = {
        "stdin": {"inputs": [" ".join(map(str, one)) for one in lists], "outputs": outputs},
        "function": {"fn_name": "distinct", "inputs": [[one] for one in lists], "outputs": outputs},
    }
    with RewardPool(reward="code", settings=RewardConfig(name="code").model_dump()) as pool:
        pool.check()
        print("ready", flush=True)
        for kind in map(str.strip, sys.stdin):
            reference = pool.reference(Problem("row", "Count.", "", "rows", row={"tests": tests[kind]}).as_prompt())
            began = time.perf_counter()
            (verdict,) = pool.grade([(PROGRAMS[kind], reference, False)])
            assert verdict.score == 1, verdict
            print(time.perf_counter() - began, flush=True)


def timed(server: subprocess.Popen[str], kind: str) -> float:
    print(kind, file=server.stdin, flush=True)
    return float(server.stdout.readline())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", type=Path, help="the folder of another checkout")
    parser.add_argument("--cases", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.serve:
        return serve(given.cases)
    if given.against and not (given.against / "megarl").is_dir():
        parser.error(f"--against: {given.against} has no folder megarl; name the root of a checkout")
    script, servers = Path(__file__).resolve(), []
    with ExitStack() as stack:
        for root in filter(None, [script.parents[2], given.against]):
            command = [sys.executable, script, "--serve", f"--cases={given.cases}"]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            variables = os.environ | {"PYTHONPATH": str(root.resolve())}
            servers.append(stack.enter_context(subprocess.Popen(command, cwd=root, env=variables, **pipes)))
            servers[-1].stdout.readline()
        for kind in PROGRAMS:
            rounds = [[timed(server, kind) for server in servers] for _ in range(given.rounds)]
            line = f"{given.cases} {kind} cases: {median(one[0] for one in rounds):.3f} s"
            if given.against:
                ratios = [other / own for own, other in rounds]
                line += f" against {median(one[1] for one in rounds):.2f} s: {median(ratios):.1f} times as fast"
                line += f" ({min(ratios):.1f} to {max(ratios):.1f})"
            print(line)


if __name__ == "__main__":
    main()
