"""When two problems are the same. Every command that looks for copies does it here, in time linear in the rows.

A problem is a copy of another if all of these hold:

- Their questions are the same but for spacing, case, punctuation, LaTeX typesetting and a source's instructions.
- They have the same images, and the same context if both have one: passages, options in any order, tools and history.
- They are the same episode: any columns from which the user's code makes one agree.
- Their answers don't contradict each other. Only a word-for-word copy of a question with one answer may have any other.
"""

import hashlib
import json
import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import chain
from typing import Any, NamedTuple

from megarl.data.checks.options import lettered
from megarl.data.placeholders import LETTERED
from megarl.data.problems import Problem
from megarl.rewards.choices import LETTERS
from megarl.rewards.code.signatures import STARTER
from megarl.rewards.math import fast_verdict, reference_answer

INSTRUCTION_WORDS = 5  # at least: a shorter sentence may be part of many problems
OFTEN, FEWEST = 0.01, 3  # an instruction is in at least this share of a source's questions, and in this many
GRADED_ANSWERS = 4  # up to so many answers to one question are compared by the math grader; more, only as texts
LONGEST_ANSWER = 200  # characters; a longer one is a worked solution, which any copy may word differently
_NO_CONTEXT, _USUAL_CONTEXT, _SOME_CONTEXT = "", "usual", "some"  # stand for a problem's context in an index's keys

_POWERS = {ord(power): f"^{digit}" for digit, power in enumerate("⁰¹²³⁴⁵⁶⁷⁸⁹")}
_PUNCTUATION = re.compile(r"[.,;:?](?<=[\w$)}].)(?=\s|\Z|\$|\\[])])| \?\Z")
_TYPESETTING = re.compile(
    r"\\(?:(?:left|right|[bB]igg?[lr]?|displaystyle|(?:text|math)(?:bf|it|rm)?|mbox|operatorname|q?quad)(?![a-z])"
    r"|[(),;:! \[\]])"
)
_SYNONYM = re.compile(r"\\(?:[dtc](frac)|[dt](binom)|[cl](dots)|(le|ge|ne)q(?:slant)?|(cdot|times))(?![a-z])")
_BRACED = re.compile(r"\{\s*(\\?\w+)\s*\}")
_BETWEEN_DIGITS = re.compile(r"(?<=[0-9])\s+(?=[0-9])")  # the only space that counts: 1 1/2 isn't 11/2
_INTEGER = re.compile(r"0*([0-9]+)(?:\.0*)?")
_SENTENCE_END = re.compile(r"(?<=[.?!:])\s+|\s*\n\s*")
_HOW_TO_ANSWER = re.compile(r"(?i)(?:boxed|####|<think>|\b(?:answer|reasoning|step.by.step)\b)(?!.*\?\Z)")
_NOT_DIGITS = bytes(set(range(256)) - set(b"0123456789"))
_SYMBOLS = {"≤": r"\le ", "≥": r"\ge ", "≠": r"\ne ", "×": r"\times ", "·": r"\cdot ", "π": r"\pi ", "−": "-", "’": "'"}
_SPELLINGS = _POWERS | {ord(symbol): spelling for symbol, spelling in _SYMBOLS.items()}


class Compared(NamedTuple):
    """What is compared of a problem. It is made of JSON values."""

    question: str  # the user's messages
    system: str = ""  # the system message
    context: Sequence[str] = ()  # all else that the policy reads
    images: Sequence[str] = ()  # their digests
    answer: str = ""  # empty if it has none that could tell it from another problem
    episode: Mapping[str, str] | None = None  # digests of the columns that make its episode; None: no code reads any


def compared(
    problem: Problem, episode: Mapping[str, Any] | None = None, passages: Iterable[str] = (), has_answer: bool = True
) -> Compared:
    """Return what is compared of a problem, with the columns of its `episode`, and further `passages` of its prompt."""
    turns = problem.turns or ({"role": "user", "content": problem.text},)
    question = "\n".join(turn["content"] for turn in turns if turn["role"] == "user")
    system = "\n".join(turn["content"] for turn in turns if turn["role"] == "system")
    context = [text for name, text in problem.fields.items() if not (problem.options and name.endswith(LETTERED))]
    context += passages
    for turn in turns:
        if turn["role"] not in ("user", "system"):
            context += [turn["content"], _digest_of_value(turn.get("tool_calls"))]
    context.append(_digest_of_value(problem.tools))
    # The options and the starter code that megarl has appended are context, which another set's copy may lack.
    if problem.options:
        question = question.partition(f"\n\n{lettered(problem.options)}")[0]
    question, _, starter = question.partition(STARTER.partition("{}")[0])
    context += [*sorted(problem.options), starter]
    return Compared(
        question=question.strip(),
        system=system.strip(),
        context=[text for text in context if text.strip()],
        images=[image.digest for image in problem.images],
        answer=_answer_of(problem) if has_answer else "",
        episode=None if episode is None else {name: _digest_of_value([value]) for name, value in episode.items()},
    )


