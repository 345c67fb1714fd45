"""Find the problems that overlap with an evaluation problem, apart from what a whole source has in common."""

import sys
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from megarl.data.decontamination import FEWEST, EvaluationProblems, Instructions, Match, digest


class Texts(NamedTuple):
    """What is compared of a problem."""

    passages: list[str]
    question: str
    additions: list[str]  # its options, or its starter code

    @property
    def digest(self) -> bytes:
        return digest("\n".join([*self.passages, self.question, *self.additions]))


class Source:
    """What the problems of one source have in common, which therefore is no part of any."""

    def __init__(self, problems: Iterable[Texts]) -> None:
        problems = [*problems]
        counts = Counter(part for texts in problems for part in {*texts.passages, *texts.additions})
        self._usual = {part for part, count in counts.items() if count >= FEWEST and count * 2 > len(problems)}
        self.instructions = Instructions(map(self.whole, problems))

    def whole(self, texts: Texts) -> str:
        if not (texts.passages or texts.additions):
            return texts.question
        passages, additions = (
            [part for part in parts if part not in self._usual] for parts in (texts.passages, texts.additions)
        )
        return "\n".join([*passages, texts.question, *additions])


class Contamination:
    """Finds evaluation problems by their whole texts, or by their questions if only one of the two has more."""

    def __init__(self, ngram: int) -> None:
        self._whole, self._of_longer = EvaluationProblems(ngram), EvaluationProblems(ngram)
        self._bare = EvaluationProblems(sys.maxsize)  # only the same text: `_whole` has their n-grams
        self._copies: dict[bytes, str] = {}  # with the parts that are usual in one of two sources

    def add(self, problem: str, texts: Texts, source: Source) -> None:
        whole = source.whole(texts)
        self._copies.setdefault(texts.digest, problem)
        self._whole.add(problem, whole, source.instructions)
        questions = self._bare if whole == texts.question else self._of_longer
        questions.add(problem, texts.question, source.instructions)

    def find(self, texts: Texts, source: Source) -> Match | None:
        if problem := self._copies.get(texts.digest):
            return Match(problem, "same text")
        whole = source.whole(texts)
        questions = self._of_longer if whole == texts.question else self._bare
        match = self._whole.find(whole, source.instructions)
        return questions.find(texts.question, source.instructions) if questions and not match else match
