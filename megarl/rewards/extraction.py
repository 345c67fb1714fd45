r"""Find the answer in a response: the last `\boxed`, or leniently one span without a box. Nothing is evaluated."""

from __future__ import annotations

import re

from megarl.rewards.boxes import boxed_answer
from megarl.rewards.math.sentences import answer_among
from megarl.rewards.math.stated import DELIMITED, TAIL, formulas_in, masked, values_in, without_formulas
from megarl.rewards.reasoning import after_reasoning

MAX_WORDS = 2  # outside the box of an answer, counting the box command itself


def is_solution(reference: str) -> bool:
    """Whether the reference is a worked solution, GSM8K's or one around a box, rather than an answer alone."""
    if "\n####" in reference:
        return True
    boxed = boxed_answer(reference) if r"\boxed" in reference else None
    return boxed is not None and len(re.findall("[A-Za-z]{2,}", reference.replace(boxed, ""))) > MAX_WORDS


ADVERBS = r"(?: (?:therefore|thus|then|still|indeed|definitely|simply|clearly|actually)\b)*"  # after "the answer is"
_STATEMENT = re.compile(
    r"(?im)<answer>|^[ #*]*(?:final )?answer[ *]*$"
    r'|(?<!not the )\banswer(?: (?:to|for|in) [^\n.:]{1,100}?)?[ *"]*'
    rf"(?:(?:is|would be|must be|should be)\b{ADVERBS}|[:：=])"
)
_REMARK = re.compile(r"(?i)\W*(?:not|(?:in)?correct|wrong|consistent|reasonable|verified|confirmed|based)\b")
_END_OF_SPAN = re.compile(
    r"(?<!\b[A-Z])(?<!\b(?:Dr|Mr|Ms|St|Jr|Sr|Mt|vs|sq))(?<!Mrs)(?<!\.[a-z])\.\** |。"
    r"|,? \(?(?:because|since)\b|, (?:as|which|not|but|while|so)\b"
)
# It ends a clause, and no other follows in its sentence: "no solution" and "yes, or no" state none.
_TRUTH_VALUE = re.compile(
    r"(?i)[\"'(*]*(yes|no|true|false)[\"')*]*(?= ?(?:$|[.,;:!(–—\n]|- |because|since))"
    r"(?![^.!]*\b(?!\1\b)(?:yes|no|true|false)\b(?! [a-z]))"
)
# What tells a sentence about a value ("she has 18", "Janet makes 18") from a name or date with a number ("Apollo 13").
_OF_SENTENCE = re.compile(
    r"\b(?i:is|are|was|were|be|ha[sd]|have|will|would|can|equals?|approximately|about|around|roughly|exactly|that"
    r"|there|total|all|each|every|therefore|thus|s?he|it|they|we|when|where|which|with|as|if|for)\b"
    r"|\w [a-z]{4,} [0-9]|[a-z]{2}:? (?:\$|\\[(\[])"
)
_MARKUP = re.compile(r"(?<![\w)}])\*\*|\*\*(?![\w({])|[`\u2600-\u27bf\ufe0f\U0001f300-\U0001faff]")  # and emoji
_CALCULATOR = re.compile(r"<<[^<>=\n]{1,200}=[^<>=\n]{1,80}>>")  # GSM8K's notes, as in "2 * 9 = <<2*9=18>>18"
_VERB = re.compile(r"\w (?!the|and)[a-z]{3,} $")  # before a value
_END_OF_SENTENCE = re.compile(r"(?<![ap]\.m)(?<!\bsq)[.!?]\**\s|[\n。]")
MAX_NAME_WORDS = 5  # a longer span is a sentence


def lenient_answer(text: str) -> str | None:
    """Return the boxed answer; without a box, the last stated answer after the reasoning, or else that of the
    last sentence with a value. None if that leaves the answer unclear.

    The ground truth has no part in this choice, so a response can't be right for two different ones.
    """
    boxed = boxed_answer(text)
    if boxed is not None:
        return boxed
    text = _CALCULATOR.sub("", from_last_statement(text))
    if phrase := _STATEMENT.match(text):
        return _answer_of(_span_after(phrase, text))
    if truth_value := _TRUTH_VALUE.match(text.rpartition("\n")[2]) or _TRUTH_VALUE.match(text):
        return truth_value[1]
    if "\n" not in text and "\0" not in masked(text):
        return _answer_of(text) if values_in(text) else None
    sentence = _last_sentence_with_value(_MARKUP.sub("", text))
    return answer_among(values_in(sentence), sentence)


def _last_sentence_with_value(text: str) -> str:
    """Return the last sentence that has a value other than a label, if any has; empty if there is no value."""
    values = formulas_in(text)
    values = [value for value in values if not value.is_label] or values
    if not values:
        return ""
    blanked = without_formulas(text)  # which may have several lines
    start = max((end.end() for end in _END_OF_SENTENCE.finditer(blanked, 0, values[-1].start)), default=0)
    end = _END_OF_SENTENCE.search(blanked, values[-1].start + 1)
    return text[start : max(end.start(), values[-1].end) if end else None]


def from_last_statement(response: str) -> str:
    """Return the text after the reasoning; if it states an answer, from its last such statement on."""
    text = after_reasoning(response)[-TAIL:].strip()
    spans = {phrase.start(): _span_after(phrase, text) for phrase in [*_STATEMENT.finditer(text)][-8:]}
    starts = [start for start, span in spans.items() if span]
    stating = [start for start in starts if not _REMARK.match(spans[start])]  # unlike "the answer is correct"
    return text[max(stating or starts, default=0) :]


def _span_after(phrase: re.Match[str], text: str) -> str:
    """Return all that answer tags hold, or the rest of the sentence that states an answer."""
    rest, closing, _ = re.sub(r"^[:*\s]*(?:(?<=\n)- )?", "", text[phrase.end() :]).partition("</answer>")
    if closing and phrase[0] == "<answer>":
        return rest.strip()
    line, _, following = rest.partition("\n")
    if line.rstrip("* ").endswith(":"):  # "the answer is as follows:"
        rest = following.lstrip()
    formula = DELIMITED.match(rest)
    start = formula.end() if formula else 0  # a display may have several lines
    line = rest[start:].partition("\n")[0]
    return (rest[:start] + _END_OF_SPAN.split(line, maxsplit=1)[0]).strip()


def _answer_of(span: str) -> str | None:
    """Return the truth value or the value that a sentence states; any other span whole, without its markup."""
    span = _MARKUP.sub("", span).strip().removesuffix(".").strip()
    prose, values = masked(span), values_in(span)
    if values and (values[0].start, values[0].end) == (0, len(span)):
        return values[0].with_noun
    if re.search(r"[\0\\]", prose) and (truth_value := _TRUTH_VALUE.match(span)):
        return truth_value[1]
    words = re.findall("\0+", prose)
    values = [value for value in values if not value.is_label]
    if not (words and values):
        return span
    is_sentence = _OF_SENTENCE.search(span) or _VERB.search(span, 0, values[0].start) or len(words) > MAX_NAME_WORDS
    return answer_among(values, span) if is_sentence else span
