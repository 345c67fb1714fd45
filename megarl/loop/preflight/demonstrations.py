"""The checks of what sft and dpo train on: enough of each source's rows, and their reasoning."""

from collections import Counter
from pathlib import Path
from typing import Any

from megarl.config import Config
from megarl.config.jobs import OFFLINE_JOBS
from megarl.data.chat.token_counts import TokenCounter
from megarl.data.chat.tokenizer import policy_tokenizer
from megarl.data.checked import CheckedData
from megarl.data.checks.unusable import FEW_SHARE
from megarl.data.loading import LoadedData, Split
from megarl.data.problems import Problems
from megarl.data.prompts import Selection
from megarl.data.sft.demonstrations import Demonstrations, select_demonstrations
from megarl.data.sft.limits import ROW_LIMITS, token_limits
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
        words = (
            f"{key}={source}: {too_long + unusable[source]} of {total} {demonstrations.noun} would be dropped: {why}"
        )
        harmful(Harmful.DROPPED_DEMONSTRATIONS, words, key)
    if split == "train":
        for loss, (count, first) in demonstrations.serious_losses.items():
            if count > FEW_SHARE * len(problems):
                harmful(Harmful.LOST_REASONING, f"{count} of {len(problems)} rows, first {first}: {loss}", key)
    return selection


def check_same_rows(config: Config, data: CheckedData) -> None:
    """Raise UserError if a resumed run's micro-batches fit other rows than before, or cut its texts elsewhere."""
    folder = Path(config.run.dir)
    if held_by(folder) not in OFFLINE_JOBS:
        return
    recorded = recorded_config(folder)
    earlier = recorded.learner.model_dump(include=ROW_LIMITS) | {"micro_batch_tokens": recorded.micro_batch_tokens}
    now = config.learner.model_dump(include=ROW_LIMITS) | {"micro_batch_tokens": config.micro_batch_tokens}
    changed = [key for key in sorted(now) if now[key] != earlier[key]]
    if not changed:
        return
    before, tokenizer = config.with_settings(learner=earlier), policy_tokenizer(config.model)
    problems, left_out = data.problems["train"], data.problems.left_out(config.data)
    with collecting():  # the rows have been reported
        selection = select_demonstrations(before, "train", tokenizer, problems, left_out)
    if selection.rows != data.selections["train"].rows:
        effect = "fits other demonstrations"
    elif _cuts_texts_elsewhere(config, before, tokenizer, problems):
        effect = "cuts texts into other pieces"
    else:
        return
    key = changed[0]
    raise UserError(
        f"learner.{key}={now[key]} {effect} than the {earlier[key]} that {folder} began with; keep that value, or "
        "continue in a new stage (run.init_from)"
    )


def _cuts_texts_elsewhere(config: Config, before: Config, tokenizer: Any, problems: Problems) -> bool:
    rooms = {token_limits(settings, "text").sequence for settings in (config, before)}
    if len(rooms) == 1:
        return False
    count, limit = TokenCounter(tokenizer, add_special_tokens=True), min(rooms) - 1  # one is the end of the sequence
    texts = (problem.text for problem in problems if problem.form == "text" and not problem.rejected)
    return any(count([text], limit)[0] > limit for text in texts)
