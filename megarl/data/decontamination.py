r"""Find problems that are the same, and training problems that an evaluation set already contains.

Two texts are the same if they differ only in spacing, case, width of characters and dollar signs. Operators count, so
"2+3" and "2-3" differ, and so does a space between digits.

A training problem is contaminated if it is the same as an evaluation problem, or if the runs of `n` words that both
contain cover 30% of the evaluation problem's words. Words are runs of letters, digits and underscores: a LaTeX command
is one word, punctuation and operators are none. n = 13 is the usual length since GPT-3 (2005.14165, appendix C).
Without the 30%, a quarter of all problems like AIME's would be dropped, because they ask for "m/n where m and n are
relatively prime positive integers". An evaluation problem of fewer than `n` words is found only if it is the same.

Instructions are not part of a problem: "What is 2+3? Think step by step." is the same as "What is 2+3?".
"""

import hashlib
import re
import unicodedata
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from itertools import chain

NGRAM = 13
SHARE = 0.3  # false hits like AIME's phrase cover 13 to 25% of their problem, true hits in GSM8K 37 to 76%
INSTRUCTION = 5  # words at least: a shorter sentence may be part of many problems
OFTEN, FEWEST = 0.01, 3  # an instruction is in at least this share of the texts, and in this many
_BETWEEN_DIGITS = re.compile(r"[0-9](?=[\s$]+[0-9])")  # before the only space that counts: 1 1/2 isn't 11/2
_POWERS = {ord(power): f"^{digit}" for digit, power in enumerate("⁰¹²³⁴⁵⁶⁷⁸⁹")}
_WORD = re.compile(r"\w+")
_SEPARATORS = "".join(char if _WORD.match(char) else " " for char in map(chr, range(128)))
_OF_ANSWERS = re.compile(r"boxed|####|answer|step|reason|think", re.IGNORECASE)
_SENTENCE_END = re.compile(r"(?<=[.?!:])\s+|\s*\n\s*")
Run = tuple[str, ...]  # of consecutive words


def canonical(text: str) -> str:
    """Return a form of the text that is equal for all texts that are the same."""
    marked = _BETWEEN_DIGITS.sub(lambda digit: digit[0] + "S", plain(text))  # which has no capitals of its own
    return "".join(marked.replace("$", "").split()).replace("S", " ")


def plain(text: str) -> str:
    """Return the text in lower case, with one spelling of each character."""
    if text.isascii():
        return text.lower()
    return unicodedata.normalize("NFKC", text.translate(_POWERS)).casefold()


@lru_cache(maxsize=4)  # a row's checks ask for the same few texts
def digest(text: str) -> bytes:
    """Return 16 bytes that are equal for all texts that are the same."""
    return hashlib.blake2b(canonical(text).encode(), digest_size=16).digest()


class Instructions:
    """The instructions in the texts of one source: sentences that many of them have in common."""

    def __init__(self, texts: Iterable[str] = ()) -> None:
        found = [{*filter(_is_long, _sentences(text))} for text in set(texts)]
        counts = Counter(chain.from_iterable(found))
        least = max(OFTEN * len(found), FEWEST)
        self._known = {sentence for sentence, count in counts.items() if count >= least}
        self._of_answers = {sentence for sentence in self._known if _OF_ANSWERS.search(sentence)}

    def without(self, text: str) -> str:
        """Return the text without instructions, or all of it if it has nothing else."""
        return _without(text, self._known)

    def answered(self, text: str) -> str:
        """Return the text without the instructions that say how to answer."""
        return _without(text, self._of_answers)


def _without(text: str, known: set[str]) -> str:
    if not known:
        return text
    return " ".join(sentence for sentence in _sentences(text) if sentence not in known) or text


@lru_cache(maxsize=2)
def _sentences(text: str) -> list[str]:
    return _SENTENCE_END.split(text.strip())


def _is_long(sentence: str) -> bool:
    return len(sentence.split()) >= INSTRUCTION


@dataclass(frozen=True)
class Match:
    """An evaluation problem that a text contains, and how that shows: the words in common, or "same text"."""

    problem: str  # its id
    how: str


class EvaluationProblems:
    """Find evaluation problems in other texts. Memory grows with the evaluation sets, not with the texts checked."""

    def __init__(self, ngram: int = NGRAM) -> None:
        self.ngram = ngram
        self._same: dict[bytes, str] = {}  # digest of a problem's text -> its id
        self._asked: dict[bytes, str] = {}  # text without instructions -> id
        self._answered: dict[bytes, str] = {}  # text without the instructions on how to answer -> id
        self._runs: dict[Run, tuple[tuple[str, int], ...]] = {}  # run of words -> problems with it, at which word
        self._words: dict[str, int] = {}

    def __bool__(self) -> bool:
        return bool(self._same)

    def add(self, problem: str, text: str, instructions: Instructions | None = None) -> None:
        """Add the evaluation problem with this id. `instructions` are those of its source."""
        asked = instructions.without(text) if instructions else text
        self._same.setdefault(digest(text), problem)
        self._asked.setdefault(digest(asked), problem)
        self._answered.setdefault(digest(instructions.answered(text) if instructions else text), problem)
        runs = self._runs_of(asked)
        for place, run in enumerate(runs):
            self._runs[run] = (*self._runs.get(run, ()), (problem, place))
        self._words[problem] = len(runs) + self.ngram - 1

    def find(self, text: str, instructions: Instructions | None = None) -> Match | None:
        """Return an evaluation problem that this text is the same as, or overlaps with."""
        asked = instructions.without(text) if instructions else text
        whole, answered = digest(text), digest(instructions.answered(text) if instructions else text)
        # Don't strip all instructions from both texts: "Compute their sum." and "Compute their product." may be two.
        same = self._same.get(whole) or self._asked.get(whole) or self._same.get(digest(asked))
        if problem := same or self._answered.get(answered):
            return Match(problem, "same text")
        common: dict[str, set[int]] = {}  # problem -> its words that the text has too
        first: dict[str, Run] = {}
        for run in filter(self._runs.__contains__, self._runs_of(asked)):
            for problem, place in self._runs[run]:
                common.setdefault(problem, set()).update(range(place, place + self.ngram))
                first.setdefault(problem, run)
        enough = (problem for problem, words in common.items() if len(words) >= SHARE * self._words[problem])
        return next((Match(problem, " ".join(first[problem])) for problem in enough), None)

    def _runs_of(self, text: str) -> list[Run]:
        text = plain(text)
        words = text.translate(_SEPARATORS).split() if text.isascii() else _WORD.findall(text)  # the first is faster
        return [*zip(*(words[i:] for i in range(self.ngram)), strict=False)] if len(words) >= self.ngram else []
