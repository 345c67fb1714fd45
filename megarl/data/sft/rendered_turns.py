"""Render a demonstration with the chat template, and find the characters of the turns that are trained on."""

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from os.path import commonprefix
from typing import Any, NamedTuple

from megarl.config import DataConfig
from megarl.data.chat.conversations import Turn, calls_of, is_trained
from megarl.data.chat.notation import Notation
from megarl.data.chat.templates import (
    ANSWER,
    QUESTION,
    Tools,
    Unwritable,
    chat_of,
    check_written,
    reasoning_of,
    render,
    shape_of,
)
from megarl.data.chat.tool_results import name_of, rounds_of, with_results_apart
from megarl.data.chat.turn_frame import closing_tokens, frame, role_tokens
from megarl.data.problems import Problem
from megarl.rewards.reasoning import ENDS, OPENINGS, TAG
from megarl.types import Prompt

Row = Problem | Prompt

HEADER = 24  # characters before a turn's target, which are sought together with it
MARK = "7megarl3"  # placeholder for the message before the assistant's
LOST_REASONING = "the reasoning is not trained on, as the template doesn't write it; put it into `content` to keep it"
LOST_TEXT = "the text beside a tool call is not trained on, as the chat template doesn't write it"
OTHER_START = "the rendered answer doesn't begin with {!r}, which the chat template writes before generation"
THINKING_OFF = "reasoning is trained under a prompt that turns thinking off"
_THINKING_ON = "; give every turn reasoning, or set data.chat_template_kwargs.{}=false"
_PLAIN_KEYS = {"role", "content", "weight"}
_PLAIN_TAGS = "think tags are trained as plain text; close them, and use a chat template that writes reasoning_content"


class Rendered(NamedTuple):
    """An assistant turn as the template writes it when it is the last one, through the token that ends it."""

    context: str
    target: str
    losses: set[str]


class Span(NamedTuple):
    """The characters of a target."""

    message: int  # its place in the conversation
    start: int
    stop: int


class Run(NamedTuple):
    """The text of one sequence: turns that continue each other."""

    text: str
    spans: list[Span]
    losses: set[str]


