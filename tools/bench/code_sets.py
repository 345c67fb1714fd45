"""Grade the reference solutions of your copy of a code data set, and programs that do nothing. Lists every miss."""

import argparse
import ast
import random
from collections import Counter, deque
from collections.abc import Iterator
from concurrent.futures import Future
from itertools import islice

from megarl.config import RewardConfig
from megarl.config.data import DataConfig
from megarl.config.reward import CodeConfig
from megarl.data.loading import load_splits
from megarl.rewards.code.cases import Exchanges, Tests, tests_of
from megarl.rewards.code.program import program_in
from megarl.rewards.code.rows import is_program, solutions_of
from megarl.rewards.code.source import FUNCTIONS, reading
from megarl.rewards.pool import Group, RewardPool, Verdict
from megarl.rewards.scoring import Completion
from megarl.rewards.trial import cause_of
from megarl.runtime.messages.terminal import printable
from megarl.types import UserError


def stubbed(solution: str, tests: Tests) -> str:
    """Return a script that only reads its input, or the solution's definitions with `pass` for every function body."""
    if isinstance(tests, Exchanges):
        return "open(0).read()"
    with reading():
        tree = ast.parse(program_in(solution, tests.starter))
        for node in ast.walk(tree):
            if isinstance(node, FUNCTIONS):
                node.body = [ast.Pass()]
        kept = (*FUNCTIONS, ast.ClassDef, ast.Import, ast.ImportFrom)
        return "\n".join(ast.unparse(node) for node in tree.body if isinstance(node, kept)) or "pass"


def submitted(
    pool: RewardPool, reward: RewardConfig, given: argparse.Namespace, counts: Counter[str]
) -> Iterator[tuple[str, str, Future[Verdict]]]:
    data = DataConfig(train=given.source, prompt_key=given.prompt_key, answer_key=None, train_split=given.split)
    loaded = load_splits(data, "train", reward=reward)
    problems = loaded["train"]
    counts["rows"], counts["dropped"] = len(problems), len(loaded.unusable["train"])
    places = range(len(problems))[given.start : given.stop]
    for place in sorted(random.Random(0).sample(places, min(given.sample or len(places), len(places)))):
        prompt = problems[place].as_prompt()
        tests = tests_of(prompt, given.tests_key)
        row = {"solutions": prompt.row.get(given.solution_key)} if given.solution_key else prompt.row
        solutions = [*islice(solutions_of(row), given.solutions)]
        valid = [one for one in solutions if is_program(one, tests.starter)]
        counts["invalid"] += len(solutions) - len(valid)
        programs = {"reference": valid, "empty": ["pass"], "stubbed": [stubbed(one, tests) for one in valid[:1]]}
        for kind in ["reference"] if given.references_only else programs:
            for program in programs[kind]:
                yield prompt.id, kind, pool.submit(Group(prompt, 1), 0, Completion(program))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("source", help="a file or hub data set, as for data.train")
    parser.add_argument("--split", default="train", help="of a hub data set")
    parser.add_argument("--prompt-key", default="prompt", help="data.prompt_key")
    parser.add_argument("--tests-key", help="reward.code.tests_key")
    parser.add_argument("--python", help="reward.code.python")
    parser.add_argument("--solution-key", help="a column of right responses, in place of the reference solutions")
    parser.add_argument("--solutions", type=int, default=8, help="of each row, at most")
    parser.add_argument("--references-only", action="store_true", help="grade no empty or stubbed programs")
    parser.add_argument("--start", type=int, help="rows to skip")
    parser.add_argument("--stop", type=int, help="the last row")
    parser.add_argument("--sample", type=int, help="grade only this many rows, drawn with a fixed seed")
    parser.add_argument("--workers", type=int, default=1)
    given = parser.parse_args()
    config = RewardConfig(name="code", code=CodeConfig(tests_key=given.tests_key, python=given.python))
    counts, passed = Counter[str](), Counter[str]()
    with RewardPool(given.workers, reward="code", settings=config.model_dump()) as pool:
        calls = submitted(pool, config, given, counts)
        waiting = deque(islice(calls, 4 * given.workers))
        while waiting:
            row, kind, future = waiting.popleft()
            verdict = future.result()
            waiting.extend(islice(calls, 1))
            counts[kind] += 1
            passed[kind] += verdict.score == 1
            if verdict.score != (kind == "reference"):
                print(printable(f"{row}: {kind}: {'passes' if verdict.score else cause_of(verdict)}"), flush=True)
    print(f"{counts['rows']} rows, {counts['dropped']} dropped; {counts['invalid']} solutions are not Python 3")
    print("passing: " + ", ".join(f"{kind} {count}/{counts[kind]}" for kind, count in passed.items()))


if __name__ == "__main__":
    try:
        main()
    except UserError as error:
        raise SystemExit(printable(str(error))) from None
