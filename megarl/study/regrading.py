"""Grade a run's stored evaluations with each grader of the paper's table."""

from __future__ import annotations

import json
import sys
from collections import defaultdict
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

from megarl.config import RewardConfig
from megarl.rewards.pool import RewardPool
from megarl.rollout.task import reward_pool
from megarl.runtime.files import fingerprint, read_json, write_whole
from megarl.runtime.formats import migrate_sample
from megarl.runtime.outputs import is_own
from megarl.study.published import GRADERS
from megarl.study.row import Row
from megarl.types import Prompt, RewardStatus

Sample = dict[str, Any]
Accuracies = dict[str, dict[int, dict[str, float]]]  # grader -> step -> set -> the share of correct samples
FILE, SIGNATURE = "regraded.json", r'\{"megarl_regraded": 1, '
SECONDS = {"verl_math_verify": 5.0}  # the library's own timeout
BATCH = 4096


def accuracies(row: Row, last: int) -> Accuracies:
    """Return the accuracies before training and after step `last`; none if the row's folder lacks the responses.

    The verdicts of the run's own grader are taken as they are. The others are kept in the folder for the next report.
    """
    files = {step: row.folder / f"samples/eval_{step:06d}.jsonl" for step in (0, last)}
    if not all(file.is_file() and "response" in next(_samples(file), {}) for file in files.values()):
        return {}
    made_from, kept = [*map(fingerprint, files.values())], row.folder / FILE
    is_ours = is_own(kept, SIGNATURE)
    if is_ours and kept.is_file() and kept.stat().st_size and (stored := read_json(kept)).get("samples") == made_from:
        return {name: {int(step): sets for step, sets in of.items()} for name, of in stored["accuracies"].items()}
    print(f"grading the evaluations of {row.name} with {' and '.join(GRADERS)}", file=sys.stderr)
    own, found = row.config.reward, Accuracies()
    for name in GRADERS:
        seconds = {"cpu_seconds": SECONDS[name]} if name in SECONDS else {}
        with reward_pool(RewardConfig.model_validate({"name": name, "workers": own.workers} | seconds)) as pool:
            is_known = own.name == name and not own.lenient
            found[name] = {step: _of_sets(file, None if is_known else pool) for step, file in files.items()}
    if is_ours:
        write_whole(kept, json.dumps({"megarl_regraded": 1, "samples": made_from, "accuracies": found}) + "\n")
    return found


def _of_sets(file: Path, pool: RewardPool | None) -> dict[str, float]:
    """Return each set's share of correct samples, by this pool or else by their recorded verdicts."""
    verdicts, samples = defaultdict(list), _samples(file)
    while batch := [*islice(samples, BATCH)]:
        correct = _graded(batch, pool) if pool else [sample["status"] == "correct" for sample in batch]
        for sample, is_correct in zip(batch, correct, strict=True):
            verdicts[sample.get("set", "")].append(is_correct)
    return {name: fmean(of) for name, of in verdicts.items()}


def _graded(batch: list[Sample], pool: RewardPool) -> list[bool]:
    prompts = [Prompt(one["prompt_id"], one["prompt"], np.zeros(0, np.int32), one["answer"], "") for one in batch]
    pairs = zip(batch, prompts, strict=True)
    verdicts = pool.grade(
        [(one["response"], pool.reference(of), one["finish_reason"] == "length") for one, of in pairs]
    )
    return [pool.unless_restated(*pair).status is RewardStatus.CORRECT for pair in zip(verdicts, prompts, strict=True)]


def _samples(file: Path) -> Iterator[Sample]:
    with file.open(encoding="utf-8") as lines:
        yield from map(migrate_sample, map(json.loads, lines))
