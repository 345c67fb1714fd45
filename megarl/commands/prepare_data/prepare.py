"""Turn a source of problems into training data, a block of rows at a time, and account for every row.

A row goes through, in this order: reading (problem and reference answer), duplicates, difficulty, length of the prompt,
split. After the last row, the problems that overlap with an evaluation problem or a held-out one are dropped. Dropped
rows are written beside the result with the reason. Memory holds a hash of each distinct problem and the evaluation
problems, but only a few blocks of rows, so the source may be larger than memory. Lengths and overlaps don't depend on
other rows, so several processes find them.

    FILE.jsonl            id, question and answer, and the columns that the config reads
    FILE.eval.jsonl       the held-out part, with eval_fraction > 0
    FILE.dropped.jsonl    where, reason, detail, question
    FILE.manifest.json    source, settings, counts, hashes, versions; appears last, so it vouches for the others

The files are written in a scratch folder and appear together at the end, or not at all.
"""

import hashlib
import json
import os
import platform
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from itertools import chain, islice
from pathlib import Path
from typing import Any

import msgspec

from megarl.commands.prepare_data.contamination import Source, Texts
from megarl.commands.prepare_data.output_files import ELSEWHERE, OutputFile, encode_row
from megarl.commands.prepare_data.preparation import Preparation
from megarl.commands.prepare_data.prepared_rows import RowReader
from megarl.commands.prepare_data.row_checks import Checks, Row
from megarl.data.benchmarks import MissingColumn, UnusableRow
from megarl.data.blocks import blocks_of, mapped
from megarl.data.checks.unusable import FIRST_ROWS, recorded
from megarl.data.columns import has, row_id_of, value_of
from megarl.data.decontamination import Match, canonical
from megarl.data.images import unread_column
from megarl.data.problems import Problem
from megarl.data.prompts import stable_hash
from megarl.data.readers.folders import files_of, is_file_name
from megarl.data.readers.limits import SkippedRow
from megarl.data.sources import Rows
from megarl.runtime.files import sha256, writing
from megarl.runtime.libraries.versions import package_versions
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import accepting, harmful
from megarl.runtime.storage.outputs import scratch
from megarl.types import UserError

SOME = 10_000  # rows that are searched for instructions that many of them share
REASONS = ("unusable", "duplicate", "difficulty", "too_long", "contaminated")
Advance = Callable[[str, int, int, int | None], None]  # called with (stage, rows so far, progress, its total or None)


def prepare(job: Preparation, advance: Advance | None = None) -> dict[str, Any]:
    """Write the files; return the manifest. If that can't be done, raises UserError and leaves nothing behind."""
    for path in job.files.values():
        if os.path.lexists(path):
            raise UserError(f"{path} exists; name another --out")
    rows = Rows("SOURCE", job.source, job.problem_set.subset, job.problem_set.split, streaming=True)
    rows.expected = job.problem_set.columns
    files = files_of("SOURCE", rows.name) if is_file_name(rows.name) else []
    source_hash = hashlib.sha256()
    reader = RowReader(job.problem_set, rows, job.prompts, job.reward, job.keeps_all_columns, job.environment)
    checks = Checks(job, reader)
    compares = bool(job.decontaminate or job.eval_fraction)  # rows are then written twice, first with their texts
    counts: Counter[str] = Counter(dict.fromkeys(("read", *REASONS, "train", "eval"), 0))
    first_unusable = ""

    def read() -> Iterator[Row]:
        nonlocal first_unusable
        unread, unusable = None, 0
        for where, row in islice(rows, job.limit):
            counts["read"] += 1
            if not files:
                source_hash.update(json.dumps(row, sort_keys=True, default=str).encode())
            if advance:
                advance("read", counts["read"], rows.done, rows.total)
            if not (unread or job.prompts and job.prompts.images) and (unread := unread_column(row)):
                harmful(
                    Harmful.UNSEEN_MEDIA,
                    f"{where}: the output won't have the images of {unread}; give a --config with data.images=true",
                )
            layout, place = job.problem_set.layout_of(row), rows.id_of(where)
            try:
                if isinstance(row, SkippedRow):
                    raise UnusableRow(row.reason)
                as_read, problem, columns = reader.read(where, row, layout)
                problem, texts = problem.replaced(id=place, row={}), checks.texts_of(as_read, problem)
                reason, detail = checks.reason_to_drop(problem, texts, counts["read"])
            except UnusableRow as error:
                unusable += 1
                if isinstance(error, MissingColumn) and counts["read"] == unusable >= FIRST_ROWS:
                    raise
                first_unusable = first_unusable or f"; {error}"
                question = " ".join(str(value_of(row, column)) for column in layout.problem if has(row, column))
                problem, texts = Problem(place, question, "", ""), Texts([], question, [])
                reason, detail = "unusable", recorded(job.source, where, error).reason
            line = "" if reason else encode_row({"id": row_id_of(row) or place, **columns})
            yield Row(where, problem, texts, line, reason, detail)

    with ExitStack() as stack:
        with writing(job.out.parent, ELSEWHERE):
            scratch_folder = stack.enter_context(scratch(job.out.parent, job.out.name))
        outputs = {name: stack.enter_context(OutputFile(path, scratch_folder)) for name, path in job.files.items()}
        for (where, problem, texts, line, reason, detail), excess in stack.enter_context(
            closing(checks.with_excess(read()))
        ):
            question = problem.text
            if excess:
                reason, detail = "too_long", excess
            if reason:
                counts[reason] += 1
                outputs["dropped"].write({"where": where, "reason": reason, "detail": detail, "question": question})
                continue
            kind = "eval" if job.eval_fraction and _draw(job.seed, question, texts) < job.eval_fraction else "train"
            counts[kind] += 1
            if compares:
                line = f"{msgspec.json.encode([problem.id, *texts]).decode()}\t{line}"
            outputs[kind].write_line(line)
        with accepting(Harmful):  # the output keeps these columns, so a run's checks judge them under its config
            reader.report()
        if checks.measured[False] and not checks.measured[True]:
            raise UserError(
                f"--evaluation {job.evaluation} has no right or wrong response to any row of {job.source}; evaluate "
                "this data, with a reward that judges correctness"
            )
        if compares:
            _drop_contaminated(outputs, stack, checks, counts, advance)
        if not counts["train"]:
            told = [f"{counts[reason]} {reason}" for reason in REASONS if counts[reason]]
            told += [f"{counts['eval']} held out by --eval-fraction"] * (counts["eval"] > 0)
            raise UserError(
                f"{job.source}: of {counts['read']} rows none is left to train on ({', '.join(told) or 'no rows'})"
                + first_unusable
            )
        last = outputs.pop("manifest")
        if not job.eval_fraction:
            outputs.pop("eval")
        manifest = {
            "source": {
                "name": job.source,
                **({} if files else {"subset": job.problem_set.subset, "split": job.problem_set.split}),
                **({"revision": rows.revision} if rows.revision else {}),
                "sha256": _sha256(files) if files else source_hash.hexdigest(),
                "hashed": f"{len(files)} files" if len(files) > 1 else "the file" if files else "the rows read",
            },
            "counts": dict(counts),
            "duplicates_with_another_answer": checks.conflicts,
            "decontamination": {"ngram": job.ngram, "sets": checks.sets, "contaminated": dict(checks.contaminated)},
            "difficulty": job.evaluation
            and {"evaluation": str(job.evaluation), "pass_rate": job.pass_rate, "unmeasured": checks.measured[False]},
            "prompt": checks.prompt,
            "split": {"eval_fraction": job.eval_fraction, "seed": job.seed},
            "limit": job.limit,
            "layouts": [[" ".join(layout.problem), layout.answer, layout.rule] for layout in job.problem_set.layouts],
            "files": {out.path.name: {"rows": out.rows, "sha256": out.finish()} for out in outputs.values()},
            "versions": {"python": platform.python_version(), **package_versions(("megarl", "transformers"))},
        }
        last.write_line(json.dumps(manifest, ensure_ascii=False, indent=2, default=str))
        last.finish()
        for output in (*outputs.values(), last):
            output.commit()
    return manifest


