"""Turn a source of problems into training data, a block of rows at a time, and account for every row.

A row goes through, in this order: reading (problem and reference answer), duplicates, difficulty, length of the prompt,
split. After the last row, the copies of an evaluation problem or of a held-out one are dropped. Dropped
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
from dataclasses import dataclass, field
from itertools import chain, islice
from pathlib import Path
from typing import Any

import msgspec

from megarl.commands.prepare_data.contamination import Contaminant, Contamination
from megarl.commands.prepare_data.output_files import ELSEWHERE, OutputFile, encode_row
from megarl.commands.prepare_data.preparation import Preparation
from megarl.commands.prepare_data.prepared_rows import RowReader
from megarl.commands.prepare_data.row_checks import Checks, Dropped, Row
from megarl.data import columns
from megarl.data.benchmarks import MissingColumn, UnusableRow
from megarl.data.blocks import blocks_of, mapped
from megarl.data.checks.unusable import FIRST_ROWS, recorded
from megarl.data.copies import Compared, Source
from megarl.data.decontamination import canonical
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


@dataclass
class Counts:
    """What has become of the rows so far."""

    rows: Counter[str] = field(default_factory=lambda: Counter(dict.fromkeys(("read", *REASONS, "train", "eval"), 0)))
    contaminated: Counter[str] = field(default_factory=Counter)  # by evaluation set
    kept_overlapping: int = 0  # rows that only --ngram would drop


def prepare(job: Preparation, advance: Advance = lambda *_: None) -> dict[str, Any]:
    """Write the files; return the manifest. If that can't be done, raises UserError and leaves nothing behind."""
    for path in job.files.values():
        if os.path.lexists(path):
            raise UserError(f"{path} exists; name another --out")
    counts = Counts()
    source = SourceRows(job, counts, advance)
    with ExitStack() as held:
        with writing(job.out.parent, ELSEWHERE):
            scratch_folder = held.enter_context(scratch(job.out.parent, job.out.name))
        outputs = {name: held.enter_context(OutputFile(path, scratch_folder)) for name, path in job.files.items()}
        with closing(source.checks.measured_rows(iter(source))) as rows:
            _split(job, rows, outputs, counts)
        source.report()
        if job.compares:
            outputs |= _decontaminated(job, outputs, source.checks.evaluation, counts, advance, held)
        _check_some_are_left(job, counts, source.first_unusable)
        return _publish(job, outputs, source, counts)


