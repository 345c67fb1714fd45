"""Choose the samples of a report: all samples of small runs, randomly drawn whole groups of larger ones."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from megarl.data.prompts import stable_hash
from megarl.report.runs import Run, read_lines

BYTES = 32_000_000  # of sample files, half of it for held-out samples; the page has them compressed
FIELDS = ("sample", "status", "reward", "finish_reason", "tokens", "weight_versions", "extracted", "response")
OPTIONAL = ("reason", "by_token", "parts", "turns")


def choose_samples(runs: list[Run]) -> dict[str, Any]:
    """Return `prompts` ([id, text, answer]) and `rows`, the chosen samples, with their `columns`; `total` counts all.

    A held-out prompt has all of its responses there, and runs on the same data show the same prompts.
    """
    prompts: dict[tuple[str, ...], int] = {}
    rows, total = [], 0
    for number, run in enumerate(runs):
        for kind, step, row, is_chosen in _read(run, BYTES / 2 / len(runs)):
            total += 1
            if is_chosen:
                prompt = prompts.setdefault((row["prompt_id"], row["prompt"], row["answer"]), len(prompts))
                rows.append([number, kind, step, prompt, *(row[field] for field in FIELDS), *map(row.get, OPTIONAL)])
    columns = ["run", "kind", "step", "prompt", *FIELDS, *OPTIONAL]
    return {"columns": columns, "prompts": [*prompts], "rows": rows, "total": total}


def _read(run: Run, most: float) -> Iterator[tuple[str, int, dict[str, Any], bool]]:
    """Yield all samples of the run, and whether each is among the chosen ones, about `most` bytes of its kind."""
    for kind in ("step", "eval"):
        files = sorted((run.folder / "samples").glob(f"{kind}_[0-9]*.jsonl"))
        share = most / max(sum(file.stat().st_size for file in files), 1)
        for file in files:
            step = int(file.stem.removeprefix(f"{kind}_"))
            for row in read_lines(file, {"prompt_id", "prompt", "answer", *FIELDS}, run.remarks):
                drawn = stable_hash(row["prompt_id"], step if kind == "step" else kind) / 2**63
                yield kind, step, row, drawn < share
