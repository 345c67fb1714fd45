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
import sys
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from itertools import chain, groupby, islice
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import msgspec
from pydantic import ValidationError

from megarl.commands.prepare_data.prepared_rows import RowReader
from megarl.config import DataConfig, RewardConfig
from megarl.config.environment import EnvironmentConfig
from megarl.data.benchmarks import MissingColumn, ProblemSet, UnusableRow
from megarl.data.blocks import blocks_of, mapped
from megarl.data.chat.chat_models import is_instruct, needs_template
from megarl.data.chat.conversations import Turn
from megarl.data.chat.token_counts import is_overlong
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.data.checks.shown import shown_text
from megarl.data.checks.unusable import FIRST_ROWS, recorded
from megarl.data.columns import has, row_id_of, value_of
from megarl.data.decontamination import FEWEST, NGRAM, EvaluationProblems, Instructions, Match, canonical, digest
from megarl.data.images import unread_column
from megarl.data.loading import load_problems
from megarl.data.problems import Problem, Problems
from megarl.data.prompts import encode_prompts, prompt_tokens, stable_hash
from megarl.data.readers.folders import files_of, is_file_name
from megarl.data.readers.limits import SkippedRow
from megarl.data.sources import Rows
from megarl.models.storage.hub import download, is_hub_id
from megarl.runtime.files import sha256, writing
from megarl.runtime.libraries.versions import package_versions
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import accepting, findings_of, harmful, warn
from megarl.runtime.storage.outputs import publish, scratch
from megarl.samples.reader import evaluation_file, read_samples
from megarl.samples.table import stored_answer
from megarl.types import UserError

ELSEWHERE = "or name another --out"
SOME = 10_000  # rows that are searched for instructions that many of them share
REASONS = ("unusable", "duplicate", "difficulty", "too_long", "contaminated")
_encode = json.JSONEncoder(ensure_ascii=False, default=str).encode
Advance = Callable[[str, int, int, int | None], None]  # called with (stage, rows so far, progress, its total or None)


@dataclass(frozen=True)
class Preparation:
    """What to prepare from which source."""

    source: str
    out: Path
    problem_set: ProblemSet  # its layouts; for a source on the hub also subset and split
    limit: int | None = None  # rows to read
    decontaminate: tuple[str, ...] = ()  # evaluation sets, named as in data.eval
    ngram: int = NGRAM
    evaluation: Path | None = None  # folder of a megarl eval on the same problems
    pass_rate: tuple[float, float] = (0.01, 0.99)  # a problem is dropped if its pass rate there is outside this
    eval_fraction: float = 0.0
    seed: int = 0
    prompts: DataConfig | None = None  # template and length limit of prompts; None: no prompt is too long
    tokenizer: str | None = None
    reward: RewardConfig | None = None  # that rows are checked against; None: math, or code for rows without answers
    keeps_all_columns: bool = False  # a function of the user's may read any
    environment: EnvironmentConfig | None = None

    def beside(self, kind: str) -> Path:
        return self.out.with_suffix(f".{kind}")

    @property
    def files(self) -> dict[str, Path]:
        return {
            "train": self.out,
            "eval": self.beside("eval.jsonl"),
            "dropped": self.beside("dropped.jsonl"),
            "manifest": self.beside("manifest.json"),
        }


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
    checks = _Checks(job, reader)
    compares = bool(job.decontaminate or job.eval_fraction)  # rows are then written twice, first with their texts
    counts: Counter[str] = Counter(dict.fromkeys(("read", *REASONS, "train", "eval"), 0))
    first_unusable = ""

    def read() -> Iterator[_Row]:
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
                problem, texts = Problem(place, question, "", ""), _Texts([], question, [])
                reason, detail = "unusable", recorded(job.source, where, error).reason
            line = "" if reason else _encode({"id": row_id_of(row) or place, **columns})
            yield _Row(where, problem, texts, line, reason, detail)

    with ExitStack() as stack:
        with writing(job.out.parent, ELSEWHERE):
            scratch_folder = stack.enter_context(scratch(job.out.parent, job.out.name))
        outputs = {name: stack.enter_context(_Output(path, scratch_folder)) for name, path in job.files.items()}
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


def _asked(question: str | Sequence[Turn]) -> str:
    """Return the text that is compared with evaluation problems: of a conversation, the user's messages."""
    return question if isinstance(question, str) else "\n".join(t["content"] for t in question if t["role"] == "user")


