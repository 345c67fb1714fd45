"""Turn a prompt and its response into token sequences. With a chat template, they are what the template renders."""

import json
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import lru_cache, partial
from itertools import pairwise
from typing import Any

import numpy as np

from megarl.config import DataConfig
from megarl.data.chat.conversations import Turn, calls_of
from megarl.data.chat.image_processor import image_processor
from megarl.data.chat.templates import Unwritable, reasoning_of, with_variables
from megarl.data.chat.token_counts import TokenCounter, is_overlong
from megarl.data.chat.turn_frame import frame
from megarl.data.checks import unusable
from megarl.data.problems import Unusable
from megarl.data.prompts import prompt_texts
from megarl.data.sft.rendered_turns import LOST_REASONING, Row, Run, Writer
from megarl.plugins.images import images_of
from megarl.types import Image, Prompt, UserError

Parts = tuple[np.ndarray, ...]  # a sequence as i32 arrays: context, target, and so on; only targets are in the loss

WRITERS = 64  # that are kept, one for each value of the rows' chat_template_kwargs


class Sequences(list[Parts]):
    """Sequences to train on. With data.images, `images` has those of each."""

    images: list[tuple[Image, ...]] | None = None

    def add(self, others: Sequences) -> None:
        if self.images or others.images:
            self.images = [*(self.images or [()] * len(self)), *(others.images or [()] * len(others))]
        self.extend(others)


class Targets:
    """Without a chat template: the prompt, then the answer's text and the end-of-sequence token."""

    def __init__(self, data: DataConfig, tokenizer: Any) -> None:
        self._data, self._tokenizer = data, tokenizer
        self._opened = frame(data, tokenizer).opened  # the part of the response that the prompt already contains
        self._count = TokenCounter(tokenizer, add_special_tokens=False)
        self._count_prompts = TokenCounter(tokenizer, add_special_tokens=True)
        self.losses: dict[str, tuple[int, str]] = {}  # warning -> how many rows `fits` has seen it for, and the first
        self.rejected: list[Unusable] = []  # the rows that `fits` has found the chat template to reject

    def fits(self, rows: Sequence[Row], limit: int | None, room: int | None = None) -> Sequence[bool | None]:
        """Return whether each target of each row has at most `limit` tokens, and each sequence at most `room`.

        None stands for a row that is `rejected`. Raises UserError for a row that needs a chat template.
        """
        for row in rows:
            if any(map(calls_of, row.reply)):
                raise UserError(
                    f"{row.id} has a tool call, which only a template can write; set data.chat_template=true"
                )
            self.note(row, {LOST_REASONING} if any(map(reasoning_of, row.reply)) else set())
        if limit is None:
            return [True] * len(rows)
        responses = [self.response_of(row) for row in rows]
        counts = self._count(responses, limit - 1)
        fits = [tokens < limit for tokens in counts]
        if room is None or self._data.max_prompt_tokens + limit <= room:
            return fits
        prompts = prompt_texts(self._data, rows, self._tokenizer)
        for i, bound in enumerate(self._count_prompts(prompts, room)):
            if bound > room:
                fits[i] = False
            elif fits[i] and bound + counts[i] >= room:  # both may be upper bounds
                fits[i] = len(self._tokenizer(prompts[i])["input_ids"]) + len(self._encoded([responses[i]])[0]) < room
        return fits

    def sequences(self, prompts: Sequence[Prompt]) -> Sequences:
        contexts = self._tokenizer(prompt_texts(self._data, prompts, self._tokenizer))["input_ids"]
        responses = self._encoded([self.response_of(prompt) for prompt in prompts])
        end = self._tokenizer.eos_token_id
        pairs = zip(contexts, responses, strict=True)
        return Sequences((np.array(context, np.int32), np.array([*ids, end], np.int32)) for context, ids in pairs)

    def response_of(self, row: Row) -> str:
        """Return the answer without what the prompt has opened."""
        with_space = row.answer.startswith(self._opened)
        return row.answer.removeprefix(self._opened if with_space else self._opened.strip())

    def _encoded(self, texts: list[str]) -> list[list[int]]:
        return self._tokenizer(texts, add_special_tokens=False)["input_ids"]

    def note(self, row: Row, losses: set[str]) -> None:
        for loss in sorted(losses):
            count, first = self.losses.get(loss, (0, row.id))
            self.losses[loss] = count + 1, first


