"""The checks of a run's problems, and of the prompts that they become."""

import sys
from collections import Counter
from contextlib import closing
from dataclasses import replace
from typing import Any

from megarl.config import Config
from megarl.config.jobs import OFFLINE_JOBS
from megarl.data.chat.tokenizer import policy_tokenizer
from megarl.data.checked import CheckedData
from megarl.data.checks.unusable import FEW_SHARE
from megarl.data.checks.unusable import FILE as UNUSABLE
from megarl.data.loading import LoadedData, Split, Splits
from megarl.data.problems import Problems
from megarl.data.prompts import PromptSet, Selection, checked_prompts, longest_prompt, select_prompts
from megarl.data.tasks import load_tasks
from megarl.loop.preflight.services import check_python, unless_down
from megarl.loop.preflight.tasks import of_each_task
from megarl.models.family import read_hf_config
from megarl.plugins.loader import terms
from megarl.run.prompt_settings import prompt_room, with_prompt_settings
from megarl.run.resume import begun_origins
from megarl.runtime.messages.checklist import Checklist
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import ADVICE, CORRECTED
from megarl.runtime.messages.terminal import harmful, warn
from megarl.types import UserError


def check_data(config: Config, command: str, problems: LoadedData | None = None) -> LoadedData:
    """Return the problems of each split that the command uses, unless they are given. Raises UserError."""
    if problems is None:
        problems = load_tasks(config, command, begun_origins(config))
    needs_images = config.data.images and not config.has_episodes  # which may bring their own
    if needs_images and not any(problem.images for members in problems.values() for problem in members):
        warn(
            ADVICE,
            "data.images=true, but the data has no images; name their column in data.image_key",
            "data.image_key",
        )
    if command != "eval" and config.schedule.prompts_per_step > len(problems["train"]):
        raise UserError(
            f"schedule.prompts_per_step={config.schedule.prompts_per_step} is more than the {len(problems['train'])} "
            f"rows of {'the tasks' if config.tasks else f'data.train={config.data.train}'}; use at most that"
        )
    if problems.copies:
        _check_held_out(config, problems)
    return problems


def check_rows(
    checks: Checklist, config: Config, command: str, problems: LoadedData
) -> tuple[Config, CheckedData] | None:
    """Decide how the problems become prompts, check those, and select the ones that fit. None after an error."""
    with checks.check() as outcome:
        config = with_prompt_settings(config, problems, command)
        check_prompts(config, command, problems)
        selections = check_lengths(config, command, problems)
    return (config, CheckedData(problems, selections)) if outcome.is_complete else None


@of_each_task
def check_services(config: Config, command: str, problems: Splits) -> None:
    """Check that the environment can be loaded, and that the teacher answers."""
    from megarl.loop.preflight.environment import check_episodes
    from megarl.rollout.teacher.served import check_teacher

    if config.environment.has_episodes and command not in OFFLINE_JOBS:
        check_python("environment.python", config.environment.python, config.environment.name != "calculator")
        with unless_down(config):
            check_episodes(config, problems)
    if config.teacher and command == "train" and "train" in problems:
        with unless_down(config):
            check_teacher(config, policy_tokenizer(config.model))


@of_each_task
def check_prompts(config: Config, command: str, problems: Splits) -> None:
    """Check what templates and tokenizer make of the problems."""
    from megarl.data.checks import prompt_checks as faithful

    tokenizer = policy_tokenizer(config.model)
    vocabulary = read_hf_config(config.model.path).vocab_size
    data = config.data.model_copy(update={"assistant_turns": "last"}) if command == "dpo" else config.data
    warnings = []
    for members in problems.values():
        warnings += faithful.check_prompts(data, members, tokenizer, vocabulary, command in OFFLINE_JOBS)
    if command not in OFFLINE_JOBS:
        _check_asks_for_tags(config, problems, tokenizer)
    for warning in dict.fromkeys(warnings):
        warn(ADVICE, warning)


@of_each_task
def check_parsers(config: Config, command: str, problems: Splits) -> None:
    """Check what the tokenizer and the parser of tool calls make of a response that the reward would accept."""
    from megarl.rollout.decoding import Reader
    from megarl.rollout.multi_turn.parsing import Parser

    if command in OFFLINE_JOBS:
        return
    reader = Reader(config, policy_tokenizer(config.model))
    if config.learns_from_rewards or "eval" in problems:
        reader.check(config)
    if config.environment.has_episodes:
        with closing(Parser(config, reader)) as parser:
            parser.check()


def _check_held_out(config: Config, problems: LoadedData) -> None:
    """Report the training problems that are copies of evaluation problems."""
    train, copies = problems["train"], problems.copies
    originals = {(copy.original_source, copy.original_id) for copy in copies}
    held_out = problems.get("eval", Problems(()))
    are_all_loaded = {source for source, _ in originals} <= held_out.firsts.keys()  # sft doesn't keep data.eval
    total = f" of the {len(held_out)}" if are_all_loaded else ""
    overlap = f"{len(originals)}{total} evaluation problems"
    key = "data.validation" if copies[0].original_source == config.data.validation else "data.eval"
    example = f"such as {copies[0].original_id} as {copies[0].id}"
    if not config.data.decontaminate:
        words = f"{overlap} are also trained on, {example}; their results are not held-out (data.decontaminate=false)"
        return warn(ADVICE, words, "data.decontaminate")
    dropped = {copy.row: copy for copy in copies}.values()
    lost = Counter(copy.source for copy in dropped)
    for source, rows in train.by_source().items():
        words = (
            f"{lost[source]} of the {len(rows)} training problems of {source} are copies of evaluation problems, "
            f"{example}, and would be left out; name other problems in {key}, split them with megarl prepare-data "
            "--eval-fraction, or train on the copies with data.decontaminate=false"
        )
        if lost[source] == len(rows):
            raise UserError(words)
        if lost[source] > max(FEW_SHARE * len(rows), 1):
            harmful(Harmful.EVALUATION_OVERLAP, words, key)
    words = f"left {len(dropped)} of {len(train)} problems out of training, as copies of {overlap}, {example}"
    warn(CORRECTED, f"{words}; they are listed in run.dir/{UNUSABLE}", "data.decontaminate")