class Writer:
    """Writes conversations with the chat template, under one set of its variables.

    Rendering each turn behind its whole history takes quadratic time. So only the first and the last turn of a range
    are; those between them are rendered behind their nearest messages, and sought in the last one's context. If one
    isn't there, the template has rewritten it, and the range is halved.
    """

    def __init__(self, data: DataConfig, tokenizer: Any) -> None:
        self._data, self._tokenizer, self._opened = data, tokenizer, frame(data, tokenizer).opened
        self._notation = Notation(data, tokenizer)
        text_of, roles = tokenizer.convert_ids_to_tokens, role_tokens(data, tokenizer)
        self._role_tokens = {role: text_of(token) for role, token in roles.items()}
        self._closing = [] if roles else [*map(text_of, closing_tokens(data, tokenizer))]  # ends that are rendered
        self._checked: set[int] = set()  # hashes of shapes
        self._plain: Rendered | None = None  # the placeholder ANSWER, and its context since the user's message
        with suppress(Unwritable):
            probe = self._turn("", [QUESTION | {"content": MARK}], {"role": "assistant", "content": ANSWER}, ())
            self._plain = probe._replace(context=probe.context.rpartition(MARK)[2])

    def runs(self, row: Row) -> tuple[list[Turn], list[Run]]:
        """Return a row's messages, and the sequences that hold its targets."""
        _check_results(row)
        prompt = chat_of(self._data, row.text, row.turns, row.fields, row.images)
        chat = self._notation.rewritten([*prompt, *(row.reply or [{"role": "assistant", "content": row.answer}])])
        if self._data.assistant_turns == "all":  # but not a greeting that answers nothing
            first = next(i for i, turn in enumerate(chat) if turn["role"] not in ("system", "developer", "assistant"))
        else:
            first = len(self._notation.rewritten(prompt))
        trained = [i for i in range(first, len(chat)) if is_trained(chat[i])]
        as_last = cache(lambda i: self._turn(row.id, chat[:i], chat[i], row.tools))
        near = cache(partial(self._near, chat))

        def runs_of(places: list[int]) -> list[Run]:
            if run := _one_run(chat, places, as_last, near):
                return [run]
            earlier, later = runs_of(places[: len(places) // 2]), runs_of(places[len(places) // 2 :])
            before, after = earlier[-1], later[0]
            if not after.text.startswith(before.text, 0, after.spans[0].start):
                return earlier + later
            return [
                *earlier[:-1],
                Run(after.text, before.spans + after.spans, before.losses | after.losses),
                *later[1:],
            ]

        return chat, runs_of(trained)

    def with_tail(self, row: Row, chat: list[Turn], run: Run) -> Run:
        """Return a row's last run, whose last target also has what the template writes behind the end of the turn."""
        whole = render(self._data, self._tokenizer, chat, row.id, False, row.tools)
        if not whole.startswith(run.text):
            return run
        return run._replace(text=whole, spans=[*run.spans[:-1], run.spans[-1]._replace(stop=len(whole))])

    def _near(self, chat: list[Turn], place: int) -> Rendered | None:
        """Render a turn behind a question, or behind the calls and results that it follows; None if that fails."""
        start, content = place - 1, chat[place]["content"]
        is_plain = chat[place].keys() <= _PLAIN_KEYS and content == content.strip() and not TAG.search(content)
        if self._plain and is_plain and chat[start]["role"] == "user":  # most turns of a chat need no rendering
            return Rendered(self._plain.context, self._plain.target.replace(ANSWER, content), self._plain.losses)
        while start and chat[start]["role"] == "tool":
            start -= 1
        history = chat[start:place] if chat[start]["role"] == "user" else [QUESTION, *chat[start:place]]
        try:
            return self._turn("", history, chat[place], ())
        except Unwritable:
            return None

    def _turn(self, where: str, history: list[Turn], turn: Turn, tools: Tools) -> Rendered:
        if (shape := hash(shape_of([*history, turn], tools))) not in self._checked:
            if history[-1]["role"] != "assistant":
                check_written(self._data, self._tokenizer, history, where, tools)
            check_written(self._data, self._tokenizer, [*history, turn], where, tools)
            self._checked.add(shape)
        content = turn["content"]
        if any(f"</{tag}>" in content and f"<{tag}>" not in content for tag in re.findall(r"<(\w+)>", self._opened)):
            content = self._opened + content  # the answer was sampled behind the generation prompt
        *thoughts, answer = TAG.split(content) if _ends_reasoning(content) else [content]
        context, target, skipped = self._split(where, history, turn | {"content": content}, tools)
        if not _has(target, thoughts) and not _ends_reasoning(target):
            # R1's templates strip reasoning even from the last turn, although the model is to generate it.
            if content.startswith(self._opened.strip()) and not _ends_reasoning(self._opened):
                content = self._opened + content.removeprefix(self._opened.strip()).lstrip("\n")
            context, target, skipped = self._split(where, history, turn | {"content": ANSWER}, tools, content)
        losses = self._mode_warnings(skipped, "".join([*thoughts, reasoning_of(turn)]))
        has_think_tags = content.lstrip().startswith("<think>") or "</think>" in content and "<think>" not in content
        if has_think_tags and self._notation.has_channel:
            losses.add(_PLAIN_TAGS)
        written = context[-len(self._opened) - 1 :] + target if skipped else target  # the cut may lie within a word
        if not _has(written, [*thoughts, reasoning_of(turn)]):
            losses.add(LOST_REASONING)
        if not _has(written, [answer]):
            if not calls_of(turn):
                raise Unwritable(
                    f"{where}: this model's chat template changes or drops message {len(history) + 1} (role "
                    "assistant); change it, or use another template"
                )
            losses.add(LOST_TEXT)
        return Rendered(context, self._ended(target, "tool" if calls_of(turn) else "user"), losses)

    def _ended(self, target: str, next_role: str) -> str:
        """Return a target through its last closing token, or with the token that ends it if it has none."""
        if ends := [target.rindex(token) + len(token) for token in self._closing if token in target]:
            return target[: max(ends)]
        end = self._role_tokens.get(next_role, self._tokenizer.eos_token)
        return (target.rstrip() if self._closing else target) + end

    def _mode_warnings(self, skipped: str, reasoning: str) -> set[str]:
        """Return a warning if a turn isn't trained as it will be generated. `skipped`: as `_split` returns it."""
        switch = self._notation.switch
        if reasoning.strip() and self._notation.is_thinking_off:
            return {f"{THINKING_OFF}; set data.chat_template_kwargs.{switch}=true"}
        advice = _THINKING_ON.format(switch) if switch and skipped.strip().endswith(OPENINGS) else ""
        return {OTHER_START.format(skipped) + advice} if skipped.strip() else set()

    def _split(
        self, where: str, history: list[Turn], turn: Turn, tools: Tools, content: str = ""
    ) -> tuple[str, str, str]:
        """Return context, target, and the end of the generation prompt that the rendered conversation lacks.

        `content` replaces the turn's placeholder ANSWER after rendering.
        """

        def both(chat: list[Turn]) -> tuple[str, str]:
            prompt = render(self._data, self._tokenizer, chat, where, True, tools)
            whole = render(self._data, self._tokenizer, [*chat, turn], where, False, tools)
            return prompt, content.join(whole.rsplit(ANSWER, 1)) if content else whole

        prompt, whole = both(history)
        if whole.startswith(prompt):
            return prompt, whole[len(prompt) :], ""
        if _ends_reasoning(self._opened) and whole.startswith(unopened := prompt.removesuffix(self._opened)):
            target = whole[len(unopened) :]  # Gemma 4 writes an empty reasoning block only into a prompt
            return (unopened, target, self._opened) if _ends_reasoning(target) else (prompt, target, "")
        # The template writes earlier messages or the turn's opening differently now: compare what follows the history.
        header, rest = (text.partition(MARK)[2] for text in both([*history[:-1], history[-1] | {"content": MARK}]))
        if not rest or not whole.endswith(rest[len(commonprefix([header, rest])) :]):
            header, rest = prompt, whole
        common = commonprefix([header, rest])
        shared = len(common if common == header else re.sub(r"<[^<>\s]*\Z", "", common))  # never within a tag
        target, skipped = rest[shared:], header[shared:]
        context = whole.removesuffix(target)
        said = [message["content"].strip() for message in history if message["role"] != "assistant"]
        if any(text in prompt and text not in context for text in said):  # Mistral's keep `system` only in a prompt
            context = prompt.removesuffix(skipped)
        return context, target, skipped


def _check_results(row: Row) -> None:
    """Raise Unwritable if a result is missing among those of parallel calls: the next turn may rest on it."""
    for calling in rounds_of(with_results_apart([*row.turns, *row.reply])):
        if calling.lacks_result:
            raise Unwritable(
                f"{row.id}: a parallel call of '{name_of(calling.unanswered[0]):.60}' has no result; add it"
            )


def _one_run(
    chat: list[Turn], places: list[int], as_last: Callable[[int], Rendered], near: Callable[[int], Rendered | None]
) -> Run | None:
    """Return the turns at these places as one sequence; None unless the last one's context has all others."""
    first, last = as_last(places[0]), as_last(places[-1])
    done = len(first.context) + len(first.target)
    spans, losses = [Span(places[0], len(first.context), done)], first.losses | last.losses
    if len(places) == 1:
        return Run(first.context + first.target, spans, losses)
    if not last.context.startswith(first.context + first.target):
        return None
    for place in range(places[0] + 1, places[-1]):
        if chat[place]["role"] != "assistant":
            continue
        turn = near(place)  # also one that isn't trained on, since the next may have the same text
        if turn is None or any(turn.target in other["content"] for other in chat[spans[-1].message + 1 : place]):
            return None
        header = turn.context[-HEADER:]
        at = last.context.find(header + turn.target, max(done - len(header), 0))
        if at < 0:
            return None
        done = at + len(header) + len(turn.target)
        if is_trained(chat[place]):
            spans.append(Span(place, at + len(header), done))
            losses |= turn.losses
    text = last.context + last.target
    return Run(text, [*spans, Span(places[-1], len(last.context), len(text))], losses)


def _ends_reasoning(text: str) -> bool:
    return any(tag in text for tag in ENDS)


def _has(text: str, pieces: Sequence[str]) -> bool:
    """Return whether the text contains all pieces, except for white space."""
    return all(piece.strip() in text or "".join(piece.split()) in "".join(text.split()) for piece in pieces)
