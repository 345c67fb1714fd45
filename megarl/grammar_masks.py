"""The tokens that a grammar allowed at each position of a response; log-probs are renormalised over them.

Inside a JSON string nearly the whole vocabulary is allowed, and at the next position the same tokens again. So a mask
is a bit per token (token i is bit i % 8 of byte i // 8), compressed and in base64, and a response stores each distinct
mask once, with an index per position: 0 for no mask, else 1 + its place among the masks.
"""

import base64
import sys
import zlib
from collections.abc import Iterable, Sequence
from functools import lru_cache

import numpy as np


@lru_cache(maxsize=1024)
def packed(bits: bytes) -> str:
    return base64.b64encode(zlib.compress(bits, 1)).decode()


@lru_cache(maxsize=1024)
def unpacked(mask: str) -> np.ndarray:  # u8[V / 8]
    return np.frombuffer(zlib.decompress(base64.b64decode(mask)), np.uint8)


@lru_cache(maxsize=4096)
def is_forced(mask: str) -> bool:
    """Return whether a mask allows a single token, which then has no gradient."""
    return int.from_bytes(unpacked(mask).tobytes()).bit_count() == 1


def merged(parts: Iterable[tuple[np.ndarray, Sequence[str]]]) -> tuple[list[np.ndarray], list[str]]:
    """Return the index of each (index, masks) into one list of distinct masks, and that list."""
    numbers: dict[str, int] = {}
    indices = [
        np.array([0, *(numbers.setdefault(mask, len(numbers) + 1) for mask in masks)], np.int32)[index]
        for index, masks in parts
    ]
    return indices, [*map(sys.intern, numbers)]  # episodes with one schema have mostly the same masks


def table_of(masks: Sequence[str], vocabulary: int) -> np.ndarray:
    """Return u8[1 + masks, V / 8]: a row that allows every token, and then these masks."""
    table = np.zeros((1 + len(masks), -(-vocabulary // 8)), np.uint8)
    table[0] = 255
    for row, bits in zip(table[1:], map(unpacked, masks), strict=True):
        row[: len(bits)] = bits[: len(row)]
    return table
