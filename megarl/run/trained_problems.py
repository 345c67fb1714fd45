"""Find the problems of an evaluation that the runs behind its model had in their training data."""

import json
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from megarl.config import Config
from megarl.config.jobs import JOBS, OFFLINE_JOBS
from megarl.data.checks.held_out import HeldOutProblems
from megarl.data.checks.unusable import FILE as UNUSABLE
from megarl.data.problems import Copy, Problems
from megarl.data.tasks import load_tasks
from megarl.models.storage.find_checkpoint import find_checkpoint
from megarl.run.resume import begun_origins, held_by, recorded_config
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import accepting, collecting, warn
from megarl.types import UserError

_DEEPEST = 3  # folders between a run and a model in it, as in RUN/exports/step_N/hf


def trained_problems(config: Config, model: Path, problems: Problems) -> dict[str, int]:
    """Return how many of the `problems` the model has been trained on, for each evaluation set that has any."""
    originals = defaultdict[str, set[str]](set)
    for folder in _runs_behind(model):
        try:
            copies = _copies_in(folder, config, problems)
        except UserError as error:
            warn(ADVICE, f"{folder} may have trained on these problems; its data can't be read: {error}", "data.eval")
            continue
        for copy in copies:
            originals[copy.original_source].add(copy.original_id)
    return {source: len(ids) for source, ids in sorted(originals.items())}


def _runs_behind(model: Path) -> Iterator[Path]:
    """Yield the folder of the run that has written a model, and those of the runs that it has started from."""
    seen = set()
    while (folder := _run_of(model)) and folder not in seen:
        seen.add(folder)
        yield folder
        with suppress(UserError):  # then no earlier run is known
            run = recorded_config(folder)
            model = find_checkpoint(Path(run.run.init_from)) if run.run.init_from else Path(run.model.path)


def _run_of(model: Path) -> Path | None:
    path = model.resolve()
    for folder in path.parents[:_DEEPEST]:
        is_output = path.relative_to(folder).parts[0] in ("hf", "adapter", "checkpoints", "exports")
        if is_output and held_by(folder) in JOBS:
            return folder
    return None


def _copies_in(folder: Path, config: Config, problems: Problems) -> list[Copy]:
    run, command = recorded_config(folder), str(held_by(folder))
    if command == "train" and run.data.decontaminate and _evaluation_sets(run) == _evaluation_sets(config):
        return []  # it has left them out
    with accepting(Harmful), collecting():  # the run has reported on its rows
        train = load_tasks(run, command, begun_origins(run.with_settings(run={"dir": str(folder)})))["train"]
    held_out, has_answers = HeldOutProblems(), command not in OFFLINE_JOBS
    held_out.add(config, problems, has_answers)
    left_out = _left_out(folder)
    return [copy for copy in held_out.copies_among(run, train, has_answers) if copy.id not in left_out]


def _evaluation_sets(config: Config) -> list[object]:
    sections = (task.data for task in config.of_tasks.values())
    return [(data.eval, data.eval_split, data.eval_limit, data.subset) for data in sections]


def _left_out(folder: Path) -> set[str]:
    """Return the ids of the training rows that a run has listed as not used."""
    with suppress(OSError, ValueError, LookupError, TypeError):  # without a list, it has used all
        rows = map(json.loads, (folder / UNUSABLE).read_text(encoding="utf-8").splitlines())
        return {row["row"] for row in rows if row["split"] == "train"}
    return set()
