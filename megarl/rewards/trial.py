"""Try a reward before a run: on the first problem of each set, and the code reward on a sample of rows."""

from __future__ import annotations

import random
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import TYPE_CHECKING

import numpy as np

from megarl.rewards.code.cases import tests_of
from megarl.rewards.code.rows import is_program, left_out, solutions_of
from megarl.rewards.code.signatures import imports_of
from megarl.rewards.pool import Group, RewardPool, Verdict
from megarl.rewards.scoring import Completion, TrainerState, columns_of
from megarl.runtime.harmful import Harmful
from megarl.runtime.log import ADVICE
from megarl.runtime.terminal import harmful, note, warn
from megarl.types import Prompt, UserError

if TYPE_CHECKING:
    from megarl.data.problems import Problem

CHECKER = "generated_checker"  # the column of a program that accepts several right outputs
BLOCK = 1024  # rows whose tests are in memory at a time
MOST_KINDS = 16
MOST_SOLUTIONS = 3  # of one row that are tried: sets with many have some for an older Python


def first_of_each_kind(problems: Iterable[Problem]) -> list[Prompt]:
    """Return the first problem of each set and data_source: a reward may know only some of these."""
    first: dict[tuple[str, str], Prompt] = {}
    for problem in problems:
        if (kind := (problem.source, problem.data_source)) not in first:
            first[kind] = problem.as_prompt()
        if len(first) == MOST_KINDS:
            break
    return [*first.values()]


def try_reward(pool: RewardPool, name: str, where: str, prompt: Prompt, size: int, steps: int) -> None:
    """Raise UserError if the reward gives no verdict on the problem's own answer, or on 1 where it has none.

    The group is filled with longer copies, for functions that compare responses. Its token ids are placeholders.
    """
    group, answer = Group(prompt, size, TrainerState(max_steps=steps)), prompt.answer or "1"
    completions = [Completion(answer + " " * i, token_ids=np.arange(8 + i, dtype=np.int32)) for i in range(size)]
    futures = [pool.submit(group, i, completion) for i, completion in enumerate(completions)]
    verdict, *_ = [future.result() for future in futures]
    if verdict.status.failed:
        response = "its own answer" if prompt.answer else "the response 1"
        raise UserError(f"reward.name={name} fails on {prompt.id} ({where}) and {response}: {verdict.reason}")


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


def try_tests(pool: RewardPool, where: str, problems: Sequence[Problem], key: str | None, rows: int) -> dict[int, str]:
    """Run the tests of `rows` rows of each source, and of a row for each module that tests import. Report the counts.

    Returns place -> reason for the rows whose tests are unusable. If an empty program passes a row of the sample, it
    is tried on the whole source. Raises HarmfulFinding if most of a sample is faulty. `pool` has the code reward alone.
    """
    sources, importers, with_checker = check_tests(where, (problem.as_prompt() for problem in problems), key)
    unusable = dict.fromkeys(with_checker, f"right outputs may differ, and reward.name=code doesn't run {CHECKER}")
    pool.check()
    for source, places in sources.items() if rows else ():
        sample = random.Random(0).sample(places, min(rows, len(places)))
        prompts = {
            place: problems[place].as_prompt() for place in sorted({*sample, *{*importers}.intersection(places)})
        }
        broken, vacuous = _of_empty_program(pool, prompts)
        solved = _of_solutions(pool, {place: one for place, one in prompts.items() if place not in broken}, key)
        rejected = {place: f"its solution fails: {cause_of(one)}" for place, one in solved.items() if not one.score}
        counts = (
            f"reward.name=code on {len(prompts)} of {len(places)} rows of {source} ({where}): "
            f"{len(solved) - len(rejected)} of {len(solved)} reference solutions pass, an empty program passes "
            f"{len(vacuous)}, and the tests of {len(broken)} can't run"
        )
        if not (faults := vacuous | rejected | broken):
            note(counts, "reward.code")
            continue
        ((cause, count),) = Counter(faults.values()).most_common(1)
        first = prompts[min(place for place in faults if faults[place] == cause)].id
        message = f"{counts}. Commonest cause ({count}, first in {first}): {cause}; {_fix(cause)}"
        if len(faults.keys() & sample) > len(sample) / 2:
            harmful(Harmful.FAULTY_TESTS, message, "reward.code")
        else:
            warn(ADVICE, message, "reward.code")
        unusable |= broken | vacuous
        others = [place for place in places if place not in prompts] if vacuous else []
        for start in range(0, len(others), BLOCK):
            block = {place: problems[place].as_prompt() for place in others[start : start + BLOCK]}
            broken, vacuous = _of_empty_program(pool, block)
            unusable |= broken | vacuous
    return dict(sorted(unusable.items()))


def _of_empty_program(pool: RewardPool, prompts: dict[int, Prompt]) -> tuple[dict[int, str], dict[int, str]]:
    """Return place -> reason for the rows whose tests can't run, and for those that an empty program passes."""
    verdicts = _verdicts(pool, prompts, dict.fromkeys(prompts, "pass"))
    broken = {place: verdict.reason for place, verdict in verdicts.items() if verdict.status.failed}
    passed = (place for place, verdict in verdicts.items() if verdict.score and place not in broken)
    return broken, dict.fromkeys(passed, "a program that does nothing passes")


def cause_of(verdict: Verdict) -> str:
    """Return why the code reward hasn't accepted a program, without the number of the case."""
    return re.sub(r"^test \d+: ", "", verdict.extra.get("failure", verdict.reason))


def _verdicts(pool: RewardPool, prompts: dict[int, Prompt], responses: dict[int, str]) -> dict[int, Verdict]:
    futures = {place: pool.submit(Group(prompts[place], 1), 0, Completion(text)) for place, text in responses.items()}
    return {place: future.result() for place, future in futures.items()}


def _of_solutions(pool: RewardPool, prompts: dict[int, Prompt], key: str | None) -> dict[int, Verdict]:
    """Return a verdict for each row that has reference solutions: of the first that passes, else of the last."""
    left, found = dict[int, list[str]](), dict[int, Verdict]()
    for place, prompt in prompts.items():
        starter = tests_of(prompt, key).starter
        programs = (one for one in solutions_of(columns_of(prompt)) if is_program(one, starter))
        left[place] = [*islice(programs, MOST_SOLUTIONS)]
    while responses := {place: solutions.pop(0) for place, solutions in left.items() if solutions}:
        found |= _verdicts(pool, prompts, responses)
        left = {place: left[place] for place in responses if not found[place].score}
    return found


def _fix(cause: str) -> str:
    if "No module named" in cause:
        return "install it for the sandbox's Python, or name another in reward.code.python"
    if "time limit" in cause:
        return "raise reward.code.seconds"
    if "memory limit" in cause or "MemoryError" in cause:
        return "raise reward.code.memory_mib"
    if "wrong output" in cause:
        return "remove problems with several right outputs, or check reward.code.tests_key and reward.code.tolerance"
    return "correct or remove such rows"
