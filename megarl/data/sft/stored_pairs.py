"""Make preference pairs of the best and the worst stored response to each prompt."""

import json
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from megarl.config import Config
from megarl.data.chat.conversations import is_trained
from megarl.data.sft.stored_responses import DataRows, demonstrations_of, is_finished
from megarl.samples.table import StoredSample
from megarl.types import IMAGE_FILES


class StoredPair(NamedTuple):
    chosen: StoredSample
    rejected: StoredSample


def best_and_worst(rows: Iterable[StoredSample]) -> list[StoredPair]:
    """Return a pair for each prompt whose finished responses differ in reward; among equals, the later ones."""
    pairs: dict[tuple[bool, str, str, str], StoredPair] = {}
    for row in rows:
        if not is_finished(row) or not _is_one_conversation(row):
            continue
        prompt = (row.kind == "eval", row.set, row.prompt_id, _episode_prompt(row))
        chosen, rejected = pairs.get(prompt, (row, row))
        pairs[prompt] = StoredPair(max(row, chosen, key=_reward), min(row, rejected, key=_reward))
    return [pair for pair in pairs.values() if _is_preference(pair)]


def preference_rows(pairs: Sequence[StoredPair], config: Config) -> Iterator[dict[str, Any]]:
    """Yield rows with `prompt`, `chosen` and `rejected`. The prompt is what the policy has read."""
    data_rows, tasks = DataRows(config), config.of_tasks
    for pair in pairs:
        prompt = data_rows.prompt_of(pair.chosen)
        (chosen,), (rejected,) = (demonstrations_of(row, prompt, tasks[prompt.task].data) for row in pair)
        yield {"id": prompt.row_id or prompt.id, **_columns(chosen, rejected), "templated": True}


def _columns(chosen: dict[str, Any], rejected: dict[str, Any]) -> dict[str, Any]:
    """Return the columns of a pair, from the demonstrations of its two responses."""
    if "messages" not in chosen:
        return {"prompt": chosen["prompt"], "chosen": chosen["completion"], "rejected": rejected["completion"]}
    messages = chosen.pop("messages")
    start = next(place for place, message in enumerate(messages) if is_trained(message))
    return {"prompt": messages[:start], "chosen": messages[start:], "rejected": rejected["messages"][start:], **chosen}


def _reward(row: StoredSample) -> float:
    return row.reward or 0.0


def _is_preference(pair: StoredPair) -> bool:
    return _reward(pair.chosen) > _reward(pair.rejected) and pair.chosen.response != pair.rejected.response


def _is_one_conversation(row: StoredSample) -> bool:
    """Return whether a sample has no branches, and no images behind its prompt: the two of a pair share theirs."""
    turns = row.turns or []
    is_linear = [turn["after"] for turn in turns[1:]] == [*range(len(turns) - 1)]
    return is_linear and not any(IMAGE_FILES in message for turn in turns[1:] for message in turn["given"])


def _episode_prompt(row: StoredSample) -> str:
    """Return what an environment has put in the place of the row's prompt, which may differ between episodes."""
    return json.dumps([row.turns[0]["given"], row.turns[0].get("tools"), row.tools]) if row.turns else ""
