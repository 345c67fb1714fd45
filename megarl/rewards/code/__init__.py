"""The code reward: 1 if the response's Python program passes all tests of its row, in a sandbox, else 0.

With reward.code.partial_credit, the score is the share of the tests that it passes.
"""

from __future__ import annotations

import builtins
import json
import re
from collections.abc import Generator
from contextlib import closing
from dataclasses import replace
from functools import lru_cache
from typing import Any, NamedTuple

from megarl.plugins.loader import Unusable
from megarl.rewards.code.cases import Asserts, Calls, Exchanges, Tests, tests_of
from megarl.rewards.code.compare import TOLERANCE, prints, returns
from megarl.rewards.code.program import program_in
from megarl.rewards.code.rows import solutions_of
from megarl.rewards.code.sandbox import Case, Sandbox, SetupFailed
from megarl.rewards.code.single_tests import single_tests
from megarl.rewards.code.source import imports_for, is_given_to_tests, names_in, preloads_for, reading
from megarl.rewards.scoring import Batch, Limits, Score, Scorer, Settings, columns_of
from megarl.types import FEEDBACK, Prompt

# Failures that are never blamed on the tests' set-up, and tests that can reach the program without naming its parts.
OF_PROGRAM = re.compile(r"AssertionError|Failed|SyntaxError|NameError|TypeError|time limit|.*'(?:solution|__main__)'")
INSPECTS = re.compile(
    r"\b(?:globals|locals|vars|dir|eval|exec|\w+attr|inspect|subprocess|runpy|importlib|__dict__|__file__|solution\.py)\b"
)
_MOST_TIMEOUTS = 3  # with partial credit; a program's remaining tests then count as failed
_SHOWN = 300  # characters of a test's line, input or output in the feedback


class Failure(NamedTuple):
    """A test that a program has failed."""

    reason: str
    test: str = ""  # its line of code, or its input, expected output and the program's output; empty: unknown
    is_timeout: bool = False


def limits(given: Limits, settings: Settings) -> Limits:
    """The sandbox limits each program; the worker only reads tests and waits."""
    return replace(given, cpu_seconds=max(given.cpu_seconds, 600.0), wall_seconds=max(given.wall_seconds, 1200.0))


def scorer(settings: Settings) -> Scorer:
    """Raises Unusable if programs can't be contained on this machine."""
    if not (code := settings.get("code")):
        raise Unusable("reward.name=code needs the settings of reward.code")
    sandbox = Sandbox(code["python"], code["seconds"], code["memory_mib"], code["processes"], code["output_mib"])

    def score(batch: Batch) -> list[Score]:
        tests = tests_of(batch.prompt, code["tests_key"])
        program = program_in(batch.completions[0].text, tests.starter)
        try:
            failure = failure_of(sandbox, program, tests, code.get("tolerance", TOLERANCE))
            if failure and isinstance(tests, Asserts) and _is_of_setup(failure.reason, sandbox, tests, batch.prompt):
                raise SetupFailed(failure.reason)
            has_credit = failure and code.get("partial_credit")
            credit = _passed_share(sandbox, program, tests, code.get("tolerance", TOLERANCE)) if has_credit else 0.0
        except SetupFailed as error:
            return [Score(None, f"the tests' set-up fails under {sandbox.python}: {error}")]
        if not failure:
            return [Score(1.0)]
        return [Score(credit, extra={"failure": failure.reason, FEEDBACK: f"{failure.reason}\n{failure.test}".strip()})]

    return Scorer(score)


def failure_of(sandbox: Sandbox, program: str, tests: Tests, tolerance: float = TOLERANCE) -> Failure | None:
    """Return the first test that the program fails, or None. Raises NotStarted if the tests didn't run."""
    job = _job(program, tests)
    if isinstance(tests, Asserts):
        return _failed_assert(sandbox, job, tests)
    with reading():
        failure = _failed_case(sandbox, job, tests, tolerance)
        if failure and isinstance(tests, Calls) and (other := tests.restored()) != tests:
            return _failed_case(sandbox, job, other, tolerance)
    return failure


