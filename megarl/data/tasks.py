"""The problems and prompts of a config's tasks, one task after the other."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import replace

from megarl.config import Config
from megarl.config.evaluation_sets import GYM, set_name
from megarl.config.jobs import OFFLINE_JOBS
from megarl.config.tasks import naming
from megarl.data.checks.held_out import HeldOutProblems, evaluation_questions
from megarl.data.column_uses import columns_with_a_use
from megarl.data.generators.gym import check_held_out
from megarl.data.loading import LoadedData, Loader, Split, Splits, load_splits
from megarl.data.origins import Origins
from megarl.data.problems import Problem, Problems, Unusable
from megarl.data.source_reader import RowSettings
from megarl.plugins.gym import EXECUTING
from megarl.plugins.loader import terms
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import warn
from megarl.types import UserError


def load_tasks(config: Config, command: str, begun: Origins | None = None) -> LoadedData:
    """Load the problems of the splits that a command uses, and find the copies among them. Raises UserError."""
    problems = _load(config, command, begun)
    if command == "eval" or "eval" not in problems and not config.data.eval:
        return problems
    held_out, has_answers = HeldOutProblems(), command not in OFFLINE_JOBS
    if command in OFFLINE_JOBS and "eval" in problems and problems["eval"].digests == problems["train"].digests:
        warn(ADVICE, "data.validation names the rows of data.train, so its loss is not held out", "data.validation")
    elif "eval" in problems:
        held_out.add(config, problems["eval"], has_answers)
    if command in OFFLINE_JOBS and config.data.eval:  # on which its model will be evaluated
        try:
            held_out.add(config, evaluation_questions(config.data, begun), has_answers)
        except UserError as error:
            warn(ADVICE, f"{error}; so copies of its problems stay in data.train", "data.eval")
    return replace(problems, copies=held_out.copies_among(config, problems["train"], has_answers))


def trained_counts(config: Config, problems: LoadedData) -> dict[str, int]:
    """Return how many problems are trained on, for each evaluation set that has any."""
    if config.data.decontaminate:
        return {}
    originals = defaultdict[str, set[str]](set)
    for copy in problems.copies:
        originals[copy.original_source].add(copy.original_id)
    return {source: len(ids) for source, ids in sorted(originals.items())}


def overlap_metrics(config: Config, counts: Mapping[str, int]) -> dict[str, int]:
    """Return `trained_counts` as an evaluation's metrics, with their sum."""
    metrics = {"eval/trained_prompts": sum(counts.values())} if counts else {}
    if config.eval_sets > 1:
        metrics |= {f"eval/{source}/trained_prompts": count for source, count in counts.items()}
    return metrics


def _load(config: Config, command: str, begun: Origins | None) -> LoadedData:
    if command == "train":
        check_held_out(task.data for task in config.of_tasks.values())
    _check_gym_rewards(config)
    if not config.tasks:
        return load_splits(
            config.data,
            command,
            whole_rows=config.reads_rows,
            environment=config.environment,
            begun=begun,
            reward=config.reward,
            used_columns=columns_with_a_use(config),
        )
    if command in OFFLINE_JOBS:
        raise UserError(f"tasks are for megarl train and eval; for {command}, mix the sources in data.train")
    splits: dict[Split, Problems] = {}
    origins: dict[str, str] = {}
    revisions = defaultdict[Split, dict[str, str]](dict)
    dropped = defaultdict[Split, list[Unusable]](list)
    wanted: dict[Split, bool] = {"train": command != "eval", "eval": bool(config.eval_sets)}
    for split in filter(wanted.get, wanted):
        splits[split] = Problems(_problems(config, split, revisions[split], begun, origins, dropped[split]))
    return LoadedData(splits, origins, dict(revisions), dict(dropped))


def _check_gym_rewards(config: Config) -> None:
    for name, task in config.of_tasks.items():
        if "reasoning_gym" not in terms(task.reward.name):
            continue
        data = task.data
        train = data.train if isinstance(data.train, list) else [*data.train_shares]
        is_trained = not name or config.tasks[name].weight
        for source in [*(train if is_trained else []), *(one.source for one in data.eval_sets)]:
            with naming(name):
                if not source.startswith(GYM):
                    raise UserError(f"reward.name=reasoning_gym can't score {source}; give that source its own task")
                if set_name(source) in EXECUTING and not task.reward.allow_code_execution:
                    raise UserError(
                        f"the scorer of {source} executes the model's answer as Python, without a sandbox; to accept "
                        "that, set reward.allow_code_execution=true"
                    )


def _problems(
    config: Config,
    split: Split,
    revisions: dict[str, str],
    begun: Origins | None,
    origins: dict[str, str],
    dropped: list[Unusable],
) -> Iterator[Problem]:
    for name, task in config.of_tasks.items():
        own = [*task.data.train_shares] if split == "train" else [one.name for one in task.data.eval_sets]
        if not own or split == "train" and not config.tasks[name].weight:
            continue
        used = columns_with_a_use(task)
        loader = Loader(
            RowSettings(task.data, task.reads_rows, task.environment, task.reward, False, used), split, begun
        )
        with naming(name):
            for problem in loader.problems():
                source = _source(name, problem.source, len(own))
                yield problem.replaced(id=f"{name}/{problem.id}", source=source, task=name)
        revisions |= {_source(name, source, len(own)): commit for source, commit in loader.revisions.items()}
        origins |= loader.origins
        dropped += [row._replace(source=_source(name, row.source, len(own))) for row in loader.dropped]


def train_shares(config: Config) -> dict[str, float]:
    """Return the sources of the training problems, each with its share of the run's prompts."""
    if not config.tasks:
        return config.data.train_shares
    return {
        _source(name, source, len(shares)): config.tasks[name].weight * share / sum(shares.values())
        for name, task in config.of_tasks.items()
        for shares in [task.data.train_shares]
        for source, share in shares.items()
        if config.tasks[name].weight
    }


def each_task(config: Config, problems: Splits) -> Iterator[tuple[str, Config, Splits]]:
    """Yield the name, the config and the problems of each task that has any."""
    for name, task in config.of_tasks.items():
        own = {split: members.of_task(name) if name else members for split, members in problems.items()}
        if own := {split: members for split, members in own.items() if members}:
            yield name, task, own


def _source(task: str, source: str, count: int) -> str:
    return task if count == 1 else f"{task}/{source}"
