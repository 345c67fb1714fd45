"""What behaves differently when today's release continues a folder, in words for the user."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from megarl.runtime.storage.formats.configs import REMOVED, format_of, migrate_sources, section_of, tasks_of
from megarl.runtime.storage.formats.inputs import CALLS, CHECKS, FIRST_NUMINA, Inputs, is_outdated, other_problems

_ENVIRONMENTS = ("name", "tools", "factory", "mcp_servers", "verifiers")


def changes_of_run(record: Inputs, now: Inputs, config: dict[str, Any]) -> Iterator[str]:
    """Yield a phrase for each change. `config`: the plain values of the run's config.yaml."""
    version = format_of(config)
    data = section_of(config, "data")
    yield from other_problems(record, now)
    yield from changed_reward_calls(record)
    if migrate_sources(config, record) != config:
        yield f"data.train=numina stays {FIRST_NUMINA}"
    if version < 5 and any(map(section_of(config, "recipe").get, ("filter", "advantage", "token_objective"))):
        yield "your recipe's functions get their arguments by name"
    if version < 4 and (data.get("chat_template") or data.get("images")):
        yield "tools, tool results and transparent pixels are read as vLLM serves them"
    if version < 6:
        yield from _of_sft_in_format_6(record, config)
        yield from _of_rewards_in_format_6(record, config)
        yield from _of_prompts_in_format_6(record, config)
    for (section, key), today in REMOVED.items():
        if (value := section_of(config, section).get(key, today)) != today:
            yield f"{section}.{key}={value} no longer applies"


def changed_reward_calls(record: Inputs) -> Iterator[str]:
    has_reward = any(name.startswith("reward.name/") for name in record)
    if has_reward and is_outdated(record) and record.get(CALLS) != "by name and column":
        yield "your reward's parameters get what their names say"


def _of_sft_in_format_6(record: Inputs, config: dict[str, Any]) -> Iterator[str]:
    if record.get("command") != "sft":
        return
    data = section_of(config, "data")
    if record.get(CHECKS) not in ("2", "3"):
        yield "the targets are what the chat template renders, in the model's own notation"
    if data.get("chat_template"):
        yield "loss flags and a row's chat_template_kwargs apply"
    if 1024 in (data.get("max_prompt_tokens"), section_of(config, "rollout").get("max_response_tokens")):
        yield "a token limit of 1024, the default, drops no rows, so their order may change"


def _of_rewards_in_format_6(record: Inputs, config: dict[str, Any]) -> Iterator[str]:
    tasks = tasks_of(config)
    rewards = " ".join(str(section_of(task, "reward").get("name")) for task in tasks)
    has_episodes = any(section_of(task, "environment").get(key) for task in tasks for key in _ENVIRONMENTS)
    if record.get("command") != "sft" and (has_episodes or ":" in rewards):
        yield "by default, a failure that the response causes gets the lowest score of its group"
    if re.search("[+-]", rewards) and not section_of(config, "reward").get("correct_term"):
        yield "by default, the largest term of the reward decides what is correct"


def _of_prompts_in_format_6(record: Inputs, config: dict[str, Any]) -> Iterator[str]:
    if record.get("command") == "train" and any(name.startswith("data.eval/") for name in record):
        yield "copies of evaluation problems are left out, unless data.decontaminate=false; earlier steps kept any"
    if isinstance(section_of(config, "data").get("train"), dict) or len(section_of(config, "tasks")) > 1:
        yield "shares that don't divide a step hold over the run, so prompts of this epoch may repeat"