class TemplateTargets(Targets):
    """With a chat template: the rendered conversation, up to the token that ends the assistant's last turn."""

    def __init__(self, data: DataConfig, tokenizer: Any) -> None:
        super().__init__(data, tokenizer)
        self._writer = lru_cache(WRITERS)(lambda kwargs: Writer(with_variables(data, json.loads(kwargs)), tokenizer))

    def fits(self, rows: Sequence[Row], limit: int | None, room: int | None = None) -> Sequence[bool | None]:
        return [self._fits(row, limit, room or self._data.max_prompt_tokens + (limit or 0)) for row in rows]

    def _fits(self, row: Row, limit: int | None, room: int) -> bool | None:
        try:
            chat, runs = self.runs(row)
        except Unwritable as error:
            self.rejected.append(unusable.recorded(row.source, row.id, error))
            return None
        self.note(row, {loss for run in runs for loss in run.losses})
        if limit is None:
            return True
        if not row.images and max(self._count([run.text for run in runs], room)) > room:
            return False
        targets = [run.text[span.start : span.stop] for run in runs for span in run.spans]
        if limit < room and max(self._count(targets, limit)) > limit:
            return False
        if not row.images:
            return True
        if any(is_overlong(run.text, room) for run in runs):
            return False
        return all(sum(map(len, parts)) <= room for parts in self.tokenised([(row, chat, run) for run in runs]))

    def sequences(self, prompts: Sequence[Prompt]) -> Sequences:
        """Return one sequence for each row, or several where the template rewrites a turn once another follows."""
        runs = [(row, chat, run) for row in prompts for chat, of_row in [self.runs(row)] for run in of_row]
        sequences = Sequences(self.tokenised(runs))
        if self._data.images:
            sequences.images = [images_of(chat[: run.spans[-1].message]) for _, chat, run in runs]
        return sequences

    def runs(self, row: Row, with_tail: bool = False) -> tuple[list[Turn], list[Run]]:
        """Return what `Writer.runs` does, or `Writer.with_tail` for the last run. Raises Unwritable."""
        writer = self._writer(json.dumps(row.template_kwargs, sort_keys=True))
        chat, runs = writer.runs(row)
        if with_tail:
            runs[-1] = writer.with_tail(row, chat, runs[-1])
        return chat, runs

    def tokenised(self, runs: Sequence[tuple[Row, list[Turn], Run]]) -> Iterator[Parts]:
        """Tokenise each text once, and cut it at its spans. A token that crosses a target's start belongs to it."""
        texts = [run.text for _, _, run in runs]
        encodings = self._tokenizer(texts, add_special_tokens=False, return_attention_mask=False)
        for (row, chat, run), ids, encoding in zip(runs, encodings["input_ids"], encodings.encodings, strict=True):
            places = range(len(ids))
            characters = [place for span in run.spans for place in (span.start, span.stop)][:-1]
            cuts = [bisect_right(places, place, key=partial(_end_of, encoding)) for place in characters]
            tokens = np.array(ids, np.int32)
            parts = [tokens[start:stop] for start, stop in pairwise([0, *cuts, len(ids)])]
            if row.images:
                processor = image_processor(self._tokenizer.name_or_path, self._data.image_processor)
                for i, (start, stop) in enumerate(pairwise([0, *(span.message for span in run.spans)])):
                    expanded = processor.expand(parts[2 * i].tolist(), images_of(chat[start:stop]), row.id)
                    parts[2 * i] = np.array(expanded, np.int32)
            yield tuple(parts)


def _end_of(encoding: Any, token: int) -> int:
    return encoding.token_to_chars(token)[1]


def targets_for(data: DataConfig, tokenizer: Any) -> Targets:
    return TemplateTargets(data, tokenizer) if data.chat_template else Targets(data, tokenizer)