class SourceRows:
    """Reads the source's rows, and puts each through the checks that depend on earlier rows."""

    def __init__(self, job: Preparation, counts: Counts, advance: Advance) -> None:
        self._job, self._counts, self._advance = job, counts, advance
        self._rows = Rows("SOURCE", job.source, job.problem_set.subset, job.problem_set.split, streaming=True)
        self._rows.expected = job.problem_set.columns
        self._files = files_of("SOURCE", self._rows.name) if is_file_name(self._rows.name) else []
        self._hash = hashlib.sha256()  # of the rows, if the source is not files
        self._reader = RowReader(
            job.problem_set, self._rows, job.prompts, job.reward, job.keeps_all_columns, job.environment
        )
        self._loses_images = not (job.prompts and job.prompts.images)  # until that has been reported
        self._unusable = 0
        self.checks = Checks(job, self._reader)
        self.first_unusable = ""

    def __iter__(self) -> Iterator[Row]:
        for number, (where, row) in enumerate(islice(self._rows, self._job.limit), 1):
            self._counts.rows["read"] = number
            if not self._files:
                self._hash.update(json.dumps(row, sort_keys=True, default=str).encode())
            self._advance("read", number, self._rows.done, self._rows.total)
            self._check_images(where, row)
            try:
                yield self._checked(where, row, number)
            except UnusableRow as error:
                self._unusable += 1
                if isinstance(error, MissingColumn) and number == self._unusable >= FIRST_ROWS:
                    raise
                yield self._unusable_row(where, row, error)

    def report(self) -> None:
        """Report on the whole source, after its last row. Raises UserError."""
        with accepting(Harmful):  # the output keeps these columns, so a run's checks judge them under its config
            self._reader.report()
        if self.checks.measured[False] and not self.checks.measured[True]:
            raise UserError(
                f"--evaluation {self._job.evaluation} has no right or wrong response to any row of {self._job.source}; "
                "evaluate this data, with a reward that judges correctness"
            )

    def description(self) -> dict[str, Any]:
        """Return the source's entry in the manifest."""
        entry: dict[str, Any] = {"name": self._job.source}
        if not self._files:
            entry |= {"subset": self._job.problem_set.subset, "split": self._job.problem_set.split}
        if self._rows.revision:
            entry["revision"] = self._rows.revision
        if not self._files:
            return entry | {"sha256": self._hash.hexdigest(), "hashed": "the rows read"}
        hashed = "the file" if len(self._files) == 1 else f"{len(self._files)} files"
        return entry | {"sha256": _sha256(self._files), "hashed": hashed}

    def _check_images(self, where: str, row: columns.Row) -> None:
        if self._loses_images and (column := unread_column(row)):
            self._loses_images = False
            words = f"{where}: the output won't have the images of {column}; give a --config with data.images=true"
            harmful(Harmful.UNSEEN_MEDIA, words)

    def _checked(self, where: str, row: columns.Row, number: int) -> Row:
        if isinstance(row, SkippedRow):
            raise UnusableRow(row.reason)
        problem, written = self._reader.read(where, row, self._job.problem_set.layout_of(row))
        texts, place = self._reader.compared(problem), self._rows.id_of(where)
        problem = problem.replaced(id=place, row={})
        dropped = self.checks.reason_to_drop(problem, texts, number)
        line = "" if dropped else encode_row({"id": columns.row_id_of(row) or place, **written})
        return Row(where, problem, texts, line, dropped)

    def _unusable_row(self, where: str, row: columns.Row, error: UnusableRow) -> Row:
        self.first_unusable = self.first_unusable or str(error)
        names = [name for name in self._job.problem_set.layout_of(row).problem if columns.has(row, name)]
        question = " ".join(str(columns.value_of(row, name)) for name in names)
        dropped = Dropped("unusable", recorded(self._job.source, where, error).reason)
        return Row(where, Problem(self._rows.id_of(where), question, "", ""), Compared(question), "", dropped)


def _split(job: Preparation, rows: Iterator[Row], outputs: dict[str, OutputFile], counts: Counts) -> None:
    """Write each row to the file of the training, the held-out or the dropped rows."""
    for row in rows:
        if row.dropped:
            counts.rows[row.dropped.reason] += 1
            outputs["dropped"].write({"where": row.where, **row.dropped._asdict(), "question": row.problem.text})
            continue
        kind = "eval" if job.eval_fraction and _draw(job.seed, row) < job.eval_fraction else "train"
        counts.rows[kind] += 1
        outputs[kind].write_line(_with_texts(row) if job.compares else row.line)


def _draw(seed: int, row: Row) -> float:
    """Return a number in [0, 1) from seed and problem alone, so a split stays when other rows come or go."""
    question, texts = row.problem.text, row.texts
    parts = (*texts.context, texts.system, *texts.images, *(texts.episode or {}).values())
    passages = [part for part in parts if part not in question]
    return stable_hash(seed, "split", canonical("\n".join([*passages, question]))) / 2**63


def _with_texts(row: Row) -> str:
    """Return a row's line behind its id and its texts, which it has until it has been compared. JSON has no tab."""
    return f"{msgspec.json.encode([row.problem.id, *row.texts]).decode()}\t{row.line}"


def _texts_in(line: str) -> tuple[str, Compared]:
    problem_id, *texts = msgspec.json.decode(line.partition("\t")[0])
    return problem_id, Compared(*texts)


