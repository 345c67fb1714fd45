"""The checks of a run's problems, the prompts that they become, and the reward on them."""

import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import partial, wraps
from typing import Any

from megarl.config import Config
from megarl.config.scores import ambiguity, penalty_decides, raw_threshold
from megarl.config.tasks import about, naming, unused_keys
from megarl.data.chat.tokenizer import policy_tokenizer
from megarl.data.checks.unusable import FEW_SHARE
from megarl.data.checks.unusable import FILE as UNUSABLE
from megarl.data.loading import Splits
from megarl.data.problems import Problems, Unusable
from megarl.data.prompts import PromptSet, checked_prompts, longest_prompt
from megarl.data.tasks import copies_in, each_task, left_out
from megarl.loop.preflight.services import impatient, unless_down
from megarl.loop.preflight.task_validation import check_code_rows
from megarl.models.family import read_hf_config
from megarl.plugins.loader import gives_scores, terms
from megarl.rewards import needs_rows
from megarl.rewards.trial import first_of_each_kind, try_reward
from megarl.run.data_check import load_checked
from megarl.run.prompt_settings import prompt_room
from megarl.run.resume import begun_origins
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import ADVICE, CORRECTED
from megarl.runtime.messages.terminal import HarmfulFinding, findings_of, harmful, note, report, warn
from megarl.types import ServiceDown, UserError

Check = Callable[[Config, str, Splits], None]  # of a config, for a command


def check_data(config: Config, command: str) -> Splits:
    """Return the problems of each split that the command uses. Raises UserError for what can't be read."""
    if unused := unused_keys(config):
        words = f"{', '.join(unused)}: no task inherits this top-level setting; set it as tasks.NAME.{unused[0]}"
        harmful(Harmful.UNUSED_SETTING, words, unused[0])
    problems = load_checked(config, command, begun_origins(config))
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
    if problems.keys() >= {"train", "eval"}:
        _check_held_out(config, problems)
    return problems


def of_each_task(check: Check) -> Check:
    """Run a check of one task on each, and name the task in what it says."""

    @wraps(check)
    def checked(config: Config, command: str, problems: Splits) -> None:
        if not config.tasks:
            return check(config, command, problems)
        for name, task, own in each_task(config, problems):
            with naming(name):
                for finding in findings_of(partial(check, task, command, own)):
                    report(replace(finding, message=about(name, finding.message)))

    return checked


@of_each_task
def check_services(config: Config, command: str, problems: Splits) -> None:
    """Check that the environment can be loaded, and that the teacher answers."""
    from megarl.loop.preflight.environment import check_episodes
    from megarl.rollout.teacher.served import check_teacher

    if config.environment.has_episodes and command != "sft":
        _check_python("environment.python", config.environment.python, config.environment.name != "calculator")
        with unless_down(config):
            check_episodes(config, problems)
    if config.teacher and command == "train" and "train" in problems:
        with unless_down(config):
            check_teacher(config, policy_tokenizer(config.model))


def _check_python(key: str, python: str | None, is_used: bool) -> None:
    if python is None:
        return
    if not is_used:
        return warn(ADVICE, f"{key} is ignored: it runs only functions of yours", key)
    try:
        command = [python, "-I", "-c", "import sys; print(sys.version_info >= (3, 11))"]
        done = subprocess.run(command, capture_output=True, timeout=60, stdin=subprocess.DEVNULL)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise UserError(
            f"{key}={python} can't be run ({error}); name an interpreter, such as VENV/bin/python"
        ) from None
    if done.stdout.split()[-1:] != [b"True"]:
        raise UserError(f"{key}={python} is not Python 3.11 or later; name another interpreter")


@of_each_task
def check_prompts(config: Config, command: str, problems: Splits) -> None:
    """Check what templates and tokenizer make of the problems, and of a response that the reward would accept."""
    from megarl.data.checks import prompt_checks as faithful
    from megarl.rollout.decoding import Reader
    from megarl.rollout.multi_turn.parsing import Parser

    tokenizer = policy_tokenizer(config.model)
    vocabulary = read_hf_config(config.model.path).vocab_size
    warnings = []
    for members in problems.values():
        check = partial(faithful.check_prompts, config.data, members, tokenizer, vocabulary, command == "sft")
        warnings += members.remembered(("prompts", config.model.path, config.data.model_dump_json(), command), check)
    if command != "sft":
        _check_asks_for_tags(config, problems, tokenizer)
        reader = Reader(config, tokenizer)
        if config.learns_from_rewards or "eval" in problems:
            reader.check(config)
        if config.environment.has_episodes:
            with closing(Parser(config, reader)) as parser:
                parser.check()
    for warning in dict.fromkeys(warnings):
        warn(ADVICE, warning)