def _answer_of(problem: Problem) -> str:
    """Return the ground truth; for a letter, its option's text, since copies may shuffle the options."""
    answer = problem.answer.strip()
    if problem.options:
        return dict(zip(LETTERS, problem.options, strict=False)).get(answer, "")
    if len(answer) > LONGEST_ANSWER:
        return ""
    return integer[1] if (integer := _INTEGER.fullmatch(answer)) else answer


def _digest_of_value(value: Any) -> str:
    if not value:
        return ""
    return hashlib.blake2b(json.dumps(value, sort_keys=True, default=str).encode(), digest_size=8).hexdigest()


def plain(text: str) -> str:
    """Return the text in lower case, with one spelling of each character."""
    if text.isascii():
        return text.lower()
    return unicodedata.normalize("NFKC", text.translate(_SPELLINGS)).casefold()


@lru_cache(maxsize=16)  # a row is looked up and then added
def normal_form(text: str) -> str:
    """Return a text that is equal for all spellings of a question. Operators and the order of words count."""
    text = _PUNCTUATION.sub("", plain(text))
    if "\\" in text:
        text = _SYNONYM.sub(_usual_command, _TYPESETTING.sub("", text))
    if "{" in text:
        text = _BRACED.sub(r"\1", text)
    text = _BETWEEN_DIGITS.sub("S", text.replace("$", "").replace("~", " "))  # no other capital is left
    return "".join(text.split())


def _usual_command(match: re.Match[str]) -> str:
    return "\\times" if match[5] else f"\\{match[match.lastindex or 0]}"


class Source:
    """What many problems of one source have in common, and what is therefore no part of any of them."""

    def __init__(self, problems: Iterable[Compared] = ()) -> None:
        problems = [*problems]
        questions = {problem.question for problem in problems}
        counts = Counter(chain.from_iterable({*_sentences(question)} for question in questions))
        least = max(OFTEN * len(questions), FEWEST)
        common = (sentence for sentence, count in counts.items() if count >= least)
        self._common = {sentence for sentence in common if len(sentence.split()) >= INSTRUCTION_WORDS}
        self._instructions = {sentence for sentence in self._common if _HOW_TO_ANSWER.search(sentence)}
        systems = Counter(problem.system for problem in problems)
        self._usual_systems = {text for text, count in systems.items() if count >= FEWEST and 2 * count > len(problems)}

    def without_instructions(self, question: str) -> str:
        """Return the question without the common sentences that say how to answer."""
        return _without(question, self._instructions)

    def without_common(self, question: str) -> str:
        """Return the question without any common sentence, although those may be what it asks."""
        return _without(question, self._common)

    def has_usual_context(self, problem: Compared) -> bool:
        return not problem.context and problem.system in self._usual_systems


def _without(text: str, sentences: set[str]) -> str:
    if not sentences:
        return text
    return " ".join(sentence for sentence in _sentences(text) if sentence not in sentences) or text


@lru_cache(maxsize=2)
def _sentences(text: str) -> list[str]:
    return _SENTENCE_END.split(text)


class Original(NamedTuple):
    id: str
    source: str
    wording: bytes  # a digest of its texts as they are written
    answer: str
    episode: Mapping[str, str]


@dataclass
class _SamePrompt:
    """The problems that share a question and a context, by the names of their episodes' columns."""

    originals: dict[frozenset[str], list[Original]] = field(default_factory=dict)
    # (those names, the names that are compared) -> their values -> an answer -> the problems that have it
    _tables: dict[tuple[frozenset[str], tuple[str, ...]], dict[tuple[str, ...], dict[str, list[Original]]]] = field(
        default_factory=dict
    )

    def add(self, original: Original) -> None:
        own = frozenset(original.episode)
        self.originals.setdefault(own, []).append(original)
        for (names, shared), table in self._tables.items():
            if names == own:
                _enter(table, shared, original)

    def of_episode(self, episode: Mapping[str, str]) -> Iterator[dict[str, list[Original]]]:
        """Yield, by their answers, the problems that agree with an episode in the columns that both have."""
        for names, originals in self.originals.items():
            shared = tuple(sorted(names & episode.keys()))
            if (names, shared) not in self._tables:
                table = self._tables[names, shared] = {}
                for original in originals:
                    _enter(table, shared, original)
            if by_answer := self._tables[names, shared].get(tuple(episode[name] for name in shared)):
                yield by_answer


def _enter(
    table: dict[tuple[str, ...], dict[str, list[Original]]], columns: tuple[str, ...], original: Original
) -> None:
    values = tuple(original.episode[name] for name in columns)
    table.setdefault(values, {}).setdefault(original.answer, []).append(original)


