"""Where multiple-choice sets keep a row's options, and how a ground truth names one of them."""

import random
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from megarl.data.columns import Row, answer_text, folded, value_of
from megarl.rewards.choices import LETTERS, Options, by_letter, inline_options, with_text, with_value
from megarl.rewards.math.reference import reference_answer
from megarl.rewards.math.stored import stored_value

# Layouts by the names of their columns, in order of precedence. A pattern's group is an option's label.
LISTS = ("options", "choices", "answer_choices", "answer_options", "endings")  # MMLU-Pro, MMLU, ARC, AQuA, HellaSwag
ONE_EACH = re.compile(r"(?:option|choice|ending|opt|op)[ _-]?([a-j]|[0-9]{1,2})")  # MedMCQA, WinoGrande, COPA
MAYBE_ONE_EACH = (re.compile(r"([a-j])"), re.compile(r"answer[ _-]?([a-j])"), re.compile(r"sol([0-9])"))  # C-Eval, PIQA
DISTRACTORS = re.compile(r"(?:incorrect[ _]answer|distractor)(?:[ _]?[0-9]|s)")  # GPQA, SciQ
CORRECT = re.compile(r"correct[ _]answer")
LABELS, TEXTS = ("label", "key"), ("text", "value", "content")  # of an option that is a mapping

KINDS = ("letter", "text", "index0", "index1")  # of ground truths; the first wins if two always mean the same
VOTES = 1000  # rows with options from which a source's kind is decided, if they suffice
MAJORITY = 3  # a kind refutes another if it alone fits this many times as many rows

_PREFIX = re.compile(r"\s*\(?([A-Za-z]) ?[).:．、]\s*(.*)", re.DOTALL)
_WHOLE_NUMBER = re.compile(r"-?\d{1,9}(?:[.,]0+)?(?:[eE]\+?0+)?")  # as spreadsheets may format it


@dataclass(frozen=True)
class OptionColumns:
    """The columns of a row's options. If `is_doubtful`, columns of these names may also hold something else."""

    names: tuple[str, ...]
    is_doubtful: bool = False
    has_distractors: bool = False  # they hold only the wrong options
    correct: str | None = None  # the column of the right option then; None: the ground truth's

    def read(self, row: Row, question: str, answer: str) -> tuple[Options, tuple[str, ...]]:
        """Return the options and the row's own labels for them, if it has any. There are none or at least two."""
        try:
            values = [value_of(row, name) for name in self.names]
        except LookupError:
            return (), ()
        if not self.has_distractors:
            return options_in(values[0] if len(values) == 1 else values)
        wrong = [text for text in options_in(values[0] if len(values) == 1 else values)[0] if text]
        texts = [self.right_text(row, answer), *wrong]
        random.Random(question).shuffle(texts)
        return (tuple(texts), ()) if wrong and all(texts) and len(texts) <= len(LETTERS) else ((), ())

    def right_text(self, row: Row, answer: str) -> str:
        return (answer_text(row[self.correct]) if self.correct else answer).strip()


@lru_cache(maxsize=256)
def option_columns(names: tuple[str, ...], taken: tuple[str, ...]) -> OptionColumns | None:
    """Return the layout of a row with these columns, of which `taken` hold its problem and its ground truth."""
    free = {folded(name): name for name in names if folded(name) not in map(folded, taken)}
    if column := next((free[name] for name in LISTS if name in free), None):
        return OptionColumns((column,))
    for pattern in (ONE_EACH, *MAYBE_ONE_EACH):
        labelled = {match[1].rjust(2): column for name, column in free.items() if (match := pattern.fullmatch(name))}
        if len(labelled) > 1 and min(labelled).strip() in "01a":
            return OptionColumns(tuple(labelled[label] for label in sorted(labelled)), pattern is not ONE_EACH)
    if wrong := tuple(free[name] for name in sorted(free) if DISTRACTORS.fullmatch(name)):
        correct = next((name for name in names if CORRECT.fullmatch(folded(name))), None)
        return OptionColumns(wrong, has_distractors=True, correct=correct)
    return None


def options_in(value: Any) -> tuple[Options, tuple[str, ...]]:
    """Return the options in a list, in a mapping by label, or in a text that spells one of these; and their labels."""
    if type(value) is list and 1 < len(value) <= len(LETTERS) and {*map(type, value)} == {str} and value[-1].strip():
        return _without_letters([*map(str.strip, value)]), ()
    if isinstance(value, str):
        value = _split(value) if isinstance(stored := stored_value(value), str) else stored
    labels: Sequence[Any] = ()
    if isinstance(value, list) and value and all(isinstance(item, dict) for item in value):
        value = {str(label): text for item in value for label, text in _labelled(item)}
    if isinstance(value, dict):
        pairs = [*_labelled(value)]
        are_parallel = all(isinstance(part, list) for part in pairs[0])  # ARC has one list of labels, and one of texts
        pairs = [*zip(*pairs[0], strict=False)] if are_parallel else sorted(pairs, key=_by_label)
        labels, value = [str(label) for label, _ in pairs], [text for _, text in pairs]
        if not all(re.fullmatch(r"[A-Za-z]|[0-9]{1,2}", label) for label in labels):
            return (), ()
    if not isinstance(value, list) or any(isinstance(item, list | dict) for item in value):
        return (), ()
    texts = [(item if isinstance(item, str) else answer_text(item)).strip() for item in value]
    while texts and not texts[-1]:  # a table has as many columns as its longest row has options
        texts.pop()
    if not 1 < len(texts) <= len(LETTERS):
        return (), ()
    return _without_letters(texts), tuple(labels[: len(texts)])


