"""The alarms about failed set-ups, a tool that nearly always fails, and scored failures that are the rule."""

from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from megarl.monitoring.alarm_rules import ENOUGH_CALLS, FAILED_CALLS
from megarl.runtime.messages.log import ADVICE, CORRECTED, alarm
from megarl.sample_endings import Ending

_RECENT_CALLS = 256  # several prompts' worth, so that one hard problem raises no alarm


class FailingCalls:
    """Follows each tool's latest calls. An alarm is raised again only after half of them have succeeded."""

    def __init__(self, log: Path) -> None:
        self._log = log
        # What is counted, as the alarm names it -> the error of each recent one, or None
        self._errors = defaultdict[str, deque[str | None]](partial(deque, maxlen=_RECENT_CALLS))
        self._raised: set[str] = set()
        self._failed_setups = 0

    def alarms(self, episodes: Iterable[dict[str, Any]]) -> Iterator[str]:
        """Count these records of episodes, and yield a line for each alarm that begins with them."""
        for episode in episodes:
            if episode.get("ending") == Ending.SETUP_FAILURE:
                self._failed_setups += 1
                if str(self._failed_setups).rstrip("0") == "1":  # the 1st, 10th, 100th and so on
                    yield (
                        alarm(
                            CORRECTED,
                            f"{episode['reason']}; such episodes are masked ({self._failed_setups} so far): see "
                            f"{self._log}",
                            name="setup_failures",
                            count=self._failed_setups,
                        )
                    )
            for tool, error in episode.get("calls", ()):
                self._errors[f"calls of the tool {tool}"].append(error)
            self._errors["episodes"].append(episode["reason"] if episode.get("is_scored") else None)
        for subject, recent in self._errors.items():
            errors = Counter(error for error in recent if error is not None)
            share = errors.total() / len(recent)
            if share < 0.5:
                self._raised.discard(subject)
            elif share >= FAILED_CALLS and len(recent) >= ENOUGH_CALLS and subject not in self._raised:
                self._raised.add(subject)
                ((commonest, count),) = errors.most_common(1)
                yield (
                    alarm(
                        ADVICE,
                        f"{errors.total()} of the last {len(recent)} {subject} failed, {count} of them with "
                        f"{commonest}; unless that is the policy's mistake, fix the environment: see {self._log}",
                        name="failing_episodes",
                        failed=errors.total(),
                        of=len(recent),
                    )
                )
