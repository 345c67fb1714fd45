"""Decide whether to keep a readable row: duplicates, difficulty, length of the prompt, and what it is compared with."""

from collections import Counter, defaultdict
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from pydantic import ValidationError

from megarl.commands.prepare_data.contamination import Contamination
from megarl.commands.prepare_data.pass_rates import Evaluated, read_pass_rates
from megarl.commands.prepare_data.preparation import Preparation
from megarl.commands.prepare_data.prepared_rows import RowReader
from megarl.config import DataConfig
from megarl.data.blocks import blocks_of, mapped
from megarl.data.chat.chat_models import is_instruct, needs_template
from megarl.data.chat.token_counts import is_overlong
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.data.copies import Compared, CopyIndex, Source
from megarl.data.decontamination import NGRAM, digest
from megarl.data.loading import load_problems
from megarl.data.problems import Problem
from megarl.data.prompts import encode_prompts, prompt_tokens
from megarl.models.storage.hub import download, is_hub_id
from megarl.runtime.files import sha256
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import accepting, collecting, warn
from megarl.samples.table import stored_answer
from megarl.types import UserError


class Dropped(NamedTuple):
    reason: str  # one of prepare.REASONS
    detail: str


class Row(NamedTuple):
    """A row that has been through the checks that depend on earlier rows."""

    where: str
    problem: Problem
    texts: Compared
    line: str  # of the output
    dropped: Dropped | None = None


class _Alike:
    """Evaluated problems that have one text, by the row numbers with which their ids end."""

    def __init__(self, problems: Sequence[Evaluated]) -> None:
        self._rate = _mean_rate(problems)
        self._by_number = defaultdict[str, list[Evaluated]](list)
        for problem in problems:
            self._by_number[problem.id.rpartition(":")[2]].append(problem)

    def rate_of(self, problem_id: str, number: int) -> float | None:
        """Return the pass rate of this row or, if it isn't among them, of all."""
        candidates = self._by_number.get(problem_id.rpartition(":")[2], [])
        own = [row for row in candidates if f"/{row.id}".endswith(f"/{problem_id}")]
        own = own or self._by_number.get(str(number), [])  # a named set numbers its rows
        return _mean_rate(own) if own else self._rate


def _by_answer(problems: Sequence[Evaluated]) -> dict[str | None, _Alike]:
    """Group problems by their ground truths. Under None are all of them."""
    groups = defaultdict[str | None, list[Evaluated]](list, {None: [*problems]})
    for problem in problems:
        groups[stored_answer(problem.answer)].append(problem)
    return {answer: _Alike(group) for answer, group in groups.items()}


def _mean_rate(problems: Sequence[Evaluated]) -> float | None:
    rates = [problem.rate for problem in problems if problem.rate is not None]
    return fmean(rates) if rates else None


class Checks:
    """The checks that a readable problem must pass, by itself and against the problems in `evaluation`.

    `sets` and `prompt` describe the checks for the manifest.
    """

    def __init__(self, job: Preparation, reader: RowReader) -> None:
        self._job, self._reader = job, reader
        self._data = job.prompts or DataConfig(train=job.source)
        self._earlier = CopyIndex()  # of the rows so far
        self.evaluation = Contamination(job.ngram or NGRAM)
        self._prompts, self._kept_rates = job.prompts, job.pass_rate
        self._rates = read_pass_rates(job.evaluation) if job.evaluation else None
        self._same_text: dict[bytes, dict[str | None, _Alike]] = {}  # `_rates`, indexed on demand
        self._tokenizer: Any = None
        self.conflicts = 0
        self.measured = Counter[bool]()  # the rows with and without a pass rate
        self.sets: dict[str, dict[str, Any]] = {}
        self.prompt: dict[str, Any] | None = None
        self._read_evaluation_sets(job)
        if job.tokenizer:
            self._read_tokenizer(job)

    def reason_to_drop(self, problem: Problem, texts: Compared, number: int) -> Dropped | None:
        """Return why the source's row with this number is dropped, apart from its tokens and any contamination."""
        if originals := next(self._earlier.find(texts), None):
            differs = originals[0].answer != texts.answer
            self.conflicts += differs
            return Dropped("duplicate", "of an earlier row" + (", with another answer" if differs else ""))
        self._earlier.add("", "", texts)
        if self._rates is not None:
            rate, (least, most) = self._pass_rate(problem, number), self._kept_rates
            self.measured[rate is not None] += 1
            if rate is not None and not least <= rate <= most:
                return Dropped("difficulty", f"pass rate {rate:.2f}")
        if self._tokenizer and self._prompts and is_overlong(problem.text, self._prompts.max_prompt_tokens):
            return Dropped("too_long", f"{len(problem.text)} characters")
        return None

    def measured_rows(self, rows: Iterator[Row]) -> Generator[Row]:
        """Yield the rows, of which those whose prompts have too many tokens are dropped."""
        if not self._tokenizer:
            yield from rows
            return
        blocks = blocks_of(rows, lambda row: len(row.line) + len(row.problem.text) + len(row.problem.answer))
        with closing(mapped(self._excesses, blocks, lambda row: None if row.dropped else row.problem)) as measured:
            for row, excess in measured:
                yield row._replace(dropped=Dropped("too_long", excess)) if excess else row

    def _excesses(self, problems: list[Problem | None]) -> list[str]:
        assert self._prompts
        kept, limit = [*filter(None, problems)], self._prompts.max_prompt_tokens
        counts = iter(prompt_tokens(self._prompts, self._tokenizer, kept, None).tolist() if kept else ())
        lengths = [next(counts) if problem else 0 for problem in problems]
        return [f"{tokens} tokens" if tokens > limit else "" for tokens in lengths]

    def _pass_rate(self, problem: Problem, number: int) -> float | None:
        """Return the pass rate of the evaluated problems with this text: of this row, else of those with its answer."""
        text = digest(problem.text)
        if text not in self._same_text:
            self._same_text[text] = _by_answer((self._rates or {}).get(text, []))
        groups = self._same_text[text]
        return (groups.get(stored_answer(problem.answer)) or groups[None]).rate_of(problem.id, number)

    def _read_evaluation_sets(self, job: Preparation) -> None:
        if not job.decontaminate:
            return
        changes: dict[str, Any] = {"eval": list(job.decontaminate), "eval_limit": None}
        changes |= {"answer_key": None, "auto_format": False, "options_key": None}  # `compared` reads the columns
        changes |= {"prompt_template": "{problem}", "system_prompt": None}
        try:
            data = DataConfig.model_validate(self._data.model_dump() | changes)
        except ValidationError as error:
            raise UserError(f"--decontaminate: {error.errors()[0]['ctx']['error']}") from None
        with accepting(Harmful), collecting() as findings:  # only their texts are compared
            problems = load_problems(data, "eval")
        for finding in findings:
            if finding.key != "data.prompt_template":
                warn(ADVICE, finding.message, finding.key)
        files = {chosen.name: Path(chosen.source) for chosen in data.eval_sets}
        for name, rows in problems.by_source().items():
            path = files[name]
            self.sets[name] = {
                "source": str(path),
                "problems": len(rows),
                "sha256": sha256(path) if path.is_file() else None,
            }
            texts = {problem.id: self._reader.compared(problem) for problem in problems[rows.start : rows.stop]}
            source = Source(texts.values())
            for problem_id, compared in texts.items():
                self.evaluation.add(problem_id, compared, source)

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
