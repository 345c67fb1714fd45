"""Per-token values of some of a step's samples, such as ratio and advantage; the report colours the tokens by them."""

from collections.abc import Callable
from functools import cache
from typing import Any

import numpy as np

from megarl.batches.batching import Update
from megarl.batches.samples import SelectedSamples
from megarl.learner.learner import Learner

MOST_TOKENS = 4096  # recorded per step
PARTS = 4  # tokens that may form one character


def record_tokens(learner: Learner, tokenizer: Any, kept: SelectedSamples | None, updates: list[Update]) -> None:
    """Set `by_token` on samples that were learned from, as far as the model's first replica had them.

    Collective; rank 0 holds the samples.
    """
    mesh = learner.mesh
    is_first = mesh.reports and mesh.dp_rank == 0
    everyone = mesh.collect(_values(updates, learner.recipe.old_policy) if is_first else {})
    if not everyone or not any(everyone):
        return
    read = _reader(tokenizer)
    for number, values in (item for found in everyone for item in found.items()):
        assert kept
        sample = kept.sample(number)
        sample.by_token = {"text": _texts(read, sample.response_ids[: len(values["ratio"])]), **values}


def _values(updates: list[Update], old_policy: str) -> dict[int, dict[str, list[float | None]]]:
    """Return sequence number -> name -> a value for each response token; None on tokens that the policy didn't sample.

    `mismatch`, the learner's log-prob less the engine's, is from the first update that learned from the sequence;
    `advantage` and `ratio` are from the last.
    """
    found: dict[int, dict[str, list[float | None]]] = {}
    room = MOST_TOKENS
    for update in updates:
        minibatch, batch = update.minibatch, update.minibatch.batch
        assert minibatch.numbers is not None and batch.rollout_logprobs is not None
        old = update.logprobs if batch.old_logprobs is None else batch.old_logprobs
        scored = update.logprobs if old_policy == "rollout" else old
        tensors = {
            "mismatch": scored - batch.rollout_logprobs,
            "ratio": (update.logprobs - old).exp(),
            "advantage": batch.advantages,
        }
        columns = {name: tensor.nan_to_num().numpy() for name, tensor in tensors.items()}  # JSON has no infinities
        sampled = (batch.drawn_mask > 0).numpy()
        starts = (batch.cu_seqlens[:-1] + batch.prompt_lengths).tolist()
        for number, start, end in zip(minibatch.numbers.tolist(), starts, batch.cu_seqlens[1:].tolist(), strict=True):
            end = min(end, start + (len(found[number]["ratio"]) if number in found else room))
            own = sampled[start:end].tolist()
            if not any(own):  # the sequence was rejected or added, or there is no room left
                continue
            room -= 0 if number in found else end - start
            values = {name: _shown(column[start:end], own) for name, column in columns.items()}
            found[number] = values | ({"mismatch": found[number]["mismatch"]} if number in found else {})
    return found


def _shown(column: np.ndarray, own: list[bool]) -> list[float | None]:
    """Round to three digits; None where the token isn't `own`."""
    pairs = zip(column.tolist(), own, strict=True)
    return [float(f"{value:.3g}") if counts else None for value, counts in pairs]


def texts(tokenizer: Any, token_ids: np.ndarray) -> list[str]:
    """Return the text that each token adds. If several tokens form one character, the last of them has it."""
    return _texts(_reader(tokenizer), token_ids)


def _reader(tokenizer: Any) -> Callable[..., str]:
    """Return a function from token ids to the text that they add, which decodes the same ids only once."""

    @cache
    def behind_first(*ids: int) -> str:  # some tokenizers drop the space at the beginning of a text
        return str(tokenizer.decode([*first, *ids], skip_special_tokens=False, clean_up_tokenization_spaces=False))

    first = tokenizer("1", add_special_tokens=False)["input_ids"]
    return lambda *ids: behind_first(*ids).removeprefix(behind_first())


def _texts(read: Callable[..., str], token_ids: np.ndarray) -> list[str]:
    found, waiting = [], []
    for token in token_ids.tolist():
        waiting.append(token)
        text = read(*waiting)
        is_part = text.endswith("�") and len(waiting) < PARTS
        found.append("" if is_part else text)
        waiting = waiting if is_part else []
    return found