def _job(program: str, tests: Tests) -> dict[str, Any]:
    preamble = tests.starter.preamble
    job: dict[str, Any] = {"program": program, "preamble": preamble, "contest": True}
    lacking = names_in(program)[1] | names_in(preamble)[1]
    if isinstance(tests, Asserts):
        job |= {key: value for key, value in vars(tests).items() if key not in ("code", "starter")}
        job["asserts"] = tests.code
        job["borrowed"] = sorted(lacking - tests.needs) if tests.own_module else []
        lacking.update(filter(is_given_to_tests, tests.needs))
    else:
        job["preload"] = preloads_for(f"{preamble}\n{program}")
        job |= {"function": tests.function} if isinstance(tests, Calls) else {}
    return job | {"imports": imports_for(lacking - tests.starter.wanted)}


def _failed_assert(sandbox: Sandbox, job: dict[str, Any], tests: Asserts) -> Failure | None:
    run = sandbox.run(job)
    if not run.failure:
        return None
    lines = tests.code.split("\n")
    if not 0 < run.test_line <= len(lines):
        return Failure(run.failure, is_timeout=run.is_timeout)
    return Failure(run.failure, f"Test: {_shown(lines[run.test_line - 1])}", run.is_timeout)


def _failed_case(sandbox: Sandbox, job: dict[str, Any], tests: Exchanges | Calls, tolerance: float) -> Failure | None:
    with closing(_case_failures(sandbox, job, tests, tolerance)) as failures:
        for number, failure in enumerate(failures, 1):
            if failure:
                return Failure(f"test {number}: {failure.reason}", failure.test)
    return None


def _case_failures(
    sandbox: Sandbox, job: dict[str, Any], tests: Exchanges | Calls, tolerance: float
) -> Generator[Failure | None, None, None]:
    """Yield how the program fails each case, or None."""
    pairs: list[tuple[Any, Any]] = tests.cases
    is_script = isinstance(tests, Exchanges)
    cases = (Case(given, len(expected if is_script else json.dumps(expected[0]))) for given, expected in pairs)
    with closing(sandbox.runs(job, cases)) as runs:
        for run, (given, expected) in zip(runs, pairs, strict=True):
            is_right = not run.failure and (prints if is_script else returns)(run.output, expected, tolerance)
            if is_right:
                yield None
                continue
            shown = {"Input": given, "Expected": expected if is_script else expected[0], "Output": run.output}
            lines = (f"{name}: {_shown(value)}" for name, value in shown.items())
            yield Failure(run.failure or "wrong output", "\n".join(lines), run.is_timeout)


def _shown(value: Any) -> str:
    return (value if isinstance(value, str) else repr(value)).strip()[:_SHOWN]


def _passed_share(sandbox: Sandbox, program: str, tests: Tests, tolerance: float) -> float:
    """Return the share of the tests that a program passes, given that it fails at least one."""
    failures: Generator[Failure | None, None, None]
    if isinstance(tests, Asserts):
        singles = single_tests(tests)
        count, failures = len(singles), (failure_of(sandbox, program, single) for single in singles)
    else:
        count, failures = len(tests.cases), _case_failures(sandbox, _job(program, tests), tests, tolerance)
    passed = timeouts = 0
    with reading(), closing(failures):
        for failure in failures:
            passed += failure is None
            timeouts += failure is not None and failure.is_timeout
            if timeouts == _MOST_TIMEOUTS:
                break
    return min(passed, count - 1) / count if count else 0.0


def _is_of_setup(failure: str, sandbox: Sandbox, tests: Asserts, prompt: Prompt) -> bool:
    """Whether no program could have avoided the failure. In doubt it is the program's, as an error has no penalty."""
    if OF_PROGRAM.match(failure) or not tests.starter.wanted or INSPECTS.search(tests.code):
        return False
    reference = next(solutions_of(columns_of(prompt)), "")
    file = re.match(r"FileNotFoundError.*['/]([^'/]+)'$", failure)
    if file and file[1] in prompt.text + reference:  # the task may be to write it
        return False
    named = {*re.findall(r"\b(\w+)[(`]", prompt.text), *names_in(reference)[0]}
    return failure == _failure_without_program(sandbox, tests, tests.starter.wanted | (named & vars(builtins).keys()))


@lru_cache(maxsize=16)
def _failure_without_program(sandbox: Sandbox, tests: Asserts, absent: frozenset[str]) -> str | None:
    """Return how the tests fail before they use the program. No response takes part, so none can fake that."""
    return sandbox.run(_job("", tests) | {"absent": absent}).failure