def _by_label(pair: tuple[Any, Any]) -> str:
    return str(pair[0]).rjust(2)


def _labelled(item: dict[Any, Any]) -> list[tuple[Any, Any]]:
    """Return the (label, text) pairs of {"label": "A", "text": ...} or of {"A": ...}."""
    label, text = (next((key for key in keys if key in item), None) for keys in (LABELS, TEXTS))
    if label and text:
        return [(item[label], item[text])]
    return [(key, value) for key, value in item.items() if value is not None] or [("", "")]


def _split(cell: str) -> list[str]:
    """Return the options in one text: lettered, on lines of their own, or between bars or semicolons."""
    if options := inline_options(cell):
        return [*options]
    separator = next((separator for separator in "\n|;" if separator in cell.strip()), None)
    return cell.strip().split(separator) if separator else []


def _without_letters(texts: list[str]) -> Options:
    """Remove the options' own letters, as in AQuA's `A)12`, if all have them."""
    bare = []
    for letter, text in zip(LETTERS, texts, strict=False):
        if not (match := _PREFIX.fullmatch(text)) or match[1].upper() != letter:
            return tuple(texts)
        bare.append(match[2])
    return tuple(bare)


def items_of(ground_truth: Any) -> tuple[str, ...]:
    """Return the items of a list, or of a text that spells one; none for any other ground truth."""
    value = stored_value(ground_truth) if isinstance(ground_truth, str) else ground_truth
    if not isinstance(value, list):
        return ()
    texts = (f"[{', '.join(items_of(item))}]" if isinstance(item, list) else answer_text(item) for item in value)
    return tuple(filter(None, texts))


def lettered(options: Options) -> str:
    return "\n".join(map("{}. {}".format, LETTERS, options, strict=False))


@lru_cache(maxsize=256)
def whole_numbers(answer: str) -> tuple[int, ...]:
    """Return the numbers of a ground truth that is a whole number or a list of them."""
    items = answer.strip("[]").split(", ")
    are_whole = all(map(_WHOLE_NUMBER.fullmatch, items))
    return tuple(int(float(item.replace(",", "."))) for item in items) if are_whole else ()


def reading(kind: str, answer: str, options: Options, labels: tuple[str, ...] = ()) -> frozenset[int]:
    """Return the places of the options that a ground truth of this kind names; none if it isn't of that kind."""
    if kind == "text":
        return frozenset(with_value(answer, options)[:1])
    if kind != "letter":
        places = frozenset(number - int(kind[-1]) for number in whole_numbers(answer))
        return places if places and min(places) >= 0 and max(places) < len(options) else frozenset()
    if answer in labels or not labels and answer in LETTERS[: len(options)] and len(answer) == 1:
        return frozenset([(labels or LETTERS).index(answer)])
    truth = reference_answer(answer)
    is_text = len(truth) > 1 and with_text(truth, options)
    return frozenset(() if is_text else by_letter(truth, options))


def likely_kinds(rows: Iterable[tuple[str, Options, tuple[str, ...]]]) -> list[str]:
    """Return the kinds of ground truth that fit a source's (answer, options, labels): one if the rows tell which.

    There is none if most answers name no option. Rows are read until they tell, or to their end.
    """
    fitting, differing, count = Counter[frozenset[str]](), set[tuple[str, str]](), 0
    for count, (answer, options, labels) in enumerate(rows, 1):
        readings = {kind: places for kind in KINDS if (places := reading(kind, answer, options, labels))}
        if answer in labels:  # the row itself says what its labels mean
            readings = {"letter": readings["letter"]}
        fitting[frozenset(readings)] += 1
        differing.update((kind, other) for kind in readings for other in readings if readings[kind] != readings[other])
        if count % VOTES == 0 and len(_unrefuted(fitting, differing, count)) < 2:
            break
    return _unrefuted(fitting, differing, count)


def _unrefuted(fitting: Counter[frozenset[str]], differing: set[tuple[str, str]], count: int) -> list[str]:
    def rows_of(kind: str, but_not: str = "") -> int:
        return sum(rows for kinds, rows in fitting.items() if kind in kinds and but_not not in kinds)

    if fitting[frozenset()] * 2 > count or not count:
        return []
    best = max(KINDS, key=rows_of)
    rivals = [kind for kind in KINDS if (best, kind) in differing and best != "letter"]
    return [best, *(kind for kind in rivals if rows_of(best, kind) <= MAJORITY * rows_of(kind, best))]
