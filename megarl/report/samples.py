"""Choose the samples of a report: all samples of small runs, randomly drawn whole groups of larger ones."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from megarl.data.prompts import stable_hash
from megarl.plugins.images import images_of
from megarl.report.runs import Run, read_lines
from megarl.report.thumbnails import thumbnails
from megarl.types import Image

BYTES = 32_000_000  # of sample files, half of it for held-out samples; the page has them compressed
FIELDS = ("sample", "status", "reward", "finish_reason", "tokens", "weight_versions", "extracted", "response")
OPTIONAL = ("reason", "by_token", "parts", "turns")


def choose_samples(runs: list[Run]) -> dict[str, Any]:
    """Return `prompts` ([id, text, answer]) and `rows`, the chosen samples, with their `columns`; `total` counts all.

    A prompt's images follow its answer, and `thumbnails` has them and those of episodes by their digests.

    A held-out prompt has all of its responses there, and runs on the same data show the same prompts.
    """
    prompts: dict[tuple[Any, ...], int] = {}
    images: dict[tuple[bool, int, int], list[Image]] = {}  # by their order: held out first, and prompts at random
    rows, total = [], 0
    for number, run in enumerate(runs):
        for kind, step, row, is_chosen in _read(run, BYTES / 2 / len(runs)):
            total += 1
            if is_chosen:
                own = [Image(**file) for file in row.get("images", ())]
                prompt = prompts.setdefault((row["prompt_id"], row["prompt"], row["answer"], *own), len(prompts))
                given = [said for turn in row.get("turns") or () for said in turn["given"]]
                if shown := [*own, *images_of(given)]:
                    images.setdefault((kind == "step", stable_hash(row["prompt_id"]), prompt), []).extend(shown)
                rows.append([number, kind, step, prompt, *(row[field] for field in FIELDS), *map(row.get, OPTIONAL)])
    columns = ["run", "kind", "step", "prompt", *FIELDS, *OPTIONAL]
    listed = [(*prompt[:3], *map(vars, prompt[3:])) for prompt in prompts]
    small = thumbnails((image for key in sorted(images) for image in images[key]), runs[0].remarks) if images else {}
    return {"columns": columns, "prompts": listed, "rows": rows, "total": total, "thumbnails": small}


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
