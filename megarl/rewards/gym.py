"""The reasoning_gym reward: a task's own scorer, on the last <answer>...</answer> of a response."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from megarl.plugins.gym import EXECUTING, create_dataset
from megarl.rewards.scoring import Batch, Limits, Score, Scorer, Settings
from megarl.runtime.messages.error_text import first_line


def limits(given: Limits, settings: Settings) -> Limits:
    """A worker's first call of a task imports the library and loads the task's files."""
    return replace(given, cpu_seconds=max(given.cpu_seconds, 20.0))


def scorer(settings: Settings) -> Scorer:
    datasets: dict[str, Any] = {}

    def score(batch: Batch) -> list[Score]:
        entry = dict(batch.prompt.row)
        if not isinstance(origin := entry.pop("reasoning_gym", None), tuple):  # no file's row holds a tuple
            return [Score(None, "the problem is not from a source reasoning_gym:TASK; choose another reward for it")]
        task, own = origin
        if task in EXECUTING and not settings.get("allow_code_execution"):
            reason = f"the scorer of {task} executes the model's answer as Python, without a sandbox"
            return [Score(None, f"{reason}; to accept that, set reward.allow_code_execution=true")]
        if repr(origin) not in datasets:  # some scorers read the task's settings
            datasets[repr(origin)] = create_dataset(task, own)
        from reasoning_gym.utils import extract_answer

        try:
            return [Score(float(datasets[repr(origin)].score_answer(extract_answer(batch.completions[0].text), entry)))]
        except MemoryError:
            raise
        except Exception as error:  # some raise on a malformed answer, which must not escape the loss as an error
            warning = f"the scorer of {task} raises on some answers; they score 0"
            return [Score(0.0, extra={"failure": first_line(error)}, warning=warning)]

    return Scorer(score)
