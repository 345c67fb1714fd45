"""Validate tasks that tests score, which are code rows and Harbor's tasks: an empty attempt must fail, and the
reference solution must pass. A run checks a sample of its code rows; `megarl doctor` checks both kinds."""

import random
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from megarl.config import Config
from megarl.data.checks.unusable import FILE as UNUSABLE
from megarl.data.generators.verifiers import run_job
from megarl.data.loading import Split, Splits
from megarl.data.problems import Problems, Unusable
from megarl.data.tasks import each_task
from megarl.environments.verifiers.adapter import COLUMN
from megarl.plugins.loader import terms
from megarl.rewards.pool import Verdict
from megarl.rewards.trial import CHECKER, cause_of, check_tests, fix_for, try_programs
from megarl.runtime.chance import FALSE_ALARM, shows_more_than
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import ADVICE, CORRECTED
from megarl.runtime.messages.terminal import harmful, note, warn
from megarl.types import Prompt, RewardStatus, UserError

HARBOR_SAMPLE = 4  # tasks of each source; each takes two containers
_NOT_FOUND = (": command not found", ": not found")  # as bash and sh report a missing program
_MOST_FAULTY_TESTS = {"train": 1 / 3, "eval": 1 / 20}  # share of the rows
_ODD_SHARE = 0.1  # of a healthy source's rows may have faulty tests or solutions
# Returns the verdict, by place, on an empty attempt at each prompt, or with True on each solution that exists.
Attempts = Callable[[dict[int, Prompt], bool], dict[int, Verdict]]


@dataclass
class Validation:
    """The mappings have the reason for each faulty task, by its place."""

    tasks: int = 0
    solutions: int = 0
    broken: dict[int, str] = field(default_factory=dict)  # the tests can't run
    vacuous: dict[int, str] = field(default_factory=dict)  # an empty attempt passes
    rejected: dict[int, str] = field(default_factory=dict)  # the solution fails

    @property
    def faults(self) -> dict[int, str]:
        return self.vacuous | self.rejected | self.broken

    def __str__(self) -> str:
        return (
            f"{self.solutions - len(self.rejected)} of {self.solutions} reference solutions pass, an empty attempt "
            f"passes {len(self.vacuous)}, and the tests of {len(self.broken)} can't run"
        )


@dataclass
class TestedRows:
    """What trying the tests of rows has shown."""

    faults: dict[Split, dict[str, str]] = field(default_factory=dict)  # a row's id -> what is wrong with its tests
    skipped: list[Unusable] = field(default_factory=list)  # the training rows whose tests are unusable

    def add_faults(self, split: Split, problems: Problems, result: Validation) -> None:
        for place, reason in sorted(result.faults.items()):
            problem = problems[place]
            name = problem.row.get(COLUMN, {}).get("name")
            self.faults.setdefault(split, {})[problem.id] = f"task {name}: {reason}" if name else reason


def validate(
    problems: Problems, places: Collection[int], attempts: Attempts, with_solutions: bool = True
) -> Validation:
    """Try the problems in these places, a block at a time."""
    result = Validation(len(places))
    for block in problems.blocks():
        prompts = {place: problems[place].as_prompt() for place in block if place in places}
        for place, verdict in attempts(prompts, False).items():
            if verdict.status.failed:
                result.broken[place] = verdict.reason
            elif (verdict.score or 0) >= 1:
                result.vacuous[place] = "a program that does nothing passes"
        runnable = {place: prompt for place, prompt in prompts.items() if with_solutions and place not in result.broken}
        for place, verdict in attempts(runnable, True).items():
            result.solutions += 1
            if (verdict.score or 0) < 1:
                result.rejected[place] = f"its solution fails: {cause_of(verdict)}"
    return result


def validate_tasks(config: Config, problems: Splits, count: int | None, tested: TestedRows) -> Iterator[str]:
    """Validate `count` tasks of each source that aren't skipped, add their faults to `tested`, and yield summaries.

    None: a sample of Harbor's tasks, as the checks of the run have tried one of the code rows.
    """
    skipped = set(config.schedule.skip_prompts)
    for _, task, splits in each_task(config, problems):
        if task.environment.verifiers:
            if "task_dir" not in next(iter(splits.values()))[0].row[COLUMN]:  # not Harbor's
                continue
        elif not count or "code" not in terms(task.reward.name):
            continue
        with _attempts(task) as attempts:
            for split, members in splits.items():
                sources: dict[str, list[int]] = {}
                for place, problem in enumerate(members):
                    if split == "eval" or problem.id not in skipped:
                        sources.setdefault(problem.source, []).append(place)
                for source, places in sources.items():
                    result = validate(members, _sample(places, count or HARBOR_SAMPLE), attempts)
                    tested.add_faults(split, members, result)
                    yield f"{result.tasks} of {len(places)} tasks of {source} (data.{split}): {result}"


def check_code_rows(config: Config, problems: Splits, tested: TestedRows) -> None:
    """Report on a sample of each source's code rows, and add the faulty ones to `tested`. Raises UserError."""
    with _attempts(config) as attempts:
        for split, members in problems.items():
            if faults := _unusable_rows(config, split, members, attempts, tested):
                tested.skipped += _skipped_rows(config, split, members, faults)


