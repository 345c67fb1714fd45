"""Show one prompt of each source as the policy reads it, with its ground truth as the reward understands it."""

from collections.abc import Iterator
from typing import Any

import numpy as np

from megarl.config import Config, RewardConfig
from megarl.config.jobs import OFFLINE_JOBS
from megarl.data.checked import CheckedData
from megarl.data.loading import Split
from megarl.data.problems import Problem
from megarl.data.prompts import prompt_texts
from megarl.plugins.loader import terms
from megarl.rewards.explanations import explained
from megarl.runtime.messages.terminal import printable, shortened
from megarl.types import Prompt

MAX_PROMPT = 6000  # characters that are shown; a longer prompt loses its middle
MAX_TRUTH = 400


def previews_of(config: Config, command: str, data: CheckedData, tokenizer: Any) -> dict[str, str]:
    """Return a text about the first problem that the run uses of each source, by a title with its split."""
    previews = {}
    for split, problem in _first_problems(data):
        task = config.of_tasks[problem.task]
        prompt = problem.text if problem.form == "text" else prompt_texts(task.data, [problem], tokenizer)[0]
        scope = ", before the environment adds to it" if task.environment.has_episodes else ""
        truths = _responses(problem) if command in OFFLINE_JOBS else _truths(task.reward, problem.as_prompt())
        lines = [f"{'Prompt' if truths else 'Text'} of {problem.id}{scope}:", shortened(prompt, MAX_PROMPT)]
        lines += [shortened(truth, MAX_TRUTH) for truth in truths]
        previews[printable(f"data.{split}: {problem.source}")] = printable("\n".join(lines))
    return previews


def _first_problems(data: CheckedData) -> Iterator[tuple[Split, Problem]]:
    skipped = {row.row for row in data.skipped}
    for split, problems in data.problems.items():
        selected = np.frombuffer(data.selections[split].rows, np.int64)
        for rows in problems.by_source().values():
            candidates = (problems[int(row)] for row in selected[(selected >= rows.start) & (selected < rows.stop)])
            usable = (problem for problem in candidates if split == "eval" or problem.id not in skipped)
            yield split, next(usable, problems[rows.start])


def _responses(problem: Problem) -> list[str]:
    if problem.rejected:
        return [f"Chosen: {problem.answer}", f"Rejected: {problem.rejected[-1]['content']}"]
    return [] if problem.form == "text" else [f"Response: {problem.answer}"]


def _truths(reward: RewardConfig, prompt: Prompt) -> list[str]:
    return [f"Ground truth for {name}: {explained(name, prompt, reward.code.tests_key)}" for name in terms(reward.name)]
