"""The checks of what sft trains on: enough of each source's rows, and their reasoning."""

from collections import Counter
from pathlib import Path
from typing import Any

from megarl.config import Config
from megarl.data.chat.tokenizer import policy_tokenizer
from megarl.data.checked import CheckedData
from megarl.data.checks.unusable import FEW_SHARE
from megarl.data.loading import LoadedData, Split
from megarl.data.prompts import Selection
from megarl.data.sft.demonstrations import Demonstrations, select_demonstrations
from megarl.run.resume import held_by, recorded_config
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import collecting, harmful
from megarl.types import UserError


def check_demonstrations(config: Config, tokenizer: Any, loaded: LoadedData, split: Split) -> Selection:
    """Select the rows of a split to train or validate on, and check that they are enough."""
    problems = loaded[split]
    left_out = loaded.left_out(config.data) if split == "train" else set()
    selection = select_demonstrations(config, split, tokenizer, problems, left_out)
    demonstrations = Demonstrations(config, tokenizer, problems, split, selection)
    key = "data.train" if split == "train" else "data.validation"
    unusable_rows = [*loaded.unusable[split], *selection.rejected]
    unusable = Counter(row.source for row in unusable_rows)
    unread = Counter(row.source for row in loaded.unusable[split])
    for source, rows in problems.by_source().items():
        too_long, total = demonstrations.prompts.dropped_of.get(source, 0), len(rows) + unread[source]
        if too_long + unusable[source] <= max(FEW_SHARE * total, 1):
            continue
        if too_long >= unusable[source]:
            why = f"{too_long} are over the token limits; increase {demonstrations.limits}, or remove those rows"
        else:
            row = next(row for row in unusable_rows if row.source == source)
            why = f"{unusable[source]} are unusable, such as {row.row}: {row.reason}; correct or remove those rows"
        words = f"{key}={source}: {too_long + unusable[source]} of {total} demonstrations would be dropped: {why}"
        harmful(Harmful.DROPPED_DEMONSTRATIONS, words, key)
    if split == "train":
        for loss, (count, first) in demonstrations.serious_losses.items():
            if count > FEW_SHARE * len(problems):
                harmful(Harmful.LOST_REASONING, f"{count} of {len(problems)} rows, first {first}: {loss}", key)
    return selection


def check_same_rows(config: Config, data: CheckedData) -> None:
    """Raise UserError if a resumed run's micro-batches fit other rows than before, which would change their order."""
    folder, key = Path(config.run.dir), "micro_batch_tokens"
    if held_by(folder) != "sft":
        return
    tokens = recorded_config(folder).micro_batch_tokens
    if tokens == config.micro_batch_tokens:
        return
    before = config.with_settings(learner={key: tokens})
    problems, left_out = data.problems["train"], data.problems.left_out(config.data)
    with collecting():  # the rows have been reported
        selection = select_demonstrations(before, "train", policy_tokenizer(config.model), problems, left_out)
    if selection.rows != data.selections["train"].rows:
        raise UserError(
            f"learner.{key}={config.micro_batch_tokens} fits other demonstrations than the {tokens} that "
            f"{folder} began with; keep that value, or continue in a new stage (run.init_from)"
        )
