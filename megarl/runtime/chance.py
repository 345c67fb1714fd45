"""How much evidence a finding needs, so that chance alone stops a healthy run less than once in 1,000 runs."""

from __future__ import annotations

import math

FALSE_ALARM = 1e-3  # the most that a rule may risk in a whole run


def chance_at(look: int, chance: float = FALSE_ALARM) -> float:
    """Return what a rule may risk at its look number 1, 2 and so on. The sum over any number of looks is `chance`."""
    return chance / (look * (look + 1))


def trials_without(share: float, chance: float = FALSE_ALARM) -> int:
    """Return how many trials in a row may lack an event, with this chance, although it has `share` in each."""
    return math.ceil(math.log(chance) / math.log1p(-share))


def shows_more_than(share: float, count: float, trials: float, chance: float = FALSE_ALARM) -> bool:
    """Return whether `count` events in `trials` random draws rule out a `share` or less, but for this chance.

    This is Chernoff's bound, which also holds for draws without replacement (Hoeffding 1963, theorems 1 and 4).
    """
    if count <= share * trials:
        return False
    seen = count / trials
    divergence = seen * math.log(seen / share)
    if seen < 1:
        divergence += (1 - seen) * math.log((1 - seen) / (1 - share))
    return trials * divergence > -math.log(chance)
