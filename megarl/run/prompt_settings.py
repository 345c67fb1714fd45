"""The defaults that follow from the data and the model: data.chat_template, eval.max_prompt_tokens and
learner.lora.tokens."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from megarl.config import Config
from megarl.config.jobs import OFFLINE_JOBS
from megarl.data.chat.chat_models import is_instruct, needs_template, turn_markers
from megarl.data.chat.tokenizer import policy_tokenizer
from megarl.data.checks.shown import shown_text
from megarl.data.loading import Splits
from megarl.data.prompts import longest_prompt
from megarl.data.source_reader import check_turns
from megarl.models.family import architecture, read_hf_config
from megarl.models.storage.find_checkpoint import find_checkpoint
from megarl.run.end_tokens import untrained_tokens
from megarl.run.resume import held_by, recorded_config
from megarl.runtime.storage.records import config_file
from megarl.types import UserError

SAMPLED_ROWS = 32  # of each source, in which the template's markers are sought


def with_prompt_settings(config: Config, problems: Splits, command: str = "train") -> Config:
    """Return the config with data.chat_template and eval.max_prompt_tokens resolved. Raises UserError."""
    config = with_chat_template(with_recorded_settings(config), problems)
    if config.eval.max_prompt_tokens is not None or "eval" not in problems or command in OFFLINE_JOBS:
        return config
    return config.with_prompt_settings(None, _longest(config, problems))


def with_chat_template(config: Config, problems: Splits) -> Config:
    if config.data.chat_template is None:
        config = with_recorded_settings(config)
    if config.data.chat_template is not None:
        return config
    return config.with_prompt_settings(_wants_template(config, problems), None)


def with_lora_tokens(config: Config) -> Config:
    """Return the config with learner.lora.tokens resolved, if the weights are here. Its chat template must be."""
    if config.lora_tokens is not None or not any(Path(config.model.path).glob("*.safetensors")):
        return config
    return config.with_prompt_settings(None, None, untrained_tokens(config))


def with_recorded_settings(config: Config) -> Config:
    """Return the config with the values that the results in its run.dir were made with, if there are any."""
    folder = Path(config.run.dir)
    if held_by(folder) is None or not config_file(folder).is_file():
        return config
    return config.with_prompt_settings(*recorded_config(folder).prompt_settings)


def prompt_room(config: Config) -> int:
    """Return how many tokens the model leaves for an evaluation's prompt."""
    positions = architecture(read_hf_config(config.model.path)).max_position_embeddings
    return positions - config.max_eval_response_tokens


def _longest(config: Config, problems: Splits) -> int:
    if config.has_episodes:
        return config.data.max_prompt_tokens
    return longest_prompt(config, policy_tokenizer(config.model), problems["eval"], prompt_room(config))


def _wants_template(config: Config, problems: Splits) -> bool:
    tasks = config.of_tasks
    for task in tasks.values():
        environment = task.environment
        has_tools = environment.tools or environment.factory or environment.mcp_servers or environment.verifiers
        if has_tools or needs_template(task.data):
            return True
    tokenizer = policy_tokenizer(config.model)
    chats = [split for split in problems.values() if any("messages" in of for of in split.further_digests.values())]
    is_wanted = tokenizer.chat_template and (chats or _was_trained_with_template(config, tokenizer))
    if is_wanted and not _has_markers(tasks, problems, turn_markers(config.data, tokenizer)):
        return True
    for split in chats:
        for problem in split:
            check_turns(problem.id, problem.turns)
    return False


def _was_trained_with_template(config: Config, tokenizer: Any) -> bool:
    if config.run.init_from:
        stage = find_checkpoint(Path(config.run.init_from)).absolute().parents[1]
        return bool(recorded_config(stage).data.chat_template)
    return is_instruct(config.data, config.model.path, tokenizer)


def _has_markers(tasks: Mapping[str, Config], problems: Splits, markers: set[str]) -> bool:
    """Return whether the prompts are already in the template's form. Raises UserError if only some sources' are."""
    sources: dict[bool, str] = {}
    for split in problems.values():
        for source, places in split.by_source().items():
            rows = split[places.start : places.stop : max(len(places) // SAMPLED_ROWS, 1)]
            texts = [shown_text(tasks[row.task].data, row) for row in rows]
            marked = sum(any(marker in text for marker in markers) for text in texts)
            sources.setdefault(2 * marked > len(texts), source)
    if len(sources) > 1:
        raise UserError(
            f"the prompts of {sources[True]} already have the chat template's markers, but those of {sources[False]} "
            "don't; write them alike, or set data.chat_template to true or false"
        )
    return True in sources
