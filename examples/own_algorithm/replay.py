"""Replay, as in RLEP (arXiv 2507.07451): a group without a success gets the prompt's latest one."""

from base64 import b64decode, b64encode
from zlib import compress, decompress

import numpy as np

from megarl.algorithms import Given


def remember(*, state, row_ids, correct, token_ids):
    """A callback, whose state is in every checkpoint. Unlike a list, a string is not copied at each step."""
    successes = state.setdefault("successes", {})
    samples = zip(row_ids, correct, token_ids, strict=True)
    for row_id, tokens in {row_id: tokens for row_id, is_correct, tokens in samples if is_correct}.items():
        successes[row_id] = b64encode(compress(tokens.int().numpy().tobytes(), 1)).decode()
    return {"prompts": len(successes)}


def replay(*, state, row_ids, correct):
    stored = state.get("successes", {}).get(row_ids[0])
    if stored is None or correct.any():
        return None
    return Given(np.frombuffer(decompress(b64decode(stored)), np.int32))
