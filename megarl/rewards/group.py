"""The responses to one prompt, as the reward pool collects them."""

from __future__ import annotations

import asyncio

from megarl.rewards.scoring import Completion, TrainerState
from megarl.rewards.verdicts import Verdict
from megarl.types import Prompt
from megarl.workers.parcels import Shared


class Group:
    """The responses to one prompt. A batched reward waits until all were passed to the pool's `submit` or `skip`."""

    def __init__(
        self, prompt: Prompt, size: int, state: TrainerState | None = None, is_evaluation: bool = False
    ) -> None:
        self.is_evaluation = is_evaluation  # then failed calls are repeated, and no failure of a response is masked
        self.prompt = prompt
        self.shared_prompt: Shared | None = None  # for the workers, from their first call on
        self.state = state or TrainerState()
        self.completions: dict[int, Completion] = {}
        self.environment_scores: dict[int, float] = {}  # by index, for the term `environment`
        self.complete = asyncio.Event()  # set once all `size` responses have been added or skipped
        self.calls: dict[str, asyncio.Task[dict[int, Verdict]]] = {}  # by name, the one call of each batched reward
        self._missing_responses = size

    def add(self, index: int, completion: Completion | None) -> None:
        """Store the group's response `index`, or count it as skipped if None. The last response sets `complete`."""
        if completion is not None:
            self.completions[index] = completion
        self._missing_responses -= 1
        if not self._missing_responses:
            self.complete.set()
