"""The code reward: 1 if the response's Python program passes all tests of its row, in a sandbox, else 0."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from typing import Any

from megarl.plugins.loader import Unusable
from megarl.rewards.code.cases import Asserts, Calls, Exchanges, Tests, tests_of
from megarl.rewards.code.sandbox import Sandbox
from megarl.rewards.scoring import Batch, Limits, Score, Scorer, Settings

BLOCK = re.compile(r"^([ \t]*)```+[ \t]*([\w+#-]*)[^\n`]*\n(.*?)^[ \t]*```", re.DOTALL | re.MULTILINE)
PYTHON = ("python", "python3", "py")


def limits(given: Limits, settings: Settings) -> Limits:
    """The sandbox limits each program; the worker only reads tests and waits."""
    return replace(given, cpu_seconds=max(given.cpu_seconds, 600.0), wall_seconds=max(given.wall_seconds, 1200.0))


def scorer(settings: Settings) -> Scorer:
    """Raises Unusable if programs can't be contained on this machine."""
    if not (code := settings.get("code")):
        raise Unusable("reward.name=code needs the settings of reward.code")
    sandbox = Sandbox(code["python"], code["seconds"], code["memory_mib"], code["processes"], code["output_mib"])

    def score(batch: Batch) -> list[Score]:
        failure = failure_of(sandbox, program_in(batch.completions[0].text), tests_of(batch.prompt, code["tests_key"]))
        return [Score(0.0, extra={"failure": failure}) if failure else Score(1.0)]

    return Scorer(score)


def program_in(response: str) -> str:
    """Return the last Python block after the reasoning, else the last block without a language, else all of it."""
    answer = response.rpartition("</think>")[2]
    blocks = BLOCK.findall(re.sub(r"(?<=\S)[ \t]*(?=```(?:python3?|py)[ \t]*\n)", "\n", answer))
    for languages in (PYTHON, ("",)):
        for indent, language, program in reversed(blocks):
            if language.lower() in languages:
                return re.sub(f"(?m)^{indent}", "", program)
    return answer.strip()


def failure_of(sandbox: Sandbox, program: str, tests: Tests) -> str | None:
    """Return why the program fails its first failed test, or None. Raises RuntimeError if the tests didn't run."""
    if isinstance(tests, Asserts):
        return sandbox.run({"program": program, "asserts": tests.code}).failure
    cases: list[tuple[Any, Any]] = tests.cases
    for number, (given, expected) in enumerate(cases, 1):
        if isinstance(tests, Exchanges):
            run = sandbox.run({"program": program}, given, len(expected))
            passed = _words(run.output) == _words(expected)
        else:
            assert isinstance(tests, Calls)
            job = {"program": program, "function": tests.function, "arguments": given}
            run = sandbox.run(job, "", len(json.dumps(expected[0])))
            passed = not run.failure and _returned(run.output) in expected
        if run.failure or not passed:
            return f"test {number}: {run.failure or 'wrong output'}"
    return None


def _words(output: str) -> list[list[str]]:
    return [words for line in output.splitlines() if (words := line.split())]


def _returned(output: str) -> Any:
    try:
        return json.loads(output)
    except (ValueError, RecursionError):
        return NotImplemented
