"""The rows of sft and dpo: which of them fit the token limits, and the token sequences of a step."""

from collections import Counter
from collections.abc import Iterator, Sequence, Set
from functools import cache
from itertools import groupby
from typing import Any

import numpy as np

from megarl.config import Config
from megarl.data.checks import unusable
from megarl.data.loading import Split, load_splits
from megarl.data.problems import Problem, Problems
from megarl.data.prompts import Selection, load_prompts, prompt_tokens
from megarl.data.sft.limits import data_of_form, token_limits
from megarl.data.sft.pairs import Pair, PairEncoder
from megarl.data.sft.rendered_turns import LOST_REASONING, THINKING_OFF, Row
from megarl.data.sft.targets import Sequences, targets_for
from megarl.data.sft.texts import encoded_whole, pieces_of
from megarl.types import Form, Prompt, UserError


class DemonstrationEncoder:
    """Measures and tokenises the demonstrations of one form."""

    def __init__(self, config: Config, form: Form, tokenizer: Any) -> None:
        self._form, self._tokenizer = form, tokenizer
        self._data, self._limits = data_of_form(config, form), token_limits(config, form)
        self.targets = targets_for(self._data, tokenizer)

    def fits(self, rows: Sequence[Problem]) -> list[bool | None]:
        """Return whether each row is within the limits; None if the chat template rejects it."""
        if self._form == "text":
            return [True] * len(rows)
        verdicts = [*self.targets.fits(rows, self._limits.response, self._limits.sequence)]
        places = [place for place, fits in enumerate(verdicts) if fits]
        if not places or self._data.chat_template and self._limits.prompt == self._limits.sequence:
            return verdicts
        counts = prompt_tokens(self._data, self._tokenizer, [rows[place] for place in places], None)
        for place, count in zip(places, counts.tolist(), strict=True):
            if not count:
                raise UserError(f"{rows[place].id} has no tokens; this model's tokenizer drops all of its text")
            verdicts[place] = count <= self._limits.prompt
        return verdicts

    def sequences(self, rows: Sequence[Prompt]) -> Sequences:
        if self._form != "text":
            return self.targets.sequences(rows)
        texts = encoded_whole(self._tokenizer, [row.text for row in rows])
        room, bos = self._limits.sequence, self._tokenizer.bos_token_id
        return Sequences(piece for ids in texts for piece in pieces_of(ids, room, bos))


def _by_form[Kind: Row](rows: Sequence[Kind]) -> Iterator[tuple[Form, list[Kind]]]:
    """Yield each run of rows that have one form."""
    for form, alike in groupby(rows, lambda row: row.form):
        yield form, [*alike]


def select_demonstrations(
    config: Config, split: Split, tokenizer: Any, problems: Problems, left_out: Set[int] = frozenset()
) -> Selection:
    """Select the rows within the token limits that the chat template can write, and report the others.

    Those whose indices are `left_out` count neither as kept nor as too long.
    """
    encoders: dict[Form, DemonstrationEncoder | PairEncoder] = {}
    verdicts: list[bool | None] = []
    for block in problems.blocks():
        for form, rows in _by_form(problems[block.start : block.stop]):
            if form not in encoders:
                encoders[form] = (PairEncoder if rows[0].rejected else DemonstrationEncoder)(config, form, tokenizer)
            verdicts += encoders[form].fits(rows)
    for row in left_out:
        verdicts[row] = None
    kept, too_long = Counter[str](), Counter[str]()
    for source, places in problems.by_source().items():
        of_source = verdicts[places.start : places.stop]
        kept[source], too_long[source] = of_source.count(True), of_source.count(False)
    rejected = [row for encoder in encoders.values() for row in encoder.targets.rejected]
    setting = "data.train" if split == "train" else "data.validation"
    unusable.report(rejected, len(problems) - len(rejected), setting, "use a model whose chat template takes them")
    losses: dict[str, tuple[int, str]] = {}
    for encoder in encoders.values():
        for loss, (count, first) in encoder.targets.losses.items():
            earlier_count, first = losses.get(loss, (0, first))
            losses[loss] = earlier_count + count, first
    selected = np.flatnonzero(np.array(verdicts, bool)).astype(np.int64)
    return Selection(selected.tobytes(), kept, too_long, rejected, losses)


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
        self.fixed_steps: dict[int, list[Prompt]] = {}  # the rows that a rehearsal puts in place of a step's own
        self._encoder = cache(lambda form: DemonstrationEncoder(config, form, tokenizer))
        self._pair_encoder = cache(lambda form: PairEncoder(config, form, tokenizer))
        if problems is None:
            problems = load_splits(config.data, config.run.job if config.is_offline else "sft")[split]
        self._forms = {problems[first].form for first in problems.firsts.values()}
        self.noun = "pairs" if problems[0].rejected else "texts" if self._forms == {"text"} else "demonstrations"
        self.selection = selection or select_demonstrations(config, split, tokenizer, problems)
        self.prompts = load_prompts(config.data, split, tokenizer, problems, self.selection, with_tokens=False)
        if split == "train":
            what = f"{self.noun} of data.train that fit the token limits"
            self.prompts.check_step(config.schedule.prompts_per_step, what, self.limits)
        elif not self.prompts.prompts:
            raise UserError(f"all rows of data.validation are over the token limits; increase {self.limits}")

    def __len__(self) -> int:
        return len(self.prompts.prompts)

    @property
    def limits(self) -> str:
        """The keys that decide which rows fit."""
        keys = [key for form in sorted(self._forms) for key in token_limits(self._config, form).keys]
        if self.noun == "pairs":  # of which both responses share a micro-batch
            keys.append("learner.micro_batch_tokens")
        return " or ".join(dict.fromkeys(keys))

    @property
    def serious_losses(self) -> dict[str, tuple[int, str]]:
        """Those of the `warnings` with which the model learns something else than the rows show."""
        losses = self.selection.losses.items()
        return {loss: rows for loss, rows in losses if loss.startswith((LOST_REASONING, THINKING_OFF))}

    @property
    def warnings(self) -> list[str]:
        return [f"{count} rows, first {first}: {loss}" for loss, (count, first) in self.selection.losses.items()]

    def rows_of_step(self, step: int) -> list[Prompt]:
        if step in self.fixed_steps:
            return self.fixed_steps[step]
        return self.prompts.at_step(step, self._config.schedule.prompts_per_step, self._config.run.seed)

    def in_batches(self) -> Iterator[Sequence[Prompt]]:
        """Yield all rows in the order of the data, as many at a time as a step has."""
        size = self._config.schedule.prompts_per_step
        for first in range(0, len(self), size):
            yield self.prompts.prompts[first : first + size]

    def at_step(self, step: int) -> Sequences:
        """Return the sequences of a step of sft."""
        return self.sequences(self.rows_of_step(step))

    def sequences(self, rows: Sequence[Prompt]) -> Sequences:
        sequences = Sequences()
        for form, alike in _by_form(rows):
            sequences.add(self._encoder(form).sequences(alike))
        return sequences

    def pairs(self, rows: Sequence[Prompt]) -> list[Pair]:
        return [pair for form, alike in _by_form(rows) for pair in self._pair_encoder(form).pairs(alike)]

    def __str__(self) -> str:
        dropped = f"{self.prompts.dropped} over the token limits dropped{self.prompts.dropped_by_source}"
        return f"{len(self)} {self.noun}, {dropped}"
