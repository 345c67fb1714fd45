"""The checks of what sft trains on: enough of each source's rows, and their reasoning."""

from collections import Counter
from pathlib import Path
from typing import Any

from megarl.config import Config
from megarl.data.checks.unusable import FEW_SHARE
from megarl.data.loading import Split
from megarl.data.problems import Problems
from megarl.data.sft.demonstrations import Demonstrations
from megarl.run.resume import held_by, recorded_config
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import harmful
from megarl.types import UserError


def check_demonstrations(config: Config, tokenizer: Any, problems: Problems, split: Split) -> None:
    demonstrations = Demonstrations(config, tokenizer, problems, split)
    key = "data.train" if split == "train" else "data.validation"
    unusable = Counter(row.source for row in problems.unusable)
    unread = Counter(row.source for row in problems.unusable if row.row not in problems.skipped)
    for source, rows in problems.by_source().items():
        too_long, total = demonstrations.prompts.dropped_of.get(source, 0), len(rows) + unread[source]
        if too_long + unusable[source] <= max(FEW_SHARE * total, 1):
            continue
        if too_long >= unusable[source]:
            why = f"{too_long} are over the token limits; increase {demonstrations.limits}, or remove those rows"
        else:
            row = next(row for row in problems.unusable if row.source == source)
            why = f"{unusable[source]} are unusable, such as {row.row}: {row.reason}; correct or remove those rows"
        words = f"{key}={source}: {too_long + unusable[source]} of {total} demonstrations would be dropped: {why}"
        harmful(Harmful.DROPPED_DEMONSTRATIONS, words, key)
    if split == "train":
        for loss, (count, first) in demonstrations.serious_losses.items():
            if count > FEW_SHARE * len(problems):
                harmful(Harmful.LOST_REASONING, f"{count} of {len(problems)} rows, first {first}: {loss}", key)
        _check_same_rows(config, tokenizer, problems, demonstrations)


def _check_same_rows(config: Config, tokenizer: Any, problems: Problems, demonstrations: Demonstrations) -> None:
    """Raise UserError if a resumed run's micro-batches fit other rows than before, which would change their order."""
    folder, key = Path(config.run.dir), "micro_batch_tokens"
    if held_by(folder) != "sft":
        return
    tokens = recorded_config(folder).learner.micro_batch_tokens
    before = config.with_settings(learner={key: tokens})
    if Demonstrations(before, tokenizer, problems).prompts.dropped != demonstrations.prompts.dropped:
        raise UserError(
            f"learner.{key}={config.learner.micro_batch_tokens} fits other demonstrations than the {tokens} that "
            f"{folder} began with; keep that value, or continue in a new stage (run.init_from)"
        )
