"""The reader of the samples of runs and evaluations, whichever release has written them."""

import json
import re
from collections.abc import Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import NamedTuple

import msgspec

from megarl.config import load_config
from megarl.runtime.storage.formats.samples import complete_sample, complete_tasks, lacks_final_scores, migrate_samples
from megarl.runtime.storage.private_inputs import count_as_input
from megarl.runtime.storage.records import config_file
from megarl.samples.table import StoredGroup, StoredSample, by_prompt, scored_as_a_whole
from megarl.types import UserError

PROBLEMS = "problems.jsonl"  # the samples of an evaluation's folder
_PREFIXES = {"train": "step", "added": "added", "eval": "eval"}  # of the files of each kind, in the order of a step
_decode = msgspec.json.Decoder(StoredSample).decode


class SampleFile(NamedTuple):
    path: Path
    kind: str  # train, which includes the greedy baselines, added or eval
    step: int | None  # None in an evaluation's folder


def run_file(folder: Path, kind: str, step: int) -> SampleFile:
    """Return the file of a run's step, which may not exist."""
    return SampleFile(folder / f"samples/{_PREFIXES[kind]}_{step:06d}.jsonl", kind, step)


def evaluation_file(folder: Path) -> SampleFile:
    return SampleFile(folder / PROBLEMS, "eval", None)


def run_files(folder: Path) -> list[SampleFile]:
    """Return the files of a run, in the order of their steps."""
    files = [
        SampleFile(path, kind, int(match[1]))
        for kind, prefix in _PREFIXES.items()
        for path in folder.glob(f"samples/{prefix}_*.jsonl")
        if (match := re.fullmatch(rf"{prefix}_(\d+)", path.stem))
    ]
    return sorted(files, key=lambda file: file.step or 0)


def parse_line(line: bytes, file: SampleFile) -> list[StoredSample]:
    """Return the samples on a line, in today's shape. Raises ValueError if it is damaged."""
    try:
        rows = [_decode(line)]
    except ValueError, RecursionError:
        rows = _parse_leniently(line)
    for row in rows:
        complete_sample(row, file.kind)
        if file.step is not None:
            row.step = file.step
    return rows


def _parse_leniently(line: bytes) -> list[StoredSample]:
    """Also read earlier formats, and what only Python's json writes: NaN becomes null, and a lone surrogate a "?"."""
    try:
        values = migrate_samples(json.loads(line, parse_constant=lambda _: None))
        text = json.dumps(values, ensure_ascii=False).encode(errors="replace")
    except (LookupError, TypeError, RecursionError) as error:
        raise ValueError(f"not a sample: {error!r}") from None
    return msgspec.json.decode(text, type=list[StoredSample])


def read_samples(file: SampleFile, remarks: list[str] | None = None) -> Iterator[StoredSample]:
    """Yield a file's samples in their order. Damaged lines, such as a crash leaves, are named in `remarks`."""
    rows = _read(file, [] if remarks is None else remarks)
    if file.step is None and lacks_final_scores(file.path):
        return chain.from_iterable(_with_final_scores(by_prompt(rows), file.path.parent))
    return rows


def _read(file: SampleFile, remarks: list[str]) -> Iterator[StoredSample]:
    damaged = []
    count_as_input(file.path)
    with file.path.open("rb", buffering=1 << 20) as lines:
        for number, line in enumerate(lines, 1):
            try:
                yield from parse_line(line, file)
            except ValueError:
                damaged.append(number)
    remark_on_lines(file.path, damaged, remarks)


def remark_on_lines(path: Path, damaged: list[int], remarks: list[str]) -> None:
    if damaged:
        others = f", nor can {len(damaged) - 1} other lines" if len(damaged) > 1 else ""
        remarks.append(f"{path}:{damaged[0]} can't be read{others}; unreadable lines are left out")


def _with_final_scores(groups: list[StoredGroup], folder: Path) -> list[StoredGroup]:
    try:
        truncated = load_config(config_file(folder)).truncated_scores
    except UserError:  # the commands that need the config say what is wrong with it
        return groups
    if "" not in truncated:  # the config has named tasks
        complete_tasks(chain.from_iterable(groups))
    return scored_as_a_whole(groups, truncated)


def selected_files(folder: Path, steps: range | None, kinds: Sequence[str]) -> list[SampleFile]:
    """Return the files that may hold such samples. Raises UserError if there is none."""
    stored = run_files(folder)
    if not stored and evaluation_file(folder).path.is_file():
        if steps is not None:
            raise UserError(f"--step is for runs, but {folder} holds an evaluation; leave it out")
        stored = [evaluation_file(folder)]
    if not stored:
        raise UserError(f"{folder} holds no samples; name the run.dir of megarl train or eval, or a run of a study")
    of_kinds = [file for file in stored if file.kind in kinds or (file.kind == "train" and "greedy" in kinds)]
    if not of_kinds:
        raise UserError(f"{folder} has no samples of the kind {kinds[0]}; use --kind {stored[0].kind}")
    files = [file for file in of_kinds if steps is None or file.step in steps]
    if not files:
        raise UserError(f"--step: {folder} has such samples of steps from {of_kinds[0].step} to {of_kinds[-1].step}")
    return files
