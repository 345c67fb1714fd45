"""The source `reasoning_gym:TASK(size=1000, seed=0, ...)`: problems that the reasoning-gym library generates."""

import ast
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import redirect_stdout
from itertools import product
from typing import Any

from megarl.config import DataConfig
from megarl.config.evaluation_sets import GYM
from megarl.data.problems import Problem
from megarl.plugins.gym import create_dataset
from megarl.plugins.loader import Unusable
from megarl.types import UserError

DEFAULTS = {"train": {"size": 10_000, "seed": 0}, "eval": {"size": 200, "seed": 2**31}}
HASH_ORDERED = ("isomorphic_strings", "knight_swap", "polynomial_multiplication", "ransom_note", "word_ladder")
UNSUPPORTED = {
    "composite": "list its tasks in data.train",
    "codeio": "it executes LLM-written programs without a sandbox to make problems; choose another task",
}


def parsed(source: str, split: str) -> tuple[str, dict[str, Any]]:
    """Return a source's task and its settings, with size and seed. Raises UserError."""
    text = source.removeprefix(GYM).strip()
    try:
        call = ast.parse(text if "(" in text else f"{text}()", mode="eval").body
        if not isinstance(call, ast.Call) or not isinstance(call.func, ast.Name) or call.args:
            raise ValueError
        settings = DEFAULTS[split] | {str(word.arg): ast.literal_eval(word.value) for word in call.keywords}
    except SyntaxError, TypeError, ValueError:
        raise UserError(f"data.{split}={source}: write it like {GYM}chain_sum(size=1000, max_terms=3)") from None
    for name, least in (("size", 1), ("seed", 0)):
        if type(settings[name]) is not int or settings[name] < least:
            raise UserError(f"data.{split}={source}: {name} must be an integer of at least {least}")
    return call.func.id, settings


def problems(source: str, split: str, name: str, limit: int | None) -> Iterator[Problem]:
    """Yield the first `limit` problems of a source, as the set `name`. Raises UserError."""
    task, settings = parsed(source, split)
    if task in UNSUPPORTED:
        raise UserError(f"data.{split}={source} is not supported: {UNSUPPORTED[task]}")
    if task in HASH_ORDERED and not os.environ.get("PYTHONHASHSEED", "").isdigit():
        raise UserError(f"data.{split}={source} has other problems in every process; set PYTHONHASHSEED=0")
    try:
        dataset = create_dataset(task, settings)
    except Unusable as error:
        raise UserError(f"data.{split}={source}: {error}") from None
    for index in range(min(settings["size"], limit or settings["size"])):
        with redirect_stdout(sys.stderr):  # some generators print
            entry = dataset[index]
        row, answer = entry | {"reasoning_gym": (task, settings)}, entry["answer"]
        yield Problem(f"{task}/{settings['seed'] + index}", entry["question"], answer or "", name, (), {}, answer, row)


def check_held_out(sections: Iterable[DataConfig]) -> None:
    """Raise UserError if an evaluation set shares seeds with training: problem i of a task has the seed `seed + i`."""
    sources: dict[str, list[str]] = {"train": [], "eval": []}
    for data in sections:
        sources["train"] += data.train if isinstance(data.train, list) else data.train_shares
        sources["eval"] += [one.source for one in data.eval_sets]
    train, held_out = ([(s, *parsed(s, split)) for s in sources[split] if s.startswith(GYM)] for split in sources)
    for (trained, task, a), (tested, other, b) in product(train, held_out):
        if task == other and a["seed"] < b["seed"] + b["size"] and b["seed"] < a["seed"] + a["size"]:
            unused = max(settings["seed"] + settings["size"] for _, name, settings in train if name == task)
            raise UserError(
                f"data.eval={tested} shares problems with data.train={trained}, as problem i has the seed `seed + i`; "
                f"give it a seed of at least {unused}"
            )