class CopyIndex:
    """Finds the problems that another is a copy of. It keeps a few digests of each, and not its text."""

    def __init__(self) -> None:
        self._by_key: dict[bytes, Original | _SamePrompt] = {}  # most prompts have one problem
        self._digits: set[int] = set()  # hashes of the questions' digits, which rule most other questions out

    def add(self, problem_id: str, source_name: str, problem: Compared, source: Source | None = None) -> None:
        """Add a problem. Without its `source`, only a problem with the same instructions and context is its copy."""
        original = Original(problem_id, source_name, _wording(problem), problem.answer, problem.episode or {})
        contexts = [_context_of(problem)]
        if source and contexts != [_NO_CONTEXT]:
            contexts.append(_SOME_CONTEXT)
        if source and source.has_usual_context(problem):
            contexts.append(_USUAL_CONTEXT)
        questions = {(problem.question, False)}
        if source:
            questions.add((source.without_instructions(problem.question), False))
            questions.add((source.without_common(problem.question), True))
        self._digits.update(_digits(question) for question, _ in questions)
        for key in {_key(problem, *question, context) for question in questions for context in contexts}:
            self._add(key, original)

    def _add(self, key: bytes, original: Original) -> None:
        entry = self._by_key.setdefault(key, original)
        if entry is original:
            return
        if isinstance(entry, Original):
            first, entry = entry, _SamePrompt()
            entry.add(first)
            self._by_key[key] = entry
        entry.add(original)

    def find(self, problem: Compared, source: Source | None = None) -> Iterator[Sequence[Original]]:
        """Yield groups of the problems that this one is a copy of. A group is the same whenever it is found."""
        for key in self._keys(problem, source):
            entry = self._by_key.get(key)
            if isinstance(entry, Original):
                single, entry = entry, _SamePrompt()
                entry.add(single)
            for by_answer in entry.of_episode(problem.episode or {}) if entry else ():
                yield from (by_answer[answer] for answer in _fitting_answers(problem, by_answer))

    def _keys(self, problem: Compared, source: Source | None) -> list[bytes]:
        questions = [(problem.question, False)]
        if source:
            whole = dict.fromkeys([problem.question, source.without_instructions(problem.question)])
            questions = [(text, is_bare) for text in whole for is_bare in (False, True)]
            # Not among other bare questions: in templated data, the common sentences may be all that differs.
            questions.append((source.without_common(problem.question), False))
        possible = {text for text, _ in questions if _digits(text) in self._digits}
        if not possible:
            return []
        contexts = [_context_of(problem)]
        if source:
            contexts.append(_SOME_CONTEXT if contexts == [_NO_CONTEXT] else _NO_CONTEXT)
        if source and source.has_usual_context(problem):
            contexts.append(_USUAL_CONTEXT)
        questions = [question for question in dict.fromkeys(questions) if question[0] in possible]
        return [_key(problem, *question, context) for context in contexts for question in questions]


def _fitting_answers(problem: Compared, by_answer: Mapping[str, Sequence[Original]]) -> Collection[str]:
    """Return those of a prompt's answers with which it is the same problem."""
    if len(by_answer) == 1 and problem.episode is None:
        ((answer, originals),) = by_answer.items()
        if originals[0].wording == _wording(problem):
            return [answer]
    if len(by_answer) > GRADED_ANSWERS and problem.answer:
        return [answer for answer in (problem.answer, "") if answer in by_answer]
    answers = [*by_answer] if len(by_answer) <= GRADED_ANSWERS else [next(iter(by_answer))]
    return [answer for answer in answers if not _contradict(problem.answer, answer)]


@lru_cache(maxsize=1 << 14)
def _contradict(first: str, second: str) -> bool:
    """Return whether two answers are known to differ in more than their spelling."""
    if first == second or not first or not second:
        return False
    if first.isdecimal() and second.isdecimal():
        return True
    verdicts = {fast_verdict(reference_answer(first), second), fast_verdict(reference_answer(second), first)}
    return False in verdicts and True not in verdicts


def _context_of(problem: Compared) -> str:
    parts = [normal_form(text) for text in (problem.system, *problem.context) if text]
    return "".join(f"{part}\n" for part in parts)


def _key(problem: Compared, question: str, is_bare: bool, context: str) -> bytes:
    parts = [normal_form(question), str(is_bare), context, *problem.images]
    return hashlib.blake2b("\0".join(parts).encode(errors="replace"), digest_size=16).digest()


def _wording(problem: Compared) -> bytes:
    text = "\0".join([problem.question, problem.system, *problem.context])
    return hashlib.blake2b(text.encode(errors="replace"), digest_size=8).digest()


@lru_cache(maxsize=4)
def _digits(text: str) -> int:
    """Return a hash of the text's digits, which its normal form keeps."""
    return hash((text if text.isascii() else plain(text)).encode("ascii", "ignore").translate(None, _NOT_DIGITS))