@contextmanager
def _attempts(config: Config) -> Iterator[Attempts]:
    from megarl.rollout.task import reward_pool

    if config.environment.verifiers:
        yield partial(_try_in_containers, config)
        return
    whole = config.reward.code.model_copy(update={"partial_credit": False})
    with reward_pool(config.reward.model_copy(update={"name": "code", "correct_term": None, "code": whole})) as pool:
        pool.check()
        yield partial(try_programs, pool, whole.tests_key)


def _try_in_containers(config: Config, prompts: dict[int, Prompt], runs_solution: bool) -> dict[int, Verdict]:
    """Tests may fail in any way on an untouched task. That is a fault only if no solution can show otherwise."""
    from megarl.rollout.multi_turn.processes import container_slots

    assert config.environment.verifiers
    folders = {place: Path(prompt.row[COLUMN]["task_dir"]) for place, prompt in prompts.items()}
    solved = [place for place, folder in folders.items() if (folder / "solution/solve.sh").is_file()]
    if not (places := solved if runs_solution else [*prompts]):
        return {}
    job = {"settings": config.environment.verifiers.model_dump(), "runs_solution": runs_solution}
    job |= {"rows": [prompts[place].row for place in places]}
    results = run_job(config.environment, "environment.verifiers", "attempts", job, **container_slots())
    verdicts = {}
    for place, (score, output) in zip(places, results, strict=True):
        missing = [line for line in output.splitlines() if line.endswith(_NOT_FOUND)]
        reason = " ".join((missing[0] if missing else output).split())[-300:] or "the tests print nothing"
        is_broken = place not in solved and (score is None or bool(missing) and not score)
        verdicts[place] = Verdict(RewardStatus.ERROR if is_broken else RewardStatus.SCORED, None, reason, score)
    return verdicts


def _sample(places: Sequence[int], count: int) -> set[int]:
    return set(random.Random(0).sample(places, min(count, len(places))))


def _unusable_rows(
    config: Config, split: Split, problems: Problems, attempts: Attempts, tested: TestedRows
) -> dict[int, str]:
    """Try reward.code.check_rows rows of each source, and a row for each module that tests import. Report the counts.

    Returns place -> reason for the rows whose tests are unusable. An empty program is tried on all rows of an
    evaluation set, and of a training source in whose sample it passes. Raises HarmfulFinding if most of a sample is
    faulty.
    """
    code = config.reward.code
    where = f"data.{split}"
    sources, importers, with_checker = check_tests(where, (problem.as_prompt() for problem in problems), code.tests_key)
    unusable = dict.fromkeys(with_checker, f"right outputs may differ, and reward.name=code doesn't run {CHECKER}")
    chance = FALSE_ALARM / (2 * max(len(sources), 1))  # for each source of both splits
    for source, places in sources.items() if code.check_rows else ():
        sample = _sample(places, code.check_rows)
        tried = sample | {*importers}.intersection(places)
        result = validate(problems, tried, attempts)
        tested.add_faults(split, problems, result)
        counts = f"reward.name=code on {len(tried)} of {len(places)} rows of {source} ({where}): {result}"
        _report_sample(counts, problems, result.faults, sample, len(places), chance)
        unusable |= result.broken | result.vacuous
        if result.vacuous or split == "eval":
            others = validate(problems, {*places} - tried, attempts, with_solutions=False)
            tested.add_faults(split, problems, others)
            unusable |= others.faults
    return dict(sorted(unusable.items()))


def _report_sample(
    counts: str, problems: Problems, faults: dict[int, str], sample: set[int], rows: int, chance: float
) -> None:
    """Show the counts of a source's sample with its commonest fault.

    It is harmful if most of the sample is faulty, and a healthy source of so many `rows` has less than this `chance`.
    """
    if not faults:
        note(counts, "reward.code")
        return
    ((cause, count),) = Counter(faults.values()).most_common(1)
    first = problems[min(place for place in faults if faults[place] == cause)].id
    message = f"{counts}. Commonest cause ({count}, first in {first}): {cause}; {fix_for(cause)}"
    faulty = len(faults.keys() & sample)
    is_certain = len(sample) == rows or shows_more_than(_ODD_SHARE, faulty, len(sample), chance)
    if faulty > len(sample) / 2 and is_certain:
        harmful(Harmful.FAULTY_TESTS, message, "reward.code")
    else:
        warn(ADVICE, message, "reward.code")


def _skipped_rows(config: Config, split: str, problems: Problems, faults: dict[int, str]) -> list[Unusable]:
    """Report the rows whose tests can't tell a right program from a wrong one, and return those to skip in training.

    An evaluation keeps all rows.
    """
    rows = [Unusable(problems[place].source, problems[place].id, reason) for place, reason in faults.items()]
    words = f"the tests of {len(rows)} of {len(problems)} rows of data.{split} are unusable"
    example = f"such as {rows[0].row}: {rows[0].reason}"
    if len(rows) > _MOST_FAULTY_TESTS[split] * len(problems):
        harmful(Harmful.FAULTY_TESTS, f"{words}, {example}; correct or remove such rows", "reward.code")
    if split == "eval":
        warn(ADVICE, f"{words}, and count in its results, {example}", "reward.code")
        return []
    if len(problems) - len(rows) < config.schedule.prompts_per_step and not config.tasks:
        raise UserError(f"{words}, which leaves too few for schedule.prompts_per_step; correct such rows")
    warn(CORRECTED, f"{words}, and are dropped and listed in run.dir/{UNUSABLE}, {example}", "reward.code")
    return rows
