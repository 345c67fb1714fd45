"""Choose the samples of a report: all samples of small runs, randomly drawn whole groups of larger ones."""

from collections import defaultdict
from collections.abc import Iterator
from itertools import groupby
from typing import Any, NamedTuple

from megarl.commands.report.runs import WHOLE_BYTES, Run
from megarl.commands.report.sample_files import find_group, group_at, key_of
from megarl.commands.report.thumbnails import thumbnails
from megarl.data.prompts import stable_hash
from megarl.plugins.images import images_of
from megarl.samples.reader import SampleFile, read_samples
from megarl.samples.table import StoredGroup, StoredSample
from megarl.types import Image

BYTES = 32_000_000  # of sample files, half of it for held-out samples; the page has them compressed
FIELDS = (
    *("sample", "status", "reward", "finish_reason", "tokens", "weight_versions", "extracted", "response"),
    *("reason", "by_token", "parts", "turns", "extra", "metrics", "unread", "ending", "penalised"),
)
EVALUATIONS, PROMPTS = (
    12,
    200,
)  # at most, of held-out samples that are too many to read: each group must be searched for


class File(NamedTuple):
    run: int
    step: int
    stored: SampleFile
    size: int


Chosen = tuple[File, StoredSample]
Group = tuple[File, StoredGroup, int]  # and its bytes


def choose_samples(runs: list[Run]) -> dict[str, Any]:
    """Return `prompts` ([id, text, answer]) and `rows`, the chosen samples, with their `columns`; `total` counts all.

    With `is_estimate`, it follows from their size.

    A prompt's images follow its answer, and `thumbnails` has them and those of episodes by their digests.

    A held-out prompt is there in every evaluation that is, and runs on the same data show the same prompts.
    """
    prompts: dict[tuple[Any, ...], int] = {}
    images: dict[tuple[bool, int, int], list[Image]] = {}  # by their order: held out first, and prompts at random
    rows, found = [], {kind: _choose(runs, kind) for kind in ("step", "eval")}
    chosen = [(kind, file, row) for kind, (of_kind, *_) in found.items() for file, row in of_kind]
    for kind, file, row in sorted(chosen, key=lambda one: (one[1].run, one[0] == "eval", one[1].step)):
        own = [Image(**image) for image in row.images or ()]
        prompt = prompts.setdefault((row.row_id or row.prompt_id, row.prompt, row.answer, *own), len(prompts))
        given = [said for turn in row.turns or () for said in turn["given"]] + (row.unread or [])
        if shown := [*own, *images_of(given)]:
            images.setdefault((kind == "step", stable_hash(row.prompt_id), prompt), []).extend(shown)
        values = {name: getattr(row, name) for name in FIELDS} | ({"sample": "greedy"} if row.kind == "greedy" else {})
        rows.append([file.run, kind, file.step, prompt, *values.values()])
    _, totals, estimates = zip(*found.values(), strict=True)
    counted = {"total": sum(totals), "is_estimate": any(estimates)}
    columns = ["run", "kind", "step", "prompt", *FIELDS]
    listed = [(*prompt[:3], *map(vars, prompt[3:])) for prompt in prompts]
    small = thumbnails((image for key in sorted(images) for image in images[key]), runs[0].remarks) if images else {}
    return {"columns": columns, "prompts": listed, "rows": rows, **counted, "thumbnails": small}


def _choose(runs: list[Run], kind: str) -> tuple[list[Chosen], int, bool]:
    """Return about BYTES / 2 of the runs' samples of this kind, the number of all, and whether that is an estimate."""
    files = [
        File(number, stored.step or 0, stored, stored.path.stat().st_size)
        for number, run in enumerate(runs)
        for stored in run.sample_files("train" if kind == "step" else kind)
    ]
    size, chosen, total, read = sum(file.size for file in files), list[Chosen](), 0, 0
    if size <= WHOLE_BYTES:
        for file in files:
            for row in read_samples(file.stored, runs[file.run].remarks):
                total += 1
                if stable_hash(row.prompt_id, file.step if kind == "step" else kind) / 2**63 < BYTES / 2 / size:
                    chosen.append((file, row))
        return chosen, total, False
    for groups in (_of_steps if kind == "step" else _of_evaluations)(files):
        chosen += [(file, row) for file, rows, _ in groups for row in rows]
        if (read := read + sum(length for *_, length in groups)) >= BYTES / 2:
            break
    return chosen, round(len(chosen) * size / max(read, 1)), True


def _of_steps(files: list[File]) -> Iterator[list[Group]]:
    """Yield the runs' next groups of one step after another, in a random order. Prompts are shuffled already."""
    steps = defaultdict[int, dict[File, int]](dict)  # step -> file -> offset of its next group
    for file in sorted(files, key=lambda file: stable_hash("report", file.step)):
        steps[file.step][file] = 0
    while any(steps.values()):
        for offsets in steps.values():
            groups = []
            for file, start in [*offsets.items()]:
                rows, offsets[file] = group_at(file.stored, start)
                groups.append((file, rows, offsets[file] - start))
                if not rows:
                    del offsets[file]
            yield groups


def _of_evaluations(files: list[File]) -> Iterator[list[Group]]:
    """Yield the groups of one random prompt after another. All of a run's evaluations have the order of its first."""
    orders: list[tuple[dict[tuple[str, str], int], list[File]]] = []  # of each run: prompt -> its place; files
    for _, group in groupby(files, key=lambda file: file.run):
        own = [*group]
        first = next((file for file in own if file.size), own[0])
        keys = dict.fromkeys(map(key_of, read_samples(first.stored)))
        spread = sorted({round(i * (len(own) - 1) / (EVALUATIONS - 1)) for i in range(EVALUATIONS)})
        orders.append(({key: place for place, key in enumerate(keys)}, [own[i] for i in spread]))
    for key in sorted({key for order, _ in orders for key in order}, key=lambda key: stable_hash(*key))[:PROMPTS]:
        yield [_find(file, order, key) for order, own in orders if key in order for file in own]


def _find(file: File, order: dict[tuple[str, str], int], key: tuple[str, str]) -> Group:
    start = find_group(file.stored, lambda row: order.get(key_of(row), -1) < order[key])
    rows, end = group_at(file.stored, start)
    return file, [row for row in rows if key_of(row) == key], end - start