class _Texts(NamedTuple):
    """What is compared of a problem."""

    passages: list[str]
    question: str
    additions: list[str]  # its options, or its starter code

    @property
    def digest(self) -> bytes:
        return digest("\n".join([*self.passages, self.question, *self.additions]))


class _Row(NamedTuple):
    """A row that has been through the checks that depend on earlier rows."""

    where: str
    problem: Problem
    texts: _Texts
    line: str  # of the output
    reason: str | None  # to drop it, and the evidence
    detail: str


def _compared(line: str) -> tuple[str, _Texts]:
    """Return the id and the texts with which a line begins until it has been compared. JSON has no tab."""
    where, *texts = msgspec.json.decode(line.partition("\t")[0])
    return where, _Texts(*texts)


class _Source:
    """What the problems of one source have in common, which therefore is no part of any."""

    def __init__(self, problems: Iterable[_Texts]) -> None:
        problems = [*problems]
        counts = Counter(part for texts in problems for part in {*texts.passages, *texts.additions})
        self._usual = {part for part, count in counts.items() if count >= FEWEST and count * 2 > len(problems)}
        self.instructions = Instructions(map(self.whole, problems))

    def whole(self, texts: _Texts) -> str:
        if not (texts.passages or texts.additions):
            return texts.question
        passages, additions = (
            [part for part in parts if part not in self._usual] for parts in (texts.passages, texts.additions)
        )
        return "\n".join([*passages, texts.question, *additions])


class _Contamination:
    """Finds evaluation problems by their whole texts, or by their questions if only one of the two has more."""

    def __init__(self, ngram: int) -> None:
        self._whole, self._of_longer = EvaluationProblems(ngram), EvaluationProblems(ngram)
        self._bare = EvaluationProblems(sys.maxsize)  # only the same text: `_whole` has their n-grams
        self._copies: dict[bytes, str] = {}  # with the parts that are usual in one of two sources

    def add(self, problem: str, texts: _Texts, source: _Source) -> None:
        whole = source.whole(texts)
        self._copies.setdefault(texts.digest, problem)
        self._whole.add(problem, whole, source.instructions)
        questions = self._bare if whole == texts.question else self._of_longer
        questions.add(problem, texts.question, source.instructions)

    def find(self, texts: _Texts, source: _Source) -> Match | None:
        if problem := self._copies.get(texts.digest):
            return Match(problem, "same text")
        whole = source.whole(texts)
        questions = self._of_longer if whole == texts.question else self._bare
        match = self._whole.find(whole, source.instructions)
        return questions.find(texts.question, source.instructions) if questions and not match else match


