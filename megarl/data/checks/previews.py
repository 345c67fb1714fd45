"""Show one prompt of each source as the policy reads it, with its ground truth as the reward understands it."""

from typing import Any

from megarl.config import Config, RewardConfig
from megarl.data.problems import Problems
from megarl.data.prompts import prompt_texts
from megarl.plugins.loader import terms
from megarl.rewards.explanations import explained
from megarl.runtime.messages.terminal import printable, shortened
from megarl.types import Prompt

MAX_PROMPT = 6000  # characters that are shown; a longer prompt loses its middle
MAX_TRUTH = 400


def previews_of(config: Config, command: str, problems: Problems, tokenizer: Any) -> dict[str, str]:
    """Return a text for each source, about its first usable problem."""
    previews = {}
    for source, index in problems.firsts.items():
        usable = (problems[i] for i in range(index, len(problems)) if problems[i].id not in problems.skipped)
        problem = next(usable, problems[index])
        task = config.of_tasks[problem.task]
        (prompt,) = prompt_texts(task.data, [problem], tokenizer)
        scope = ", before the environment adds to it" if task.environment.has_episodes else ""
        truths = [f"Response: {problem.answer}"] if command == "sft" else _truths(task.reward, problem.as_prompt())
        lines = [f"Prompt of {problem.id}{scope}:", shortened(prompt, MAX_PROMPT)]
        previews[source] = printable("\n".join([*lines, *(shortened(truth, MAX_TRUTH) for truth in truths)]))
    return previews


def _truths(reward: RewardConfig, prompt: Prompt) -> list[str]:
    return [f"Ground truth for {name}: {explained(name, prompt, reward.code.tests_key)}" for name in terms(reward.name)]
