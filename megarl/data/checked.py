"""A run's data as the checks leave it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from megarl.config import Config
from megarl.data.loading import LoadedData, Split
from megarl.data.problems import Unusable
from megarl.data.prompts import PromptSet, Selection, checked_prompts


@dataclass(frozen=True)
class CheckedData:
    """The problems of a run, and which of them it uses. Only rank 0 has them."""

    problems: LoadedData
    selections: Mapping[Split, Selection]
    previews: Mapping[str, str] = field(default_factory=dict)  # a source's title -> its first prompt and ground truth
    # The training rows whose tests are unusable. They are skipped in place, so that the order of the others doesn't
    # depend on what the sandbox finds.
    skipped: Sequence[Unusable] = ()
    faults: Mapping[Split, Mapping[str, str]] = field(default_factory=dict)  # id -> what is wrong with a task's tests

    def prompts(self, config: Config, split: Split, tokenizer: Any) -> PromptSet:
        return checked_prompts(config, split, tokenizer, self.problems[split], self.selections[split])

    def unusable(self, config: Config, split: Split) -> list[Unusable]:
        """Return the rows that the run doesn't use, each with its reason, except for those that are too long."""
        rows = [*self.problems.unusable[split], *self.selections[split].rejected]
        if split == "train" and config.data.decontaminate:
            copies = {copy.row: copy for copy in self.problems.copies}.values()
            rows += [Unusable(copy.source, copy.id, f"a copy of the held-out {copy.original_id}") for copy in copies]
        return [*rows, *self.skipped] if split == "train" else rows
