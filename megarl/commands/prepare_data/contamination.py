"""Find the problems that are copies of an evaluation problem, or that overlap with one."""

from typing import NamedTuple

from megarl.data.copies import Compared, CopyIndex, Source
from megarl.data.decontamination import Overlaps


class Contaminant(NamedTuple):
    """An evaluation problem that another problem is a copy of, or overlaps with."""

    id: str
    words: str = ""  # some of those that both have; empty for a copy

    @property
    def is_copy(self) -> bool:
        return not self.words

    def __str__(self) -> str:
        return f"{self.id}: {self.words or 'same text'}"


class Contamination:
    """The evaluation problems of a preparation."""

    def __init__(self, ngram: int) -> None:
        self._copies, self._overlaps = CopyIndex(), Overlaps(ngram)

    def add(self, problem_id: str, problem: Compared, source: Source) -> None:
        self._copies.add(problem_id, "", problem, source)
        self._overlaps.add(problem_id, _own_words(problem, source))

    def find(self, problem: Compared, source: Source) -> Contaminant | None:
        if originals := next(self._copies.find(problem, source), None):
            return Contaminant(originals[0].id)
        match = self._overlaps.find(_own_words(problem, source))
        return Contaminant(match.problem, match.how) if match else None


def _own_words(problem: Compared, source: Source) -> str:
    return "\n".join([*problem.context, source.without_common(problem.question)])