def _decontaminated(
    job: Preparation,
    outputs: dict[str, OutputFile],
    evaluation: Contamination,
    counts: Counts,
    advance: Advance,
    held: ExitStack,
) -> dict[str, OutputFile]:
    """Return new files of the kept problems, without the contaminated ones.

    The held-out problems then count as evaluation problems for the training problems.
    """
    total, done = outputs["eval"].rows + outputs["train"].rows, 0
    written = chain(outputs["eval"].written(), outputs["train"].written())
    source = Source(_texts_in(line)[1] for line in islice(written, 0, None, total // SOME + 1))

    def find(lines: list[str]) -> list[Contaminant | None]:
        return [evaluation.find(_texts_in(line)[1], source) for line in lines]

    clean = {}
    for kind in ("eval", "train"):
        clean[kind] = held.enter_context(OutputFile(outputs[kind].path, outputs[kind].scratch_folder))
        held_out = []
        compared = mapped(find, blocks_of(outputs[kind].written(), len), lambda line: line.partition("\t")[0])
        for line, contaminant in held.enter_context(closing(compared)):
            done += 1
            advance("compared", done, done, total)
            if contaminant and (contaminant.is_copy or job.ngram):
                _drop_contaminated(line, kind, contaminant, outputs["dropped"], counts)
                continue
            counts.kept_overlapping += contaminant is not None
            clean[kind].write_line(line.partition("\t")[2])
            if kind == "eval":
                held_out.append(_texts_in(line))
        for problem_id, texts in held_out:
            evaluation.add(f"held out:{problem_id}", texts, source)
    return clean


def _drop_contaminated(line: str, kind: str, contaminant: Contaminant, dropped: OutputFile, counts: Counts) -> None:
    problem_id, texts = _texts_in(line)
    counts.rows[kind] -= 1
    counts.rows["contaminated"] += 1
    counts.contaminated[contaminant.id.partition(":")[0]] += 1
    entry = {"where": problem_id, "reason": "contaminated", "detail": str(contaminant), "question": texts.question}
    dropped.write(entry)


def _check_some_are_left(job: Preparation, counts: Counts, first_unusable: str) -> None:
    rows = counts.rows
    if rows["train"]:
        return
    fates = [f"{rows[reason]} {reason}" for reason in REASONS if rows[reason]]
    if rows["eval"]:
        fates.append(f"{rows['eval']} held out by --eval-fraction")
    message = f"{job.source}: of {rows['read']} rows none is left to train on ({', '.join(fates) or 'no rows'})"
    raise UserError(f"{message}; {first_unusable}" if first_unusable else message)


def _publish(job: Preparation, outputs: dict[str, OutputFile], source: SourceRows, counts: Counts) -> dict[str, Any]:
    """Write the manifest, give all files their names, and return the manifest."""
    kinds = ("train", "eval", "dropped") if job.eval_fraction else ("train", "dropped")
    files = [outputs[kind] for kind in kinds]
    manifest = _manifest(job, source, counts, files)
    outputs["manifest"].write_line(json.dumps(manifest, ensure_ascii=False, indent=2, default=str))
    outputs["manifest"].finish()
    for output in (*files, outputs["manifest"]):
        output.commit()
    return manifest


def _manifest(job: Preparation, source: SourceRows, counts: Counts, files: list[OutputFile]) -> dict[str, Any]:
    checks = source.checks
    difficulty = {"evaluation": str(job.evaluation), "pass_rate": job.pass_rate, "unmeasured": checks.measured[False]}
    return {
        "source": source.description(),
        "counts": dict(counts.rows),
        "duplicates_with_another_answer": checks.conflicts,
        "decontamination": {
            "ngram": job.ngram,
            "sets": checks.sets,
            "contaminated": dict(counts.contaminated),
            "kept_overlapping": counts.kept_overlapping,
        },
        "difficulty": difficulty if job.evaluation else None,
        "prompt": checks.prompt,
        "split": {"eval_fraction": job.eval_fraction, "seed": job.seed},
        "limit": job.limit,
        "layouts": [[" ".join(layout.problem), layout.answer, layout.rule] for layout in job.problem_set.layouts],
        "files": {file.path.name: {"rows": file.rows, "sha256": file.finish()} for file in files},
        "versions": {"python": platform.python_version(), **package_versions(("megarl", "transformers"))},
    }


def _sha256(files: list[Path]) -> str:
    """Return the hash of a file, or of the hashes of several files, in order."""
    hashes = [sha256(path) for path in files]
    return hashes[0] if len(hashes) == 1 else hashlib.sha256("".join(hashes).encode()).hexdigest()
