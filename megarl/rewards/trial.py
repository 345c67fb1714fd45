"""Try a reward before a run: on the first problem of each set, and the code reward on programs of its rows."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable
from itertools import islice

import numpy as np

from megarl.rewards.code.cases import tests_of
from megarl.rewards.code.rows import is_program, left_out, solutions_of
from megarl.rewards.code.signatures import imports_of
from megarl.rewards.pool import Group, RewardPool, Verdict
from megarl.rewards.scoring import Completion, TrainerState, columns_of
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import harmful, warn
from megarl.types import Prompt, RewardStatus, UserError

CHECKER = "generated_checker"  # the column of a program that accepts several right outputs
FORMS = (  # of a response, as rewards commonly ask for them
    "ANSWER",
    "<think>\nSo.\n</think>\n<answer>ANSWER</answer>",
    "<think>\nSo.\n</think>\nThe answer is \\boxed{ANSWER}.\n#### ANSWER\nAnswer: ANSWER",
    "```python\nANSWER\n```",
)
_RAISED = re.compile(r"\b[A-Z]\w*(?:Error|Exception|Iteration)\b")  # otherwise the worker has died
_OF_THE_CODE = re.compile(
    r"\b(?:Name|Import|ModuleNotFound|NotImplemented|FileNotFound|Permission)Error\b"
    r"|TypeError[^:]*: (?:the function (?!returned None)|.*set reward\.as_messages|.*\(\) (?:missing|takes|got an))"
)
_MISSING_KEY = re.compile(r"KeyError[^:]*: '(.*)'")
MOST_KINDS = 16
MOST_SOLUTIONS = 3  # of one row that are tried: sets with many have some for an older Python


def try_reward(pool: RewardPool, name: str, where: str, prompt: Prompt, size: int, steps: int) -> None:
    """Report a reward that gives no verdict on the problem's own answer, or on 1 where it has none, in any usual form.

    That is harmful only if no response can be the cause, since a function may raise on a malformed one.
    """
    answer, reasons = prompt.answer or "1", []
    for form in FORMS:
        verdict = _verdict_on(pool, form.replace("ANSWER", answer), prompt, size, steps)
        if not verdict.status.failed:
            return
        reasons.append(verdict.reason)
        if verdict.status is RewardStatus.TIMEOUT or _is_regardless_of_response(verdict.reason, name, prompt):
            break
    response = "its own answer" if prompt.answer else "the response 1"
    words = f"reward.name={name} fails on {prompt.id} ({where}) and {response}: {reasons[-1]}"
    if len(reasons) < len(FORMS):
        harmful(Harmful.FAILING_REWARD, f"{words}; make the reward handle such rows, or remove them", "reward.name")
    else:
        warn(ADVICE, f"{words}; unless that is for the response's format, the run will get no verdicts", "reward.name")


def _verdict_on(pool: RewardPool, text: str, prompt: Prompt, size: int, steps: int) -> Verdict:
    """The group is filled with longer copies, for functions that compare responses. Its token ids are placeholders."""
    group = Group(prompt, size, TrainerState(max_steps=steps))
    completions = [Completion(text + " " * i, token_ids=np.arange(8 + i, dtype=np.int32)) for i in range(size)]
    futures = [pool.submit(group, i, completion) for i, completion in enumerate(completions)]
    verdict, *_ = [future.result() for future in futures]
    return verdict


def _is_regardless_of_response(reason: str, name: str, prompt: Prompt) -> bool:
    """Return whether a failure lies in the reward, its call or the row, so that it would fail on any response."""
    if ":" not in name or _OF_THE_CODE.search(reason) or not _RAISED.search(reason):
        return True
    missing = _MISSING_KEY.search(reason)
    return missing is not None and missing[1] in (prompt.data_source, *map(str, columns_of(prompt).values()))


def check_tests(
    where: str, prompts: Iterable[Prompt], key: str | None
) -> tuple[dict[str, list[int]], list[int], list[int]]:
    """Read the tests that loading hasn't read, and raise UserError if the code reward can't run them all.

    Returns the places of each source's rows, of the first row that imports each module, and of the rows that need a
    checker, which are not among the former.
    """
    sources, importers = defaultdict[str, list[int]](list), dict[str, int]()
    refused, unused, with_checker = dict[str, str](), dict[str, str](), list[int]()
    for place, prompt in enumerate(prompts):
        try:
            modules = imports_of(tests_of(prompt, key)) if prompt.imports is None else prompt.imports
        except ValueError as error:
            refused[prompt.id] = str(error)
            continue
        columns = left_out(columns_of(prompt), key)
        if CHECKER in columns:
            with_checker.append(place)
            continue
        sources[prompt.source].append(place)
        for module in modules:
            importers.setdefault(module, place)
        for column in columns:
            unused.setdefault(column, prompt.id)
    if refused:
        first, *others = refused
        more = f" and {len(others)} more ({', '.join(others[:5])}{', ...' * (len(others) > 5)})" if others else ""
        raise UserError(
            f"reward.name=code can't grade {first} ({where}): {refused[first]}; correct or remove this row{more}, or "
            "name the column of the tests in reward.code.tests_key"
        )
    for column, row in unused.items():
        fix = "; remove reward.code.tests_key to run all tests" if "test" in column else ""
        warn(ADVICE, f"{row} ({where}): reward.name=code doesn't use the column {column}{fix}", "reward.code.tests_key")
    return sources, [*importers.values()], with_checker


def cause_of(verdict: Verdict) -> str:
    """Return why the code reward hasn't accepted a program, without the number of the case."""
    return re.sub(r"^test \d+: ", "", verdict.extra.get("failure", verdict.reason))


def try_programs(
    pool: RewardPool, key: str | None, prompts: dict[int, Prompt], runs_solution: bool
) -> dict[int, Verdict]:
    """Return the code reward's verdicts on an empty program, or on the rows' reference solutions, where they have any:
    on the first that passes, else on the last."""
    left, verdicts = {place: ["pass"] for place in prompts}, dict[int, Verdict]()
    for place, prompt in prompts.items() if runs_solution else ():
        starter = tests_of(prompt, key).starter
        programs = (program for program in solutions_of(columns_of(prompt)) if is_program(program, starter))
        left[place] = [*islice(programs, MOST_SOLUTIONS)]
    while responses := {place: Completion(programs.pop(0)) for place, programs in left.items() if programs}:
        futures = {place: pool.submit(Group(prompts[place], 1), 0, response) for place, response in responses.items()}
        verdicts |= {place: future.result() for place, future in futures.items()}
        left = {place: left[place] for place in responses if not verdicts[place].score}
    return verdicts


def fix_for(cause: str) -> str:
    if "No module named" in cause:
        return "install it for the sandbox's Python, or name another in reward.code.python"
    if "time limit" in cause:
        return "raise reward.code.seconds"
    if "memory limit" in cause or "MemoryError" in cause:
        return "raise reward.code.memory_mib"
    if "wrong output" in cause:
        return "remove problems with several right outputs, or check reward.code.tests_key and reward.code.tolerance"
    return "correct or remove such rows"
