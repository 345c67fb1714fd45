"""Tries the user's filter, advantage and callbacks on the first step's prompts, with made-up responses."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from megarl.algorithms.custom import own_function, reads_rollout
from megarl.config import Config
from megarl.data.prompts import Splits, checked_prompts
from megarl.data.tokenizer import load_tokenizer
from megarl.plugins.loader import terms
from megarl.rewards.references import CHECKED
from megarl.rollout.callbacks import Callbacks, RunControl
from megarl.rollout.selection import credit_step, make_up_terms
from megarl.runtime.terminal import warn
from megarl.types import Prompt, RewardStatus, Rollout, Sample, SampleGroup, UserError


def check_functions(config: Config, command: str, problems: Splits) -> None:
    if command == "sft" and config.run.callbacks:
        warn("run.callbacks is ignored: it acts only in megarl train", "run.callbacks")
    if config.run.callback_arguments and not config.run.callbacks:
        warn("run.callback_arguments is ignored: it acts only with run.callbacks", "run.callback_arguments")
    if command == "train":
        check_turn_rewards(config)
    if command == "train" and (config.run.callbacks or reads_rollout(config.recipe)):
        prompts = checked_prompts(config, "train", load_tokenizer(config.model.path), problems["train"])
        try_functions(config, prompts.at_step(0, config.schedule.prompts_per_step, config.run.seed))


def check_turn_rewards(config: Config) -> None:
    recipe, rewarded = config.recipe, any(task.environment.turn_rewards for task in config.trained_tasks.values())
    if rewarded and recipe.advantage and not (function := own_function(recipe, "advantage")).takes("turn_rewards"):
        raise UserError(
            f"environment.turn_rewards=true, but {function} would ignore them; give it the parameter turn_rewards"
        )


def try_functions(config: Config, prompts: list[Prompt]) -> None:
    """Raises UserError."""
    _warn_of_blind_filter(config, prompts)
    callbacks = Callbacks(config, {})
    rollout = Rollout([_group(config, prompt, place) for place, prompt in enumerate(prompts)])
    make_up_terms(config, rollout.groups)
    try:
        credit_step(config, rollout, 0)
        with TemporaryDirectory(prefix="megarl-callbacks-") as folder:
            callbacks.after_evaluation(RunControl(Path(folder), is_trial=True), 0, {"eval/score": 0.5})
            for done in (1, 2):  # the second call gets the state of the first
                callbacks.after_step(RunControl(Path(folder), is_trial=True), done, {"reward/mean": 0.5}, rollout)
        if callbacks.failure:
            raise UserError(callbacks.failure)
    except UserError as error:
        raise UserError(f"{error} (in a trial with made-up responses)") from None


def _warn_of_blind_filter(config: Config, prompts: list[Prompt]) -> None:
    """Built-in filters are refused in these cases; the user's may not depend on all that it takes."""
    if not config.recipe.filter:
        return
    function = own_function(config.recipe, "filter")
    if "correct" in function.asks and any(task.reward.correct_at is None for task in config.trained_tasks.values()):
        why = "reward.correct_at=null makes no response correct"
        warn(f"{function} takes correct, but {why}; set a threshold, or filter by rewards", function.key)
    unanswered = (config.of_tasks[prompt.task] for prompt in prompts if not prompt.answer)
    ungraded = any(CHECKED.keys() & terms(task.reward.name) and not task.environment.may_score for task in unanswered)
    if ungraded and (asked := [name for name in function.asks if name in ("correct", "rewards", "terms")]):
        why = "problems without an answer aren't graded"
        warn(f"{function} takes {asked[0]}, but {why}; set data.answer_key", function.key)


def _group(config: Config, prompt: Prompt, place: int) -> SampleGroup:
    """Groups take turns: mixed with a truncated response, all correct, all wrong."""
    right, wrong = RewardStatus.CORRECT, RewardStatus.WRONG
    is_graded = config.of_tasks[prompt.task].reward.grade_truncated
    statuses = [[right, wrong if is_graded else RewardStatus.TRUNCATED, wrong], [right], [wrong]][place % 3]

    def sample(index: int) -> Sample:
        length, status = 3 + (place + index) % 5, statuses[index % len(statuses)]
        tokens, logprobs = np.resize(prompt.token_ids, length), -np.linspace(0.1, 2 + index, length, dtype=np.float32)
        finish = "length" if status is RewardStatus.TRUNCATED else "stop"
        return Sample(index, tokens, logprobs, f"Response {index}.", finish, np.zeros(length, np.int32), status)

    return SampleGroup(prompt, [*map(sample, range(config.schedule.samples_per_prompt))], greedy=sample(0))
