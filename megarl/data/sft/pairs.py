"""Turn preference pairs into the token sequences that dpo compares. They are those of TRL's DPOTrainer."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import islice
from typing import Any, NamedTuple

import numpy as np

from megarl.config import Config
from megarl.config.sharing import layout_obstacle
from megarl.data.chat.conversations import Turn
from megarl.data.chat.templates import Unwritable
from megarl.data.chat.token_counts import TokenCounter, is_overlong
from megarl.data.checks import unusable
from megarl.data.prompts import prompt_texts
from megarl.data.sft.limits import data_of_form, token_limits
from megarl.data.sft.rendered_turns import Row, Run
from megarl.data.sft.targets import Parts, TemplateTargets, targets_for
from megarl.data.sft.texts import encoded_whole
from megarl.plugins.images import images_of
from megarl.types import Form, Image


class Response(NamedTuple):
    """One side of a pair, behind its prompt."""

    contexts: list[Parts]  # several, if the chat template rewrites a turn once another follows
    images: tuple[Image, ...] = ()  # of all contexts, one after the other

    @property
    def tokens(self) -> int:
        return sum(len(part) for parts in self.contexts for part in parts)


class Pair(NamedTuple):
    """Both responses begin with the same prompt."""

    chosen: Response
    rejected: Response

    @property
    def prompt_tokens(self) -> int:
        return len(self.chosen.contexts[0][0])


class _Written(NamedTuple):
    """A response as text."""

    row: Row
    prompt: str  # without a chat template
    chat: list[Turn]  # with one
    runs: list[Run]


class PairEncoder:
    """Measures and tokenises the pairs of one form."""

    def __init__(self, config: Config, form: Form, tokenizer: Any) -> None:
        self._data, self._tokenizer = data_of_form(config, form), tokenizer
        self._limits, self._micro_batch_tokens = token_limits(config, form), config.micro_batch_tokens
        learner = config.learner
        self._shares_prompts = bool(learner.share_prompts) and not layout_obstacle(learner, None, fused=False)
        self._count = TokenCounter(tokenizer, add_special_tokens=not self._data.chat_template)
        self.targets = targets_for(self._data, tokenizer)

    def fits(self, rows: Sequence[Row]) -> list[bool | None]:
        """Return whether each pair is within the limits, and fits a micro-batch; None if the template rejects it."""
        return [self._fits(row) for row in rows]

    def pairs(self, rows: Sequence[Row]) -> list[Pair]:
        return self._tokenised([side for row in rows for side in self._sides(row)])

    def _fits(self, row: Row) -> bool | None:
        try:
            sides = self._sides(row)
        except Unwritable as error:
            self.targets.rejected.append(unusable.recorded(row.source, row.id, error))
            return None
        if isinstance(self.targets, TemplateTargets):
            self.targets.note(row, {loss for side in sides for run in side.runs for loss in run.losses})
        else:
            self.targets.fits([side.row for side in sides], None)
        limits = self._limits
        texts = [run.text for side in sides for run in side.runs]
        if any(is_overlong(text, limits.sequence) for text in texts):
            return False
        bounds = [count + 1 for count in self._count(texts, limits.sequence)]  # with the end-of-sequence token
        is_short = max(bounds) <= min(limits.prompt, limits.response) and sum(bounds) <= self._micro_batch_tokens
        return is_short and not row.images or self._is_within_limits(self._tokenised(sides)[0])

    def _is_within_limits(self, pair: Pair) -> bool:
        contexts = [parts for response in pair for parts in response.contexts]
        together = pair.chosen.tokens + pair.rejected.tokens
        if self._shares_prompts:
            together -= pair.prompt_tokens
        return (
            pair.prompt_tokens <= self._limits.prompt
            and all(len(target) <= self._limits.response for parts in contexts for target in parts[1::2])
            and all(sum(map(len, parts)) <= self._limits.sequence for parts in contexts)
            and together <= self._micro_batch_tokens
        )

    def _sides(self, row: Row) -> list[_Written]:
        """Write the chosen and the rejected response. Raises Unwritable."""
        other = replace(row, reply=row.rejected, answer=row.rejected[-1]["content"])
        if isinstance(self.targets, TemplateTargets):
            return [_Written(side, "", *self.targets.runs(side, with_tail=True)) for side in (row, other)]
        (prompt,) = prompt_texts(self._data, [row], self._tokenizer)
        return [
            _Written(side, prompt, [], [Run(prompt + self.targets.response_of(side), [], set())])
            for side in (row, other)
        ]

    def _tokenised(self, sides: list[_Written]) -> list[Pair]:
        """`sides`: the two of each pair, one pair after the other."""
        if isinstance(self.targets, TemplateTargets):
            responses = _of_chats(self.targets, sides)
        else:
            responses = _of_texts(self._tokenizer, sides)
        return [*map(_aligned, responses[::2], responses[1::2], strict=True)]


def _of_chats(targets: TemplateTargets, sides: list[_Written]) -> list[Response]:
    contexts = targets.tokenised([(side.row, side.chat, run) for side in sides for run in side.runs])
    responses = []
    for side in sides:
        images = [image for run in side.runs for image in images_of(side.chat[: run.spans[-1].message])]
        responses.append(Response([*islice(contexts, len(side.runs))], tuple(images)))
    return responses


def _of_texts(tokenizer: Any, sides: list[_Written]) -> list[Response]:
    """Tokenise prompt and response together. A token that crosses the prompt's end belongs to the response."""
    prompts = encoded_whole(tokenizer, [side.prompt for side in sides[::2]])
    responses = []
    for place, ids in enumerate(encoded_whole(tokenizer, [side.runs[0].text for side in sides])):
        tokens = np.array(ids, np.int32)
        prompt = np.array(prompts[place // 2][:-1])  # without the end-of-sequence token
        cut = max(_common_length(prompt, tokens[:-1]), 1)
        responses.append(Response([(tokens[:cut], tokens[cut:])]))
    return responses


def _aligned(chosen: Response, rejected: Response) -> Pair:
    """Return the pair whose responses both begin where the tokens of their prompts first differ."""
    shared = max(_common_length(chosen.contexts[0][0], rejected.contexts[0][0]), 1)
    return Pair(_cut_at(chosen, shared), _cut_at(rejected, shared))


def _cut_at(response: Response, prompt_tokens: int) -> Response:
    (prompt, target, *later_parts), *later_contexts = response.contexts
    first = (prompt[:prompt_tokens], np.concatenate([prompt[prompt_tokens:], target]), *later_parts)
    return response._replace(contexts=[first, *later_contexts])


def _common_length(first: np.ndarray, second: np.ndarray) -> int:
    length = min(len(first), len(second))
    differences = np.flatnonzero(first[:length] != second[:length])
    return int(differences[0]) if len(differences) else length