def _check_held_out(config: Config, problems: Splits) -> None:
    """Report the training problems that are copies of evaluation problems."""
    train, copies = problems["train"], copies_in(problems["train"])
    if not copies:
        return
    originals = {(copy.original.source, copy.original.id) for copy in copies}
    overlap = f"{len(originals)} of the {len(problems['eval'])} evaluation problems"
    example = f"such as {copies[0].original.id} as {copies[0].id}"
    if not config.data.decontaminate:
        words = f"{overlap} are also trained on, {example}; their results are not held-out (data.decontaminate=false)"
        return warn(ADVICE, words, "data.decontaminate")
    dropped = left_out(config.data, train).values()
    lost = Counter(copy.source for copy in dropped)
    for source, rows in train.by_source().items():
        words = (
            f"{lost[source]} of the {len(rows)} training problems of {source} are copies of evaluation problems, "
            f"{example}, and would be left out; name other problems in data.eval, split them with megarl prepare-data "
            "--eval-fraction, or train on the copies with data.decontaminate=false"
        )
        if lost[source] == len(rows):
            raise UserError(words)
        if lost[source] > max(FEW_SHARE * len(rows), 1):
            harmful(Harmful.EVALUATION_OVERLAP, words, "data.eval")
    train.unusable += [Unusable(copy.source, copy.id, f"a copy of {copy.original.id} of data.eval") for copy in dropped]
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


def check_lengths(config: Config, command: str, problems: Splits) -> None:
    """Check that the token limits leave enough of every set. The problems remember which of them fit."""
    from megarl.loop.preflight.demonstrations import check_demonstrations

    tokenizer = policy_tokenizer(config.model)
    for split, members in problems.items():
        if command == "sft":
            check_demonstrations(config, tokenizer, members, split)
            if split == "train" and config.schedule.skip_prompts:
                warn(ADVICE, "schedule.skip_prompts is ignored: it acts only in megarl train", "schedule.skip_prompts")
            continue
        prompts = checked_prompts(config, split, tokenizer, members)
        if split == "train":
            _check_dropped(config, tokenizer, members, prompts)
            _check_skipped(config, members, len(prompts.prompts))
        else:
            _check_coverage(config, tokenizer, members, prompts)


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


def add_previews(config: Config, command: str, problems: Splits) -> None:
    """Render a prompt of each source, for megarl doctor and for the run's folder."""
    from megarl.data.checks.previews import previews_of

    tokenizer = policy_tokenizer(config.model)
    for members in problems.values():
        members.previews = previews_of(config, command, members, tokenizer)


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


@of_each_task
def check_reward(config: Config, command: str, problems: Splits) -> None:
    """Check that a worker can import the user's function, as in the run, and that the reward can use the references."""
    from megarl.rewards.countdown import parse_reference
    from megarl.rewards.references import CHECKED, report_unmatchable
    from megarl.rollout.task import reward_pool

    if command == "sft":
        return
    _check_python("reward.python", config.reward.python, ":" in config.reward.name)
    if doubt := ambiguity(config.reward) or penalty_decides(config.reward):
        if config.reward.correct_at == 1:  # any other threshold was chosen for this sum
            raise UserError(doubt)
        warn(ADVICE, doubt, "reward.correct_term")
    if words := raw_threshold(config.reward):
        note(words, "reward.correct_at")
    may_be_unused = config.environment.may_replace(config.reward.name)
    compares = set() if may_be_unused else CHECKED.keys() & terms(config.reward.name).keys()
    unanswered = [split for split, members in problems.items() if compares and not members[0].answer]
    if "eval" in unanswered or unanswered and config.learns_from_rewards:
        other = ", or remove data.eval" if command == "train" and not config.learns_from_rewards else ""
        raise UserError(
            f"reward.name={config.reward.name} compares with answers, but data.answer_key=null; name their "
            f"column{other}"
        )
    problems = {split: members for split, members in problems.items() if split not in unanswered}  # not graded
    if "code" in terms(config.reward.name):
        check_code_rows(config, problems)
    if config.reward.name != "code" and (gives_scores(config.reward.name) or needs_rows(config.reward.name)):
        size = config.schedule.samples_per_prompt if ":" in config.reward.name else 1
        say = partial(note, key="reward.name")
        example = next((members[0].as_prompt() for members in problems.values()), None)
        with (
            unless_down(config, "check the server, its URL, model and key"),
            reward_pool(impatient(config.reward), say=say, example=example) as pool,
        ):
            pool.check()
            for name, loaded in pool.loaded.items():
                if loaded.is_warning:
                    harmful(Harmful.REWARD_ARGUMENT, f"reward {name} {loaded.call}", "reward.name")
                elif loaded.call:
                    note(f"reward {name} {loaded.call}", "reward.name")
            for split, members in problems.items():
                tried = partial(
                    try_reward, pool, config.reward.name, f"data.{split}", size=size, steps=config.run.steps
                )
                first, *others = first_of_each_kind(members)
                tried(first)
                for prompt in others:
                    try:
                        tried(prompt)
                    except HarmfulFinding, ServiceDown:
                        raise
                    except UserError as error:
                        words = f"{error}; make the reward handle such rows, or remove them"
                        harmful(Harmful.FAILING_REWARD, words, "reward.name")
    if "countdown" in terms(config.reward.name):
        for split, members in problems.items():
            for problem in members:
                try:
                    parse_reference(problem.answer)
                except ValueError as error:
                    raise UserError(f"{problem.id} (data.{split}): {error}") from None
    for name in sorted(compares):
        for split, members in problems.items():
            for warning in members.remembered(("unmatchable", name), partial(report_unmatchable, name, split, members)):
                warn(ADVICE, warning, f"data.{split}")