def _drop_contaminated(
    outputs: dict[str, _Output], stack: ExitStack, checks: _Checks, counts: Counter[str], advance: Advance | None
) -> None:
    """Rewrite the kept problems without those that overlap with an evaluation problem.

    The held-out problems then count as evaluation problems for the training problems.
    """
    kept = {kind: outputs[kind] for kind in ("eval", "train")}
    every, compared = sum(output.rows for output in kept.values()), 0
    written = chain.from_iterable(output.written() for output in kept.values())
    source = _Source(_compared(line)[1] for line in islice(written, 0, None, every // SOME + 1))

    def find(lines: list[str]) -> list[Match | None]:
        return [checks.evaluation.find(_compared(line)[1], source) for line in lines]

    for kind, output in kept.items():
        outputs[kind] = stack.enter_context(_Output(output.path, output.scratch_folder))
        held_out: dict[str, _Texts] = {}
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


class _Checks:
    """The checks that a readable problem must pass, by itself and against the problems in `evaluation`.

    `sets` and `prompt` describe the checks for the manifest.
    """

    def __init__(self, job: Preparation, reader: RowReader) -> None:
        self._job, self._reader = job, reader
        self._data = job.prompts or DataConfig(train=job.source)
        self._answers: dict[bytes, bytes] = {}  # hash of a problem -> hash of its answer
        self.evaluation = _Contamination(job.ngram)
        self._prompts, self._kept_rates = job.prompts, job.pass_rate
        self._rates = _pass_rates(job.evaluation) if job.evaluation else None
        self._tokenizer: Any = None
        self.conflicts = 0
        self.measured = Counter[bool]()  # the rows with and without a pass rate
        self.contaminated: Counter[str] = Counter()
        self.sets: dict[str, dict[str, Any]] = {}
        self.prompt: dict[str, Any] | None = None
        self._read_evaluation_sets(job)
        if job.tokenizer:
            self._read_tokenizer(job)

    def texts_of(self, problem: Problem, completed: Problem) -> _Texts:
        question = _asked(problem.turns or problem.text)
        added = _asked(completed.turns or completed.text).removeprefix(question.rstrip()).strip()
        return _Texts(self._reader.passages(problem), question, self._reader.options(problem) or [added] * bool(added))

    def reason_to_drop(self, problem: Problem, texts: _Texts, number: int) -> tuple[str | None, str]:
        """Return one of REASONS and the evidence for it, or None and an empty string for a problem to keep."""
        options = texts.additions if self._job.reward is None else []  # a template may yet show them
        read = "\0".join([shown_text(self._data, problem), *texts.passages, *options])
        key, answer_key = digest(read), digest(problem.answer)[:8]
        if key in self._answers:
            differs = self._answers[key] != answer_key
            self.conflicts += differs
            return "duplicate", "of an earlier row" + (", with another answer" if differs else "")
        self._answers[key] = answer_key
        if self._rates is not None:
            rate, (least, most) = self._pass_rate(problem, number), self._kept_rates
            self.measured[rate is not None] += 1
            if rate is not None and not least <= rate <= most:
                return "difficulty", f"pass rate {rate:.2f}"
        if self._tokenizer and self._prompts and is_overlong(problem.text, self._prompts.max_prompt_tokens):
            return "too_long", f"{len(problem.text)} characters"
        return None, ""

    def with_excess(self, rows: Iterator[_Row]) -> Generator[tuple[_Row, str]]:
        """Yield each row with the length of its prompt if it is kept so far and that is too long, else with ""."""
        if not self._tokenizer:
            return ((row, "") for row in rows)
        blocks = blocks_of(rows, lambda row: len(row.line) + len(row.problem.text) + len(row.problem.answer))
        return mapped(self._excesses, blocks, lambda row: None if row.reason else row.problem)

    def _excesses(self, problems: list[Problem | None]) -> list[str]:
        assert self._prompts
        kept, limit = [*filter(None, problems)], self._prompts.max_prompt_tokens
        counts = iter(prompt_tokens(self._prompts, self._tokenizer, kept, None).tolist() if kept else ())
        lengths = [next(counts) if problem else 0 for problem in problems]
        return [f"{tokens} tokens" if tokens > limit else "" for tokens in lengths]

    def _pass_rate(self, problem: Problem, number: int) -> float | None:
        """Return the pass rate of the evaluated problems with this text: of this row, else of those with its answer."""
        candidates = (self._rates or {}).get(digest(problem.text), [])
        alike = [row for row in candidates if stored_answer(row.answer) == stored_answer(problem.answer)] or candidates
        own = [row for row in alike if row.id.endswith(f"/{problem.id}") or row.id == problem.id]
        own = own or [row for row in alike if row.id.endswith(f":{number}")]  # a named set numbers its rows
        rates = [row.rate for row in own or alike if row.rate is not None]
        return fmean(rates) if rates else None

    def _read_evaluation_sets(self, job: Preparation) -> None:
        if not job.decontaminate:
            return
        changes: dict[str, Any] = {"eval": list(job.decontaminate), "eval_limit": None}
        changes |= {"answer_key": None, "auto_format": False, "options_key": None}  # `texts_of` reads the columns
        changes |= {"prompt_template": "{problem}", "system_prompt": None}
        try:
            data = DataConfig.model_validate(self._data.model_dump() | changes)
        except ValidationError as error:
            raise UserError(f"--decontaminate: {error.errors()[0]['ctx']['error']}") from None
        files = {chosen.name: Path(chosen.source) for chosen in data.eval_sets}
        texts = defaultdict(list)
        loaded: list[Problems] = []
        with accepting(Harmful):  # only their texts are compared
            findings = findings_of(lambda: loaded.append(load_problems(data, "eval")))
        for finding in findings:
            if finding.key != "data.prompt_template":
                warn(ADVICE, finding.message, finding.key)
        for problem in (problems := loaded[0]):
            texts[problem.source].append(self.texts_of(problem, problem))
        sources = {source: _Source(of_source) for source, of_source in texts.items()}
        for problem in problems:
            if problem.source not in self.sets:
                path = files[problem.source]
                self.sets[problem.source] = {
                    "source": str(path),
                    "problems": 0,
                    "sha256": sha256(path) if path.is_file() else None,
                }
            self.sets[problem.source]["problems"] += 1
            self.evaluation.add(problem.id, self.texts_of(problem, problem), sources[problem.source])

    def _read_tokenizer(self, job: Preparation) -> None:
        assert job.tokenizer and self._prompts
        folder = download(job.tokenizer, "--tokenizer ", weights=False) if is_hub_id(job.tokenizer) else job.tokenizer
        self._tokenizer = load_tokenizer(folder, setting="--tokenizer ")
        if self._prompts.chat_template is None:
            has_template = is_instruct(self._prompts, str(folder), self._tokenizer)
            self._prompts = self._prompts.model_copy(
                update={"chat_template": needs_template(self._prompts) or has_template}
            )
        encode_prompts(self._prompts, ["1"], self._tokenizer)  # raises if the chat template is missing
        keys = ("prompt_template", "system_prompt", "chat_template", "max_prompt_tokens")
        self.prompt = {"tokenizer": job.tokenizer, **{key: getattr(self._prompts, key) for key in keys}}


class _Evaluated(NamedTuple):
    id: str
    answer: str
    rate: float | None  # the share of correct samples among those with a verdict


def _pass_rates(evaluation: Path) -> dict[bytes, list[_Evaluated]]:
    """Read an evaluation: the hash of a text -> the problems that have it."""
    file, rates = evaluation_file(evaluation), defaultdict(list)
    try:
        for (_, prompt_id), samples in groupby(read_samples(file), lambda row: (row.set, row.prompt_id)):
            first, *others = samples
            judged = [row.correct for row in (first, *others) if row.is_judged]
            rates[digest(first.prompt)].append(_Evaluated(prompt_id, first.answer, fmean(judged) if judged else None))
    except OSError as error:
        raise UserError(
            f"--evaluation {evaluation}: {file.path} can't be read ({error.strerror}); name a megarl eval's run.dir"
        ) from None
    return rates


class _Output:
    """A JSONL file that appears whole, by `commit`, or not at all: an exception removes even a committed file.

    Raises UserError if the file can't be written.
    """

    def __init__(self, path: Path, scratch_folder: Path) -> None:
        self.path, self.scratch_folder, self.rows = path, scratch_folder, 0
        self._partial = scratch_folder / f"{uuid.uuid4().hex}.partial"
        self._hash = hashlib.sha256()
        self._committed = False

    def write(self, row: dict[str, Any]) -> None:
        self.write_line(_encode(row))

    def write_line(self, text: str) -> None:
        line = f"{text}\n".encode()
        try:
            self._file.write(line)
        except OSError:
            with writing(self.path, ELSEWHERE):  # entered only now: that takes longer than a write
                raise
        self._hash.update(line)
        self.rows += 1

    def written(self) -> Iterator[str]:
        """Yield the lines written so far."""
        self.finish()
        with self._partial.open(encoding="utf-8") as file:
            yield from (line[:-1] for line in file)

    def finish(self) -> str:
        """Finish the file on disk; return the hash of all its rows."""
        with writing(self.path, ELSEWHERE):
            self._file.flush()
            os.fsync(self._file.fileno())  # before it is read back, and before any of the files is published
        return self._hash.hexdigest()

    def commit(self) -> None:
        if os.path.lexists(self.path):
            raise UserError(f"{self.path} exists; name another --out")
        with writing(self.path, ELSEWHERE):
            self._file.close()
            self._committed = True
            publish(self._partial, self.path, replace=True)

    def __enter__(self) -> _Output:
        with writing(self.path, ELSEWHERE):
            self._file = self._partial.open("wb")
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        with suppress(OSError):  # on a full disk, close still fails to write the rest
            self._file.close()
        if kind and self._committed:
            self.path.unlink(missing_ok=True)


def _sha256(files: list[Path]) -> str:
    """Return the hash of a file, or of the hashes of several files, in order."""
    hashes = [sha256(path) for path in files]
    return hashes[0] if len(hashes) == 1 else hashlib.sha256("".join(hashes).encode()).hexdigest()


def _draw(seed: int, question: str, texts: _Texts) -> float:
    """Return a number in [0, 1) from seed and problem alone, so a split stays when other rows come or go."""
    drawn = "\n".join([*(passage for passage in texts.passages if passage not in question), question])
    return stable_hash(seed, "split", canonical(drawn)) / 2**63
