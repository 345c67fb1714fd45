"""The stored samples of runs and evaluations: samples/*.jsonl and problems.jsonl."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from megarl.runtime.messages.secrets import redacted
from megarl.sample_endings import Ending, ending_from


def migrate_samples(line: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the samples on a line of samples/*.jsonl or problems.jsonl with today's keys, for `complete_sample`."""
    if "samples" in line:  # a whole problem of an evaluation
        shared = {"set": line.get("set", ""), "prompt_id": line["id"], "prompt": line["problem"]}
        shared |= {"answer": line["answer"], "images": line.get("images") or None}
        return [shared | row | {"sample": row["index"], "reward": _old_reward(row)} for row in line["samples"]]
    if "weight_version" in line:
        line = {"reward": _old_reward(line), "weight_versions": [line["weight_version"]] * 2} | line
    if line["sample"] == "greedy":
        line = line | {"sample": 0, "kind": "greedy"}
    return [line]


def _old_reward(row: dict[str, Any]) -> float:
    return float(row["status"] == "correct") if row.get("score") is None else row["score"]


def complete_sample(row: Any, kind: str) -> None:
    """Fill in a StoredSample from before format 6, which has no row_id. `kind`: that of its file."""
    if row.row_id is not None:
        return
    row.kind = row.kind or kind
    if not (row.status.is_verdict or row.penalised):
        row.reward = None  # it was stored as 0
    if not row.ending:
        of_episode = Ending.ERROR if row.turns and row.status == "error" else None
        row.ending = str(ending_from(row.status, row.finish_reason, row.extra or {}, of_episode))
    if row.reason:  # an error may have quoted a key
        row.reason = redacted(row.reason)
    if row.extra:
        row.extra = {name: redacted(value) if isinstance(value, str) else value for name, value in row.extra.items()}


def lacks_final_scores(problems: Path) -> bool:
    """Return whether an evaluation's file has only the scores that each batch got by itself."""
    with problems.open("rb") as file:
        return re.search(rb'^\{"set": ?"[^"]*", ?"id":', file.readline(4096)) is not None


def complete_tasks(rows: Iterable[Any]) -> None:
    """Fill in the tasks of the StoredSamples of a file that `lacks_final_scores`. Their sets are named TASK/SET."""
    for row in rows:
        row.task = row.set.partition("/")[0]
