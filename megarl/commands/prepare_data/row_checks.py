"""Decide whether to keep a readable row: duplicates, difficulty, length of the prompt, and what it is compared with."""

from collections import Counter, defaultdict
from collections.abc import Generator, Iterator, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from pydantic import ValidationError

from megarl.commands.prepare_data.contamination import Contamination, Source, Texts
from megarl.commands.prepare_data.pass_rates import read_pass_rates
from megarl.commands.prepare_data.preparation import Preparation
from megarl.commands.prepare_data.prepared_rows import RowReader
from megarl.config import DataConfig
from megarl.data.blocks import blocks_of, mapped
from megarl.data.chat.chat_models import is_instruct, needs_template
from megarl.data.chat.conversations import Turn
from megarl.data.chat.token_counts import is_overlong
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.data.checks.shown import shown_text
from megarl.data.decontamination import digest
from megarl.data.loading import load_problems
from megarl.data.problems import Problem, Problems
from megarl.data.prompts import encode_prompts, prompt_tokens
from megarl.models.storage.hub import download, is_hub_id
from megarl.runtime.files import sha256
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import accepting, findings_of, warn
from megarl.samples.table import stored_answer
from megarl.types import UserError


class Row(NamedTuple):
    """A row that has been through the checks that depend on earlier rows."""

    where: str
    problem: Problem
    texts: Texts
    line: str  # of the output
    reason: str | None  # to drop it, and the evidence
    detail: str


class Checks:
    """The checks that a readable problem must pass, by itself and against the problems in `evaluation`.

    `sets` and `prompt` describe the checks for the manifest.
    """

    def __init__(self, job: Preparation, reader: RowReader) -> None:
        self._job, self._reader = job, reader
        self._data = job.prompts or DataConfig(train=job.source)
        self._answers: dict[bytes, bytes] = {}  # hash of a problem -> hash of its answer
        self.evaluation = Contamination(job.ngram)
        self._prompts, self._kept_rates = job.prompts, job.pass_rate
        self._rates = read_pass_rates(job.evaluation) if job.evaluation else None
        self._tokenizer: Any = None
        self.conflicts = 0
        self.measured = Counter[bool]()  # the rows with and without a pass rate
        self.contaminated: Counter[str] = Counter()
        self.sets: dict[str, dict[str, Any]] = {}
        self.prompt: dict[str, Any] | None = None
        self._read_evaluation_sets(job)
        if job.tokenizer:
            self._read_tokenizer(job)

    def texts_of(self, problem: Problem, completed: Problem) -> Texts:
        question = _asked(problem.turns or problem.text)
        added = _asked(completed.turns or completed.text).removeprefix(question.rstrip()).strip()
        return Texts(self._reader.passages(problem), question, self._reader.options(problem) or [added] * bool(added))

    def reason_to_drop(self, problem: Problem, texts: Texts, number: int) -> tuple[str | None, str]:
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

    def with_excess(self, rows: Iterator[Row]) -> Generator[tuple[Row, str]]:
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
        sources = {source: Source(of_source) for source, of_source in texts.items()}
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


def _asked(question: str | Sequence[Turn]) -> str:
    """Return the text that is compared with evaluation problems: of a conversation, the user's messages."""
    return question if isinstance(question, str) else "\n".join(t["content"] for t in question if t["role"] == "user")
