"""The checks that an environment loads, and that the model can use its tools."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress

from megarl.config import Config
from megarl.config.evaluation_sets import VERIFIERS
from megarl.config.scores import ignored_reward
from megarl.data.chat.templates import QUESTION, Tools, Unwritable, check_written, render
from megarl.data.chat.tokenizer import policy_tokenizer
from megarl.data.chat.turn_frame import messages_behind
from megarl.data.checks.unusable import FEW_SHARE
from megarl.data.loading import Split, Splits
from megarl.data.prompts import checked_prompts
from megarl.loop.preflight.returns import always_returns_number
from megarl.models.family import architecture, read_hf_config
from megarl.plugins.loader import ENVIRONMENT, terms
from megarl.rewards.scoring import columns_of
from megarl.rollout.decoding import Reader
from megarl.rollout.multi_turn.parsing import Parser
from megarl.rollout.multi_turn.processes import check_environment
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import harmful, note, warn
from megarl.types import Prompt, UserError

_TRIAL_TASKS = 4  # at most; one broken image must not refuse a run
_Lengths = Callable[[Config, Split], list[tuple[int, int]]]


def check_episodes(config: Config, problems: Splits) -> None:
    """Raises UserError if episodes of these problems can't be played."""
    environment = config.environment
    trial_rows = []
    if environment.verifiers:
        _check_verifiers(config, problems)
        tasks = [problem for split in problems.values() for problem in split]
        trial_rows = [task.row for task in tasks[:: len(tasks) // _TRIAL_TASKS + 1]]
    if environment.name and always_returns_number(environment.name) and (warning := ignored_reward(config)):
        harmful(Harmful.IGNORED_REWARD, warning, "reward.name")
    if offer := check_environment(config, trial_rows):
        _check_tools(config, offer.schemas(), problems)
        for words in offer.notes:
            note(words, "environment.verifiers" if environment.verifiers else "environment.factory")
        if offer.gives_scores and not offer.leaves_scores and (warning := ignored_reward(config)):
            harmful(Harmful.IGNORED_REWARD, warning, "reward.name")
        if ENVIRONMENT in terms(config.reward.name) and not offer.gives_scores:
            raise UserError(
                f"reward.name={config.reward.name}, but {environment.setting} gives no score; add a method get_reward, "
                "or remove that term"
            )


def _check_verifiers(config: Config, problems: Splits) -> None:
    data, setting = config.data, config.environment.setting
    train = data.train if isinstance(data.train, list) else [*data.train_shares]
    sources = [*(train if "train" in problems else ()), *(one.source for one in data.eval_sets)]
    if other := [source for source in sources if not VERIFIERS.fullmatch(source)]:
        raise UserError(f"{setting} plays only its own tasks, not {other[0]}; use the source verifiers in its place")
    if data.system_prompt or data.prompt_template != "{problem}":
        raise UserError(f"{setting} writes its own prompts; remove data.system_prompt and data.prompt_template")


def _check_tools(config: Config, schemas: Mapping[str, Tools], problems: Splits) -> None:
    """Check that the template writes tools and results, that a parser reads calls, and that prompts fit with the tools.

    `schemas`: by the name of the factory, "" if there is at most one.
    """
    data, setting, tokenizer = config.data, config.environment.setting, policy_tokenizer(config.model)
    if not data.chat_template:
        raise UserError(f"{setting} needs a chat template; set data.chat_template=true")

    def length(tools: Tools) -> int:
        text = render(data, tokenizer, [QUESTION], setting, tools=tools)
        return len(tokenizer(text, add_special_tokens=False)["input_ids"])

    bare = length(())
    added = {name: length(tools) - bare for name, tools in schemas.items()}
    if tools := next(filter(None, schemas.values()), ()):
        if not check_written(data, tokenizer, [QUESTION], setting, tools):
            raise UserError(f"{setting}: this model's chat template drops tools; use a model whose template has tools")
        try:
            messages_behind(data, tokenizer, [{"role": "tool", "name": "tool", "content": "1"}])
        except Unwritable as reason:
            words = str(reason).rpartition(";")[0]
            raise UserError(f"{setting}: {words}; use a model whose template has tools") from None
        with closing(Parser(config, Reader(config, tokenizer))) as parser:
            asyncio.run(parser.parse("1", tools))

    def lengths(config: Config, split: Split) -> list[tuple[int, int]]:
        """Return the tokens of each prompt that is kept, without and with the tools."""
        prompts = checked_prompts(config, split, tokenizer, problems[split]).prompts
        own = [length(prompt.tools) - bare if prompt.tools else 0 for prompt in prompts]  # which the tools replace
        return [
            (len(prompt.token_ids), len(prompt.token_ids) - replaced + added[_factory_of(prompt, [*added], split)])
            for prompt, replaced in zip(prompts, own, strict=True)
        ]

    for split in problems:
        _check_lengths(config, split, [*problems], lengths)


def _factory_of(prompt: Prompt, names: Sequence[str], split: str) -> str:
    name = "" if "" in names else columns_of(prompt).get("environment")
    if name not in names:
        raise UserError(
            f"{prompt.id} (data.{split}): the column environment is {name!r}, but environment.factory has "
            f"{', '.join(names)}; name one of them in each row"
        )
    return str(name)


def _check_lengths(config: Config, split: Split, splits: list[Split], lengths_of: _Lengths) -> None:
    limit, lengths = config.data.max_prompt_tokens, lengths_of(config, split)
    if too_long := sum(length > limit for _, length in lengths):
        every, enough = lengths, limit
        with suppress(UserError):  # in a row that this run drops
            widest = _with_limit(config, architecture(read_hf_config(config.model.path)).max_position_embeddings)
            every = [pair for name in splits for pair in lengths_of(widest, name)]
        for bare, length in sorted(every):
            if bare <= enough:  # a higher limit keeps more prompts, which must fit too
                enough = max(enough, length)
        words = (
            f"data.max_prompt_tokens={limit}: with the tools' schemas, {too_long} of {len(lengths)} prompts of "
            f"data.{split} are longer, so their episodes fail; raise it to {enough}"
        )
        if (tokens := _with_limit(config, enough).least_micro_batch_tokens) > config.micro_batch_tokens:
            words += f", with learner.micro_batch_tokens={tokens}"
        if split == "eval" or too_long > FEW_SHARE * len(lengths):
            harmful(Harmful.OVERLONG_EPISODES, words, "data.max_prompt_tokens")
        else:
            warn(ADVICE, words, "data.max_prompt_tokens")


def _with_limit(config: Config, tokens: int) -> Config:
    return config.with_settings(data={"max_prompt_tokens": tokens})
