"""What the math reward compares for a response: its answer and the ground truth or, among options, their letters."""

from __future__ import annotations

import re
from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple

from megarl.rewards import choices, math
from megarl.rewards.boxes import boxed_answer
from megarl.rewards.extraction import from_last_statement, lenient_answer
from megarl.rewards.math.guards import MAX_LIST_CHARACTERS
from megarl.rewards.math.lists import is_balanced, split_answers
from megarl.rewards.math.prose import is_copy
from megarl.rewards.math.stored import unpacked
from megarl.rewards.scoring import reference_of
from megarl.types import Prompt

Question = tuple[str, str]  # an answer, and the reference that it must equal
Alternatives = tuple[str, list[list[Question]]]  # an answer, which is right if all pairs of one of the lists are equal

_LIST = re.compile(r"(?:\\text\{)\[(.*)\]\}|\[(.*)\]", re.DOTALL)
_SEQUENCE = re.compile(
    rf"(?:[^=,]{{1,24}}=\s*)?(?:{_LIST.pattern}|\((.*)\)|\\langle(.*)\\rangle"
    r"|\\begin\{[pb]matrix\}(.*)\\end\{[pb]matrix\})",
    re.DOTALL,
)


class Choice(NamedTuple):
    """The options of a problem, the places of the right ones, and what an answer that names none is compared with."""

    options: choices.Options
    right: set[int]
    content: str


def choice_of(prompt: Prompt) -> Choice | None:
    """Return the problem's options, from its row or else its text, if the ground truth is among them."""
    options = _options_of(prompt)
    return _choice(prompt.answer, options) if options else None


def _options_of(prompt: Prompt) -> choices.Options:
    return prompt.options or choices.inline_options(prompt.text)


@lru_cache(maxsize=256)
def _choice(ground_truth: str, options: choices.Options) -> Choice | None:
    truth = math.reference_answer(ground_truth)
    named = choices.named_options(truth, options)
    if len(named) != 1:
        return None
    (right,) = named
    if choices.with_value(truth, options) and choices.by_letter(truth, options) != right:
        return Choice(options, right, math.within_guards(ground_truth))
    text = options[min(right)]
    is_value = len(right) == 1 and len(split_answers(text)) == 1  # options may list the same items in other orders
    return Choice(options, right, text if is_value else "")


def reference(prompt: Prompt) -> str:
    """Return the ground truth or, where that isn't enough to grade a response, the whole problem as a text."""
    is_enough = not (isinstance(prompt.ground_truth, list) or prompt.list_answer or _options_of(prompt))
    return math.within_guards(prompt.answer) if is_enough else reference_of(prompt)


def question(response: str, prompt: Prompt, lenient: bool = False) -> Question:
    """Return the answer in a response, empty if it has none, and the reference that it must equal."""
    choice = choice_of(prompt)
    answer = _answer_in(response, prompt, lenient)
    if not choice:
        return answer, math.within_guards(prompt.answer)
    right = choices.letters_of(choice.right)
    if named := choices.named_options(answer, choice.options):
        return right if choice.right in named else choices.letters_of(named[0]), right
    return answer, choice.content or right


def alternatives(response: str, prompt: Prompt, lenient: bool = False) -> Alternatives:
    """Return the answer, and the ways in which it may be right: one, unless the ground truth is a list."""
    answer, truth = question(response, prompt, lenient)
    whole = [(answer, truth)]
    if prompt.list_answer == "any":
        _, ways = alternatives(response, replace(prompt, list_answer=None), lenient)  # the whole list is right too
        singles = [replace(prompt, answer=item, ground_truth=item) for item in prompt.list_items]
        pairs = [question(response, single, lenient) for single in singles]
        return pairs[0][0], [[pair] for pair in pairs] + ways
    is_list = prompt.list_answer or isinstance(prompt.ground_truth, list)
    if not is_list or not answer or is_copy(answer, prompt.answer) and not choice_of(prompt):
        return answer, [whole]
    items = ", ".join(prompt.list_items) or prompt.answer
    if prompt.list_answer == "sequence":
        answer = _answer_in(response, prompt, lenient)  # with its letters as they were written
        return answer, _in_order(_inside(_SEQUENCE, answer) or answer, items)
    if choice_of(prompt):
        return answer, [whole]
    content = _inside(_LIST, answer)
    if prompt.list_answer == "all":
        return answer, [[(text, items)] for text in (answer, content) if text]
    return answer, [whole, *_in_order(content, items)]


def _answer_in(response: str, prompt: Prompt, lenient: bool) -> str:
    """Return a response's only answer. It may depend on the problem's options, but never on the ground truth."""
    answer = boxed_answer(response)
    if answer is None and lenient:
        options = _options_of(prompt)
        answer = (options and choices.stated_answer(from_last_statement(response), options)) or lenient_answer(response)
    return answer or ""


def _inside(brackets: re.Pattern[str], answer: str) -> str:
    """Return the items of an answer that is in these brackets, joined by commas; else an empty string."""
    if len(answer) > MAX_LIST_CHARACTERS:
        return ""
    if answer.startswith("[") and (items := unpacked(answer)) != answer and not items.startswith("["):
        return items
    enclosed = brackets.fullmatch(re.sub(r"\\(?:left|right)(?![a-z])|\$", "", answer).strip())
    content = enclosed[enclosed.lastindex or 0] if enclosed else ""
    return re.sub(r"\\\\(?!\s*$)|(?<=\s)&", ", ", content).removesuffix(r"\\") if is_balanced(content) else ""


def _in_order(answer: str, items: str) -> list[list[Question]]:
    """Return the one way to compare two lists item by item, or none if their lengths differ."""
    if not 0 < len(answer) <= MAX_LIST_CHARACTERS:
        return []
    wanted = split_answers(items)
    for given in (split_answers(answer), split_answers(answer.replace(",", ", "))):  # 1,200 may be two items
        if len(given) == len(wanted):
            return [[*zip(given, wanted, strict=True)]]
    return []
