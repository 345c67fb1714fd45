"""The checks of a run's reward against its problems."""

from collections.abc import Iterable
from functools import partial

from megarl.config import Config
from megarl.config.jobs import OFFLINE_JOBS
from megarl.config.tasks import naming
from megarl.data.loading import Splits
from megarl.data.problems import Problem
from megarl.data.tasks import each_task
from megarl.loop.preflight.services import check_python, impatient, unless_down
from megarl.loop.preflight.task_validation import TestedRows, check_code_rows
from megarl.loop.preflight.tasks import of_each_task
from megarl.plugins.loader import gives_scores, terms
from megarl.rewards import needs_rows
from megarl.rewards.countdown import parse_reference
from megarl.rewards.references import CHECKED, report_unmatchable
from megarl.rewards.trial import MOST_KINDS, try_reward
from megarl.run.early_checks import check_correctness
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import harmful, note, warn
from megarl.types import Prompt, UserError


def check_reward(config: Config, command: str, problems: Splits) -> TestedRows:
    """Run all checks of the reward, and return what the tests of code rows have shown."""
    if command not in OFFLINE_JOBS:
        check_correctness(config)
    check_ground_truths(config, command, problems)
    tested = check_code_tests(config, command, problems)
    check_reward_calls(config, command, problems)
    return tested


@of_each_task
def check_ground_truths(config: Config, command: str, problems: Splits) -> None:
    """Check that the built-in rewards can use the ground truths. This runs no code of the user's."""
    if command in OFFLINE_JOBS:
        return
    graded = _graded(config, problems)
    if "eval" in problems.keys() - graded.keys() or len(graded) < len(problems) and config.learns_from_rewards:
        other = ", or remove data.eval" if command == "train" and not config.learns_from_rewards else ""
        raise UserError(
            f"reward.name={config.reward.name} compares with answers, but data.answer_key=null; name their "
            f"column{other}"
        )
    if "countdown" in terms(config.reward.name):
        _check_countdowns(graded)
    for name in sorted(_comparing_terms(config)):
        for split, members in graded.items():
            for warning in report_unmatchable(name, split, members):
                warn(ADVICE, warning, f"data.{split}")


def check_code_tests(config: Config, command: str, problems: Splits) -> TestedRows:
    """Try the tests of the rows that the code reward grades."""
    tested = TestedRows()
    for name, task, own in each_task(config, problems):
        if command not in OFFLINE_JOBS and "code" in terms(task.reward.name):
            with naming(name):
                check_code_rows(task, _graded(task, own), tested)
    return tested


@of_each_task
def check_reward_calls(config: Config, command: str, problems: Splits) -> None:
    """Check that a worker can import the user's function, as in the run, and that the reward gives verdicts."""
    if command in OFFLINE_JOBS:
        return
    reward = config.reward
    check_python("reward.python", reward.python, ":" in reward.name)
    if reward.name != "code" and (gives_scores(reward.name) or needs_rows(reward.name)):
        _try_reward(config, _graded(config, problems))


def _try_reward(config: Config, problems: Splits) -> None:
    from megarl.rollout.task import reward_pool

    size = config.schedule.samples_per_prompt if ":" in config.reward.name else 1
    say = partial(note, key="reward.name")
    example = next((members[0].as_prompt() for members in problems.values()), None)
    with (
        unless_down(config, "check the server, its URL, model and key"),
        reward_pool(impatient(config.reward), say=say, example=example) as pool,
    ):
        pool.check()
        for name, loaded in pool.loaded.items():
            if loaded.is_warning:
                harmful(Harmful.REWARD_ARGUMENT, f"reward {name} {loaded.call}", "reward.name")
            elif loaded.call:
                note(f"reward {name} {loaded.call}", "reward.name")
        for split, members in problems.items():
            for prompt in first_of_each_kind(members):
                try_reward(pool, config.reward.name, f"data.{split}", prompt, size, config.run.steps)


def _check_countdowns(problems: Splits) -> None:
    for split, members in problems.items():
        for problem in members:
            try:
                parse_reference(problem.answer)
            except ValueError as error:
                raise UserError(f"{problem.id} (data.{split}): {error}") from None


def _comparing_terms(config: Config) -> set[str]:
    """Return the terms of the reward that compare a response with the ground truth, and that are sure to be used."""
    if config.environment.may_replace(config.reward.name):
        return set()
    return CHECKED.keys() & terms(config.reward.name).keys()


def _graded(config: Config, problems: Splits) -> Splits:
    """Return the splits but those that lack the ground truths which the reward needs."""
    compares = _comparing_terms(config)
    return {split: members for split, members in problems.items() if not compares or members[0].answer}


def first_of_each_kind(problems: Iterable[Problem]) -> list[Prompt]:
    """Return the first problem of each set and data_source: a reward may know only some of these."""
    first: dict[tuple[str, str], Prompt] = {}
    for problem in problems:
        if (kind := (problem.source, problem.data_source)) not in first:
            first[kind] = problem.as_prompt()
        if len(first) == MOST_KINDS:
            break
    return [*first.values()]
