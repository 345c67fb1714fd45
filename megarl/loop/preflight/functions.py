"""Tries the user's functions on the first step's prompts, with made-up responses."""

from collections import Counter, defaultdict
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from megarl.algorithms.credit import valid_groups
from megarl.algorithms.custom import custom_function, step_arguments
from megarl.algorithms.trial import try_objective
from megarl.config import Config, RewardConfig
from megarl.config.jobs import OFFLINE_JOBS
from megarl.config.scores import deciding_fix, without_deciding_term
from megarl.data.chat.tokenizer import policy_tokenizer
from megarl.data.checked import CheckedData
from megarl.loop.preflight.services import impatient, unless_down
from megarl.loop.preflight.teacher_prompts import check_teacher_template
from megarl.plugins.calls import Offered
from megarl.plugins.loader import terms
from megarl.rewards.pool import Group
from megarl.rewards.references import CHECKED
from megarl.rewards.scoring import Completion, TrainerState
from megarl.rollout.callbacks import Callbacks, RunControl
from megarl.rollout.decoding import Reader
from megarl.rollout.group_hook import Addition, GivenReview, GroupHook
from megarl.rollout.selection import credit_step, fill_reward_terms, sample_arguments
from megarl.rollout.task import reward_pool
from megarl.rollout.teacher.prompts import TeacherPrompts
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import harmful, warn
from megarl.types import Prompt, RewardStatus, Rollout, Sample, SampleGroup, UserError

_GRADED = 32  # given responses of each task


def check_functions(config: Config, command: str, data: CheckedData) -> None:
    if command in OFFLINE_JOBS and config.run.callbacks:
        warn(ADVICE, "run.callbacks is ignored: it acts only in megarl train", "run.callbacks")
    if config.run.callback_arguments and not config.run.callbacks:
        warn(ADVICE, "run.callback_arguments is ignored: it acts only with run.callbacks", "run.callback_arguments")
    if command == "train":
        check_turn_rewards(config)
    if command == "train" and (config.training_functions or config.recipe.teacher_prompt):
        tokenizer = policy_tokenizer(config.model)
        prompts = data.prompts(config, "train", tokenizer)
        if config.recipe.teacher_prompt:
            check_teacher_template(config, prompts, data.problems["train"], tokenizer)
        try_functions(config, prompts.at_step(0, config.schedule.prompts_per_step, config.run.seed), tokenizer)


def check_turn_rewards(config: Config) -> None:
    recipe, rewarded = config.recipe, any(task.environment.turn_rewards for task in config.trained_tasks.values())
    if rewarded and recipe.advantage and not (function := custom_function(recipe, "advantage")).takes("turn_rewards"):
        raise UserError(
            f"environment.turn_rewards=true, but {function} would ignore them; give it the parameter turn_rewards"
        )


def try_functions(config: Config, prompts: list[Prompt], tokenizer: Any = None) -> None:
    """Run two made-up steps, of which the second gets the callbacks' state of the first. Raises UserError.

    A group hook and teacher prompts need the `tokenizer`.
    """
    _check_filter_has_grades(config, prompts)
    callbacks = Callbacks(config, states := dict[str, dict[str, Any]]())
    callbacks.check()
    hook = GroupHook(config, tokenizer) if config.recipe.group_hook else None
    teacher_prompts = TeacherPrompts(config, tokenizer) if config.recipe.teacher_prompt else None
    has_reference = config.run.track_kl or config.recipe.needs_reference
    given = defaultdict[str, list[Addition]](list)  # by task
    try:
        with TemporaryDirectory(prefix="megarl-callbacks-") as folder:
            callbacks.after_evaluation(RunControl(Path(folder), is_trial=True), 0, {"eval/score": 0.5})
            for step in (0, 1):
                groups = [_group(config, prompt, place + step) for place, prompt in enumerate(prompts)]
                rollout = Rollout(groups, requested_states=dict(states), states=dict(states))
                fill_reward_terms(config, groups)
                batches = hook.batches(groups, step, states) if hook else []
                for addition in (addition for _, batch in batches for addition in batch):
                    if addition.needs_grading and not step:  # a later one may be a made-up response from the state
                        given[addition.prompt.task].append(addition)
                    sample = addition.group.samples[0]
                    sample = addition.response.as_sample(0) if addition.response else sample
                    addition.group.samples.append(addition.as_added(replace(sample, status=RewardStatus.CORRECT)))
                fill_reward_terms(config, groups)
                if teacher_prompts:
                    for group in groups:
                        teacher_prompts.texts(group, step, states)
                credit_step(config, rollout, step, _made_up_scores(config, rollout, has_reference))
                if config.recipe.token_objective and config.run.callbacks:
                    try_objective(config.recipe, has_reference, step_arguments(step, states))
                callbacks.after_step(RunControl(Path(folder), is_trial=True), step + 1, {"reward/mean": 0.5}, rollout)
                if callbacks.failure:
                    raise UserError(callbacks.failure)
    except UserError as error:
        raise UserError(f"{error} (in a trial with made-up responses)") from None
    if given and not {"responses", "token_ids"}.intersection(custom_function(config.recipe, "group_hook").asks):
        for additions in given.values():
            _grade_given(config, additions[:_GRADED], tokenizer)


