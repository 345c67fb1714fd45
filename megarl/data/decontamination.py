r"""Find the texts that overlap with an evaluation problem. They may be near copies, or other questions about one text.

A text overlaps with a problem if the runs of `n` words that both contain cover 30% of the problem's words. Words are
runs of letters, digits and underscores: a LaTeX command is one word, punctuation and operators are none. n = 13 is the
usual length since GPT-3 (2005.14165, appendix C). Without the 30%, a quarter of all problems like AIME's would overlap,
because they ask for "m/n where m and n are relatively prime positive integers".
"""

import hashlib
import re
import unicodedata
from dataclasses import dataclass

NGRAM = 13
SHARE = 0.3  # false hits like AIME's phrase cover 13 to 25% of their problem, true hits in GSM8K 37 to 76%
MOST_PROBLEMS = 16  # a run of words that more evaluation problems have is a stock phrase, and isn't compared
_BETWEEN_DIGITS = re.compile(r"[0-9](?=[\s$]+[0-9])")  # before the only space that counts: 1 1/2 isn't 11/2
_POWERS = {ord(power): f"^{digit}" for digit, power in enumerate("⁰¹²³⁴⁵⁶⁷⁸⁹")}
_WORD = re.compile(r"\w+")
_SEPARATORS = "".join(char if _WORD.match(char) else " " for char in map(chr, range(128)))
Run = tuple[str, ...]  # of consecutive words


def canonical(text: str) -> str:
    """Return the text without spacing, case and dollar signs. Seeded splits depend on this, so it must not change."""
    marked = _BETWEEN_DIGITS.sub(lambda digit: digit[0] + "S", _lower(text))  # which has no capitals of its own
    return "".join(marked.replace("$", "").split()).replace("S", " ")


def digest(text: str) -> bytes:
    """Return 16 bytes that are equal for all texts with one `canonical` form."""
    return hashlib.blake2b(canonical(text).encode(), digest_size=16).digest()


def _lower(text: str) -> str:
    if text.isascii():
        return text.lower()
    return unicodedata.normalize("NFKC", text.translate(_POWERS)).casefold()


@dataclass(frozen=True)
class Match:
    """An evaluation problem that a text contains, and the first words that they have in common."""

    problem: str  # its id
    how: str


class Overlaps:
    """Finds evaluation problems in other texts. Memory grows with the evaluation sets, not with the texts checked."""

    def __init__(self, ngram: int = NGRAM) -> None:
        self.ngram = ngram
        self._runs: dict[Run, tuple[tuple[str, int], ...]] = {}  # run of words -> problems with it, at which word
        self._words: dict[str, int] = {}

    def add(self, problem: str, text: str) -> None:
        """Add the evaluation problem with this id."""
        runs = self._runs_of(text)
        for place, run in enumerate(runs):
            places = self._runs.get(run, ())
            if len(places) <= MOST_PROBLEMS:
                self._runs[run] = (*places, (problem, place))
        self._words[problem] = len(runs) + self.ngram - 1

    def find(self, text: str) -> Match | None:
        """Return an evaluation problem that this text overlaps with."""
        common: dict[str, set[int]] = {}  # problem -> its words that the text has too
        first: dict[str, Run] = {}
        for run in filter(self._runs.__contains__, self._runs_of(text)):
            places = self._runs[run]
            for problem, place in places if len(places) <= MOST_PROBLEMS else ():
                common.setdefault(problem, set()).update(range(place, place + self.ngram))
                first.setdefault(problem, run)
        enough = (problem for problem, words in common.items() if len(words) >= SHARE * self._words[problem])
        return next((Match(problem, " ".join(first[problem])) for problem in enough), None)

    def _runs_of(self, text: str) -> list[Run]:
        text = _lower(text)
        words = text.translate(_SEPARATORS).split() if text.isascii() else _WORD.findall(text)  # the first is faster
        return [*zip(*(words[i:] for i in range(self.ngram)), strict=False)] if len(words) >= self.ngram else []