def _check_asks_for_tags(config: Config, problems: Splits, tokenizer: Any) -> None:
    """Warn if a reward reads <answer> tags that the first prompt of a source doesn't mention."""
    from megarl.data.prompts import prompt_texts

    names = sorted(terms(config.reward.name).keys() & {"format", "reasoning_gym"})
    if not names or config.environment.has_episodes:  # an environment may write the instruction
        return
    firsts = [members[index] for members in problems.values() for index in members.firsts.values()]
    for problem, text in zip(firsts, prompt_texts(config.data, firsts, tokenizer), strict=True):
        if "<answer>" not in text:
            return warn(
                ADVICE,
                f"reward.name={names[0]} reads <answer>...</answer>, but the prompt of {problem.id} doesn't ask for "
                "it; unless the model has learned those tags, ask in data.system_prompt",
                "data.system_prompt",
            )


def check_lengths(config: Config, command: str, problems: LoadedData) -> dict[Split, Selection]:
    """Select the problems within the token limits, and check that these leave enough of every set."""
    from megarl.loop.preflight.demonstrations import check_demonstrations

    tokenizer = policy_tokenizer(config.model)
    if command in OFFLINE_JOBS:
        if config.schedule.skip_prompts:
            warn(ADVICE, "schedule.skip_prompts is ignored: it acts only in megarl train", "schedule.skip_prompts")
        return {split: check_demonstrations(config, tokenizer, problems, split) for split in problems}
    selections = {}
    for split, members in problems.items():
        left_out = problems.left_out(config.data) if split == "train" else set()
        selections[split] = select_prompts(config, split, tokenizer, members, left_out)
        prompts = checked_prompts(config, split, tokenizer, members, selections[split])
        if split == "train":
            _check_dropped(config, tokenizer, members, prompts)
            _check_skipped(config, members, len(prompts.prompts))
        else:
            _check_coverage(config, tokenizer, members, prompts)
    return selections


def _check_dropped(config: Config, tokenizer: Any, problems: Problems, prompts: PromptSet) -> None:
    """Report the training sources that lose more than a few prompts to the token limit."""
    for source, rows in problems.by_source().items():
        if (dropped := prompts.dropped_of.get(source, 0)) > max(FEW_SHARE * len(rows), 1):
            words = (
                f"{dropped} of the {len(rows)} training prompts of {source} have over "
                f"{config.data.max_prompt_tokens} tokens, and would be dropped; the longest needs "
                f"data.max_prompt_tokens={longest_prompt(config, tokenizer, problems, sys.maxsize)}; raise that limit"
            )
            harmful(Harmful.DROPPED_PROMPTS, words, "data.max_prompt_tokens")


def _check_coverage(config: Config, tokenizer: Any, problems: Problems, prompts: PromptSet) -> None:
    """Report the evaluation sets that lose problems to the token limit."""
    kept, limit = Counter(prompt.source for prompt in prompts.prompts), config.max_eval_prompt_tokens
    for name, dropped in prompts.dropped_of.items():
        if dropped <= (0 if config.has_episodes else FEW_SHARE * (kept[name] + dropped)):
            continue
        key = "data.max_prompt_tokens" if config.has_episodes else "eval.max_prompt_tokens"
        longest, room = longest_prompt(config, tokenizer, problems, sys.maxsize), prompt_room(config)
        fix = f"set {key}={longest}"
        if longest > room:
            response_tokens = config.max_eval_response_tokens - (longest - room)
            fix += f" and eval.max_response_tokens={response_tokens}"
            if response_tokens < 1:
                fix = "the model has too few positions, so remove those problems"
        words = f"{dropped} of the {kept[name] + dropped} prompts of the evaluation set {name} have over {limit} tokens"
        harmful(Harmful.PARTIAL_EVALUATION, f"{words}, and would be left out of its results; {fix}", key)


def with_previews(config: Config, command: str, data: CheckedData) -> CheckedData:
    """Return the data with a rendered prompt of each source, for megarl doctor and for the run's folder."""
    from megarl.data.checks.previews import previews_of

    return replace(data, previews=previews_of(config, command, data, policy_tokenizer(config.model)))


def _check_skipped(config: Config, problems: Problems, fitting: int) -> None:
    skipped, count = set(config.schedule.skip_prompts), config.schedule.prompts_per_step
    if skipped and (unknown := sorted(skipped.difference(problem.id for problem in problems))):
        raise UserError(
            f"schedule.skip_prompts: {unknown[0]!r} is not a prompt of data.train; use the prompt_id of samples/, such "
            f"as {problems[0].id!r}"
        )
    if fitting - len(skipped) < count:
        raise UserError(
            f"schedule.skip_prompts leaves {max(fitting - len(skipped), 0)} prompts, too few for "
            f"schedule.prompts_per_step={count}; skip fewer"
        )