def _grade_given(config: Config, additions: list[Addition], tokenizer: Any) -> None:
    """Grade the responses that the hook has given for real rows of one task, and check that most pass."""
    task = config.of_tasks[additions[0].prompt.task]
    given = [(addition.prompt, addition.response.as_sample(0)) for addition in additions if addition.response]
    reader = Reader(task, tokenizer)
    texts = [reader.read(sample.response_ids, prompt.token_ids, prompt.prefill) for prompt, sample in given]
    state = TrainerState(max_steps=config.run.steps)
    with unless_down(config), reward_pool(impatient(task.reward)) as pool:
        verdicts = [
            pool.submit(Group(prompt, 1, state), 0, Completion(text, token_ids=sample.response_ids))
            for (prompt, sample), text in zip(given, texts, strict=True)
        ]
        review = GivenReview(config)
        for (prompt, sample), verdict in zip(given, verdicts, strict=True):
            sample.status, sample.score = verdict.result().status, verdict.result().score
            review.add(prompt, sample)
        review.check(max(Counter(id(addition.group) for addition in additions).values()))


def _made_up_scores(config: Config, rollout: Rollout, has_reference: bool) -> Offered:
    """Return stand-ins for the arguments that the learner computes for an advantage."""
    asked = custom_function(config.recipe, "advantage").asks if config.recipe.advantage else ()
    logprobs = sample_arguments(config, valid_groups(config.recipe, rollout.groups), 0)["rollout_logprobs"]
    scores = {"logprobs": logprobs, "entropy": lambda: [0.1 - values for values in logprobs()]}
    scores |= {"ref_logprobs": lambda: [0.9 * values for values in logprobs()]} if has_reference else {}
    return {name: compute for name, compute in scores.items() if name in asked}


def _check_filter_has_grades(config: Config, prompts: list[Prompt]) -> None:
    """Built-in filters are refused in these cases; the user's may not depend on all that it takes."""
    rewards = [task.reward for task in config.trained_tasks.values()]
    if tied := next((reward for reward in rewards if reward.is_tied), None):
        _check_needs_no_correct(config, tied)
    if not config.recipe.filter:
        return
    function = custom_function(config.recipe, "filter")
    if "correct" in function.asks and not tied and any(reward.correct_at is None for reward in rewards):
        why = "reward.correct_at=null makes no response correct"
        harmful(
            Harmful.UNGRADED_FILTER,
            f"{function} takes correct, but {why}; set a threshold, or filter by rewards",
            function.key,
        )
    unanswered = (config.of_tasks[prompt.task] for prompt in prompts if not prompt.answer)
    ungraded = any(CHECKED.keys() & terms(task.reward.name) and not task.environment.may_score for task in unanswered)
    if (
        ungraded
        and not config.learns_from_rewards
        and (asked := [name for name in function.asks if name in ("correct", "rewards", "terms")])
    ):
        why = "problems without an answer aren't graded"
        harmful(Harmful.UNGRADED_FILTER, f"{function} takes {asked[0]}, but {why}; set data.answer_key", function.key)


def _check_needs_no_correct(config: Config, reward: RewardConfig) -> None:
    for field in config.recipe.functions:
        if "correct" in (function := custom_function(config.recipe, field)).asks:
            words = f"{function} takes correct, but {without_deciding_term(reward)}; {deciding_fix(reward)}"
            harmful(Harmful.UNGRADED_FILTER, words, function.key)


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
