"""The earlier steps that a step is compared with to find spikes: those in which the schedule was at a similar point.

KL, loss and mismatch grow with the distance between two policies, and the config schedules that distance: by the
critic's head start, warm-up, reference resets and staleness, which also rises whenever the learner pauses. Adam moves
weights by about the learning rate, so the distance is measured as the sum of the learning rates in between.
"""

import math
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable

from megarl.config import Config
from megarl.monitoring.alarm_rules import GRAD_NORM, JUMPS
from megarl.types import Metrics

WINDOW = 30  # earlier steps that a metric is compared with
ALIKE = 2.0  # factor by which two steps' distances may differ
MOVEMENT = ("step", "optim/lr", GRAD_NORM)  # all that is needed of the steps before the window


class Baseline:
    """The recorded steps of a run, in their order."""

    def __init__(self, config: Config, rows: Iterable[Metrics] = ()) -> None:
        self._config = config
        self.recent: deque[Metrics] = deque(maxlen=WINDOW)
        self._steps: list[int] = []
        self._sums = [0.0]  # of the learning rates before each of `_steps`, and of all
        for row in rows:
            self.add(row)

    @property
    def next_step(self) -> int:
        return self._steps[-1] + 1 if self._steps else 1

    def add(self, row: Metrics) -> None:
        self.recent.append(row)
        self._steps.append(int(row["step"]))
        self._sums.append(self._sums[-1] + _rate(row))

    def peers(self, row: Metrics) -> dict[str, list[Metrics]]:
        """Return, for each watched metric, the recent steps that are comparable with this later one."""
        return {name: [past for past in self.recent if self._is_alike(name, past, row)] for name in JUMPS}

    def _is_alike(self, name: str, past: Metrics, row: Metrics) -> bool:
        """A step with a much smaller distance says nothing about this one. One with a larger distance only widens the
        range, except of the loss: that has a sign, and a KL penalty may have cancelled the rest of it."""
        is_kl, is_loss, steps = name == "policy/kl_k1", name == "optim/loss", (past, row)
        if is_loss or name == "mismatch/mean":
            then, now = (self._from_sampler(one) + _within(one) * is_loss for one in steps)
            if now > ALIKE * then:
                return False
        has_penalty = self._config.schedule.reference_every and self._config.recipe.kl_coef
        if not (is_kl or (has_penalty and name != "mismatch/mean")):
            return True
        if self._is_inherited(past) != self._is_inherited(row):
            return False
        then, now = (self._between(self._reset(one), int(one["step"]) - 1) + _within(one) * is_kl for one in steps)
        return now <= ALIKE * then and (then <= ALIKE * now or not is_loss)

    def _reset(self, row: Metrics) -> int:
        """Return the weight version at which a step's reference was last reset."""
        done, every = int(row["step"]) - 1, self._config.schedule.reference_every
        return done - done % every if every else 0

    def _is_inherited(self, row: Metrics) -> bool:
        """Whether a step's reference is from before this stage, and so at an unknown distance."""
        return bool(self._config.run.init_from) and self._reset(row) < next(filter(None, self._steps), 0)

    def _from_sampler(self, row: Metrics) -> float:
        done, lag = int(row["step"]) - 1, row.get("staleness/mean", 0.0)
        return self._between(done - math.ceil(lag), done) * lag / math.ceil(lag) if lag > 0 else 0.0

    def _between(self, older: int, newer: int) -> float:
        """Return the distance between two weight versions."""
        return self._sums[bisect_right(self._steps, newer)] - self._sums[bisect_right(self._steps, older)]


def _within(row: Metrics) -> float:
    """Return the part of a step's own distance that lies before its updates, on average: none if it has only one."""
    return _rate(row) * (1 - 1 / max(row.get("updates/count", 1), 1)) / 2


def _rate(row: Metrics) -> float:
    """Return the learning rate of a step, or 0 if it had nothing to learn from."""
    return row.get("optim/lr", 0.0) if row.get(GRAD_NORM) else 0.0
