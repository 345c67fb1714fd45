"""Turn a column of texts into token sequences: every token after the first is a target once."""

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from megarl.data.sft.targets import Parts


def encoded_whole(tokenizer: Any, texts: Sequence[str]) -> list[list[int]]:
    """Return each text's tokens with the tokenizer's special ones, and with one end-of-sequence token at the end."""
    encoded: list[list[int]] = tokenizer([*texts], verbose=False)["input_ids"]
    for text, ids in zip(texts, encoded, strict=True):
        if ids[:2] == [tokenizer.bos_token_id] * 2 and text.startswith(tokenizer.bos_token):
            del ids[0]
        if ids[-1:] != [tokenizer.eos_token_id]:
            ids.append(tokenizer.eos_token_id)
    return encoded


def pieces_of(ids: list[int], room: int, bos_token_id: int | None) -> Iterator[Parts]:
    """Cut a text into sequences of at most `room` tokens.

    A later piece reads the last token of the one before it. If the text begins with BOS, so does each piece: many
    models predict badly without it.
    """
    opening = ids[:1] if ids[:1] == [bos_token_id] else []
    context, start = ids[:1], 1
    while start < len(ids):
        stop = start + max(room - len(context), 1)
        yield np.array(context, np.int32), np.array(ids[start:stop], np.int32)
        context, start = [*opening, *ids[stop - 1 : stop]], stop