def _compared(line: str) -> tuple[str, Texts]:
    """Return the id and the texts with which a line begins until it has been compared. JSON has no tab."""
    where, *texts = msgspec.json.decode(line.partition("\t")[0])
    return where, Texts(*texts)


def _drop_contaminated(
    outputs: dict[str, OutputFile], stack: ExitStack, checks: Checks, counts: Counter[str], advance: Advance | None
) -> None:
    """Rewrite the kept problems without those that overlap with an evaluation problem.

    The held-out problems then count as evaluation problems for the training problems.
    """
    kept = {kind: outputs[kind] for kind in ("eval", "train")}
    every, compared = sum(output.rows for output in kept.values()), 0
    written = chain.from_iterable(output.written() for output in kept.values())
    source = Source(_compared(line)[1] for line in islice(written, 0, None, every // SOME + 1))

    def find(lines: list[str]) -> list[Match | None]:
        return [checks.evaluation.find(_compared(line)[1], source) for line in lines]

    for kind, output in kept.items():
        outputs[kind] = stack.enter_context(OutputFile(output.path, output.scratch_folder))
        held_out: dict[str, Texts] = {}
        matches = mapped(find, blocks_of(output.written(), len), lambda line: line.partition("\t")[0])
        for line, match in stack.enter_context(closing(matches)):
            compared += 1
            if advance:
                advance("compared", compared, compared, every)
            if match is None:
                outputs[kind].write_line(line.partition("\t")[2])
                if kind == "eval":
                    held_out.update([_compared(line)])
                continue
            where, texts = _compared(line)
            counts[kind] -= 1
            counts["contaminated"] += 1
            checks.contaminated[match.problem.partition(":")[0]] += 1
            dropped = {"where": where, "reason": "contaminated", "detail": f"{match.problem}: {match.how}"}
            outputs["dropped"].write({**dropped, "question": texts.question})
        for where, texts in held_out.items():
            checks.evaluation.add(f"held out:{where}", texts, source)


def _sha256(files: list[Path]) -> str:
    """Return the hash of a file, or of the hashes of several files, in order."""
    hashes = [sha256(path) for path in files]
    return hashes[0] if len(hashes) == 1 else hashlib.sha256("".join(hashes).encode()).hexdigest()


def _draw(seed: int, question: str, texts: Texts) -> float:
    """Return a number in [0, 1) from seed and problem alone, so a split stays when other rows come or go."""
    drawn = "\n".join([*(passage for passage in texts.passages if passage not in question), question])
    return stable_hash(seed, "split", canonical(drawn)) / 2**63
