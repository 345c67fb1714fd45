"""Turn rows into the token sequences that sft trains on. With a chat template, that is what the template renders."""

import json
from bisect import bisect_right
from collections.abc import Iterator, Sequence, Set
from dataclasses import replace
from functools import lru_cache, partial
from itertools import pairwise
from typing import Any

import numpy as np

from megarl.config import Config, DataConfig
from megarl.config.data import SFT_LIMITS
from megarl.data.chat.conversations import Turn, calls_of
from megarl.data.chat.image_processor import image_processor
from megarl.data.chat.templates import Unwritable, reasoning_of, with_variables
from megarl.data.chat.token_counts import TokenCounter, is_overlong
from megarl.data.chat.turn_frame import frame
from megarl.data.checks import unusable
from megarl.data.loading import Split, load_splits
from megarl.data.problems import Problems, Unusable
from megarl.data.prompts import Selection, load_prompts, prompt_texts, select_fitting
from megarl.data.sft.rendered_turns import LOST_REASONING, THINKING_OFF, Row, Run, Writer
from megarl.models.family import architecture, read_hf_config
from megarl.plugins.images import images_of
from megarl.types import Image, Prompt, UserError

Parts = tuple[np.ndarray, ...]  # a sequence as i32 arrays: context, target, and so on; only targets are in the loss

WRITERS = 64  # that are kept, one for each value of the rows' chat_template_kwargs


class Sequences(list[Parts]):
    """Sequences to train on. With data.images, `images` has those of each."""

    images: list[tuple[Image, ...]] | None = None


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
            self._note(row, {LOST_REASONING} if any(map(reasoning_of, row.reply)) else set())
        if limit is None:
            return [True] * len(rows)
        responses = [self._response(row) for row in rows]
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
        responses = self._encoded([self._response(prompt) for prompt in prompts])
        end = self._tokenizer.eos_token_id
        pairs = zip(prompts, responses, strict=True)
        return Sequences((p.token_ids, np.array([*ids, end], np.int32)) for p, ids in pairs)

    def _response(self, row: Row) -> str:
        with_space = row.answer.startswith(self._opened)
        return row.answer.removeprefix(self._opened if with_space else self._opened.strip())

    def _encoded(self, texts: list[str]) -> list[list[int]]:
        return self._tokenizer(texts, add_special_tokens=False)["input_ids"]

    def _note(self, row: Row, losses: set[str]) -> None:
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
            chat, runs = self._runs(row)
        except Unwritable as error:
            self.rejected.append(unusable.recorded(row.source, row.id, error))
            return None
        self._note(row, {loss for run in runs for loss in run.losses})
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
        return all(sum(map(len, parts)) <= room for parts in self._tokenised([(row, chat, run) for run in runs]))

    def sequences(self, prompts: Sequence[Prompt]) -> Sequences:
        """Return one sequence for each row, or several where the template rewrites a turn once another follows."""
        runs = [(row, chat, run) for row in prompts for chat, of_row in [self._runs(row)] for run in of_row]
        sequences = Sequences(self._tokenised(runs))
        if self._data.images:
            sequences.images = [images_of(chat[: run.spans[-1].message]) for _, chat, run in runs]
        return sequences

    def _runs(self, row: Row) -> tuple[list[Turn], list[Run]]:
        return self._writer(json.dumps(row.template_kwargs, sort_keys=True)).runs(row)

    def _tokenised(self, runs: Sequence[tuple[Row, list[Turn], Run]]) -> Iterator[Parts]:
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


def token_limits(config: Config) -> tuple[int, int, int]:
    """Return the most tokens of a prompt, of a target and of a sequence."""
    prompt, response, limits = config.data.max_prompt_tokens, config.rollout.max_response_tokens, config.sft_limits
    if len(limits) == len(SFT_LIMITS):  # the checks have found room for their sum
        return prompt, response, prompt + response
    positions = architecture(read_hf_config(config.model.path)).max_position_embeddings
    room = min(positions, config.micro_batch_tokens)
    prompt = min(prompt, room) if "prompt" in limits else room
    response = response if "response" in limits else room
    return prompt, response, room


def select_demonstrations(
    config: Config, split: Split, tokenizer: Any, problems: Problems, left_out: Set[int] = frozenset()
) -> Selection:
    """Select the rows within the token limits that the chat template can write, and report the others."""
    prompt_limit, limit, room = token_limits(config)
    data = config.data.model_copy(update={"max_prompt_tokens": prompt_limit})
    targets = targets_for(data, tokenizer)
    setting = "data.train" if split == "train" else "data.validation"
    fits = partial(targets.fits, limit=limit, room=room)
    selection = select_fitting(data, setting, tokenizer, problems, fits, left_out=left_out)
    written = len(problems) - len(targets.rejected)
    unusable.report(targets.rejected, written, setting, "use a model whose chat template takes them")
    return replace(selection, rejected=targets.rejected, losses=targets.losses)


class Demonstrations:
    """Rows to train or validate on, tokenised when they are used; those over the token limits are dropped."""

    def __init__(
        self,
        config: Config,
        tokenizer: Any,
        problems: Problems | None = None,
        split: Split = "train",
        selection: Selection | None = None,
    ) -> None:
        """Without a `selection`, this takes a pass over all rows."""
        self._config = config
        prompt_limit, _, self.room = token_limits(config)
        data = config.data.model_copy(update={"max_prompt_tokens": prompt_limit})
        self._targets = targets_for(data, tokenizer)
        problems = load_splits(config.data, "sft")[split] if problems is None else problems
        self.selection = selection or select_demonstrations(config, split, tokenizer, problems)
        self.prompts = load_prompts(
            data, split, tokenizer, problems, self.selection, with_tokens=not data.chat_template
        )
        if split == "train":
            what = "demonstrations of data.train that fit the token limits"
            self.prompts.check_step(config.schedule.prompts_per_step, what, self.limits)
        elif not self.prompts.prompts:
            raise UserError(f"all rows of data.validation are over the token limits; increase {self.limits}")

    @property
    def limits(self) -> str:
        """The keys that decide which rows fit."""
        keys = [SFT_LIMITS[name] for name in self._config.sft_limits]
        if len(keys) < len(SFT_LIMITS):
            is_model = self.room < self._config.micro_batch_tokens
            keys.append(f"the model's {self.room} positions" if is_model else "learner.micro_batch_tokens")
        return " or ".join(keys)

    @property
    def serious_losses(self) -> dict[str, tuple[int, str]]:
        """Those of the `warnings` with which the model learns something else than the rows show."""
        losses = self.selection.losses.items()
        return {loss: rows for loss, rows in losses if loss.startswith((LOST_REASONING, THINKING_OFF))}

    @property
    def warnings(self) -> list[str]:
        return [f"{count} rows, first {first}: {loss}" for loss, (count, first) in self.selection.losses.items()]

    def at_step(self, step: int) -> Sequences:
        """Return the sequences of a training step."""
        count, seed = self._config.schedule.prompts_per_step, self._config.run.seed
        return self._targets.sequences(self.prompts.at_step(step, count, seed))

    def between(self, first: int, last: int) -> Sequences:
        """Return the sequences of these rows, in the order of the data."""
        return self._targets.sequences(self.prompts.prompts[first:last])

    def __str__(self) -> str:
        dropped = f"{self.prompts.dropped} over the token limits dropped{self.prompts.dropped_by_source}"
        return f"{len(self.prompts.prompts)} demonstrations, {dropped}"
