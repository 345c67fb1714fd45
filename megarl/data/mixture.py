"""Divide each step's prompts among the sources of a mixture, so that each has its share over the run."""

from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

Sources = tuple[tuple[float, int], ...]  # the share of each, and its number of prompts


class Deal(NamedTuple):
    """A source's part of a step: `size` prompts from `start` on, in the order of one of its epochs."""

    epoch: int
    start: int
    size: int


def quotas(count: int, shares: Sequence[float]) -> list[float]:
    """Return each source's mean number of prompts in a step of `count`."""
    return [round(count * share / sum(shares), 9) for share in shares]


def deals_at(step: int, count: int, sources: Sources) -> list[Deal]:
    """Return each source's part of a step. It is a pure function, so resuming needs no state."""
    return _deals(1 << step.bit_length(), count, sources)[step]


@lru_cache(maxsize=2)
def _deals(steps: int, count: int, sources: Sources) -> list[list[Deal]]:
    """Every source gets its quota rounded down. The other prompts go to those that are furthest behind theirs."""
    exact = quotas(count, [share for share, _ in sources])
    uneven = [i for i, quota in enumerate(exact) if quota % 1]
    spare = count - sum(map(int, exact))
    behind, deals = [0.0] * len(sources), [[Deal(0, 0, 0)] * len(sources)]
    for _ in range(steps):
        behind = [round(lag + quota % 1, 9) for lag, quota in zip(behind, exact, strict=True)]
        sizes = [*map(int, exact)]
        for i in sorted(uneven, key=behind.__getitem__, reverse=True)[:spare]:
            sizes[i] += 1
            behind[i] -= 1
        deals.append([_next(*of_source) for of_source in zip(deals[-1], sizes, sources, strict=True)])
    return deals[1:]


def _next(last: Deal, size: int, source: tuple[float, int]) -> Deal:
    """An epoch ends when it has too few prompts left for the step."""
    start = last.start + last.size
    return Deal(last.epoch, start, size) if start + size <= source[1] else Deal(last.epoch + 1, 0, size)
