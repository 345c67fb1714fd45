"""Grade a run's stored evaluations with each grader of the paper's table."""

import json
import sys

import numpy as np
from msgspec.structs import replace

from megarl.config import RewardConfig
from megarl.monitoring.problem_values import pass_values
from megarl.rewards.tally import tally
from megarl.rollout.regrading import Regrader
from megarl.runtime.files import fingerprint, read_json, write_whole
from megarl.runtime.storage.outputs import is_own
from megarl.samples.reader import SampleFile, read_samples, run_file
from megarl.samples.table import by_prompt, by_set
from megarl.study.published import GRADERS
from megarl.study.row import Row

Accuracies = dict[str, dict[int, dict[str, float]]]  # grader -> step -> set -> the share of correct samples
FILE, SIGNATURE = "regraded.json", r'\{"megarl_regraded": 1, '
SECONDS = {"verl_math_verify": 5.0}  # the library's own timeout


def accuracies(row: Row, first: int, last: int) -> Accuracies:
    """Return the accuracies after the steps `first` and `last`; none if the row's folder lacks the responses.

    The verdicts of the run's own grader are taken as they are. The others are kept in the folder for the next report.
    """
    files = {step: run_file(row.folder, "eval", step) for step in (first, last)}
    if not all(
        file.path.is_file() and any(sample.response for sample in read_samples(file)) for file in files.values()
    ):
        return {}
    made_from, kept = [fingerprint(file.path) for file in files.values()], row.folder / FILE
    is_ours = is_own(kept, SIGNATURE)
    if is_ours and kept.is_file() and kept.stat().st_size and (stored := read_json(kept)).get("samples") == made_from:
        return {name: {int(step): sets for step, sets in of.items()} for name, of in stored["accuracies"].items()}
    print(f"grading the evaluations of {row.name} with {' and '.join(GRADERS)}", file=sys.stderr)
    own, found = row.config.reward, Accuracies()
    for name in GRADERS:
        seconds = {"cpu_seconds": SECONDS[name]} if name in SECONDS else {}
        reward = RewardConfig.model_validate({"name": name, "workers": own.workers} | seconds)
        with Regrader(row.config.model_copy(update={"reward": reward, "tasks": {}})) as regrader:
            is_known = own.name == name and not own.lenient
            found[name] = {step: _of_sets(file, None if is_known else regrader) for step, file in files.items()}
    if is_ours:
        write_whole(kept, json.dumps({"megarl_regraded": 1, "samples": made_from, "accuracies": found}) + "\n")
    return found


def _of_sets(file: SampleFile, regrader: Regrader | None) -> dict[str, float]:
    """Return each set's share of correct samples, by this grader or else by their recorded verdicts."""
    groups = by_prompt(replace(sample, task=None) for sample in read_samples(file))
    sets = by_set(regrader.regraded(groups, counts_votes=False) if regrader else groups)
    return {name: float(np.nanmean(pass_values([*map(tally, of_set)], 1).value)) for name, of_set in sets.items()}
