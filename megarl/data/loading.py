"""Load the problems that a config names: its training sources and its evaluation sets."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Literal

from megarl.config import DataConfig, EvalSet
from megarl.data import arithmetic
from megarl.data.benchmarks import EVALUATION_SETS, TRAINING_SETS, Layout, ProblemSet, UnusableRow
from megarl.data.columns import Turn, further_columns, has
from megarl.data.problems import Problem, Problems
from megarl.data.sources import Rows, is_file_name
from megarl.types import UserError

Split = Literal["train", "eval"]
Splits = Mapping[Split, Problems]  # the splits that a command uses
ARITHMETIC_SEED = 0  # the problems are the same in every run; run.seed orders them
ARITHMETIC_SIZES = {"train": 20_000, "eval": 128}


def load_splits(data: DataConfig, command: str) -> Splits:
    """Load the problems of the splits that a command uses. Raises UserError for settings that don't fit the command."""
    if command == "sft" and data.answer_pattern:
        raise UserError(
            f"data.answer_pattern={data.answer_pattern!r} picks answers out of what sft is to learn whole; set "
            "data.answer_pattern=null, or have megarl prepare-data cut it out"
        )
    if command == "sft" and data.answer_key is None:
        raise UserError("data.answer_key=null: sft learns from written responses; name their column")
    for source in data.train_shares:
        if command == "sft" and (known := _known_set(source)):
            raise UserError(
                f"data.train={source} has reference answers alone, sft learns from solutions: name the hub data set "
                f"({known.hub}) or a file, and its column in data.answer_key"
            )
    held_out: Splits = {"eval": load_problems(data, "eval")} if data.eval and command != "sft" else {}
    train: Splits = {"train": load_problems(data, "train")} if command != "eval" else {}
    return {**train, **held_out}


def load_problems(data: DataConfig, split: Split) -> Problems:
    """Return all problems of a split, in the order of their source; evaluation sets follow one another.

    Raises UserError naming the file and row that can't be read.
    """
    if split == "eval":
        return Problems(problem for chosen in data.eval_sets for problem in _evaluation_problems(data, chosen))
    return Problems(_training_problems(data))


def _training_problems(data: DataConfig) -> Iterator[Problem]:
    for number, source in enumerate(data.train_shares, 1):
        known = _known_set(source)
        hub, subset = (known.hub, known.subset) if known else (source, data.subset)
        rows = Rows("data.train", hub, subset, data.train_split)
        for problem in _problems(data, "train", source, rows, data.train_limit, known):
            yield problem if len(data.train_shares) == 1 else replace(problem, id=f"{number}/{problem.id}")


def _known_set(source: str) -> ProblemSet | None:
    """Return the training set of this name, unless a file is called so too."""
    return None if is_file_name(source) else TRAINING_SETS.get(source)


def _evaluation_problems(data: DataConfig, chosen: EvalSet) -> Iterator[Problem]:
    known = EVALUATION_SETS.get(chosen.name) if chosen.is_named else None
    subset, split = (known.subset, known.split) if known else (data.subset, data.eval_split)
    source = known.hub if known and chosen.source == chosen.name else chosen.source
    setting = f"data.eval.{chosen.name}" if chosen.is_named else "data.eval"
    rows = Rows(setting, source, subset, split)
    for i, problem in enumerate(_problems(data, "eval", chosen.name, rows, data.eval_limit, known), 1):
        yield replace(problem, id=f"{chosen.name}:{i}") if chosen.is_named else problem


def _problems(
    data: DataConfig, split: Split, source: str, rows: Rows, limit: int | None, known: ProblemSet | None = None
) -> Iterator[Problem]:
    """Yield the first `limit` problems of a source, read by the layouts of `known`, or else by the data section."""
    if rows.name == "arithmetic":
        found = arithmetic.problems(
            ARITHMETIC_SEED, limit or ARITHMETIC_SIZES[split], "train" if split == "train" else "test"
        )
        for i, p in enumerate(found):
            row = {"question": p.question, "answer": p.answer}
            yield Problem(f"arithmetic/{i}", p.question, p.answer, source, ground_truth=p.answer, row=row)
        return
    layout = Layout(
        (data.prompt_key,),
        data.answer_key,
        data.answer_pattern,
        " (data.prompt_key)",
        " (data.answer_key)",
        "data.answer_pattern",
    )
    count = unusable = 0
    for where, row in rows:
        columns = known.layout_of(row) if known else layout
        try:
            problem = columns.problem_of(where, row)
        except UnusableRow:
            if split == "eval" or not known:
                raise
            unusable += 1
            continue
        _check_turns(data, where, problem.turns)
        names = data.columns if split == "train" else [name for name in data.columns if has(row, name)]
        yield replace(problem, id=rows.id_of(where), source=source, columns=further_columns(where, row, names))
        count += 1
        if count == limit:
            break
    if unusable:
        print(f"megarl: {rows.setting}={source}: {unusable} rows have no answer, and are left out", file=sys.stderr)
    if not count:
        raise UserError(f"{rows.setting}={rows.name} has no rows")


def _check_turns(data: DataConfig, where: str, turns: Sequence[Turn]) -> None:
    roles = [turn["role"] for turn in turns]
    if not data.chat_template and roles not in ([], ["user"], ["system", "user"]):
        raise UserError(f"{where} is a conversation of {', '.join(roles)}; it needs data.chat_template=true")
