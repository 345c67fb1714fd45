"""The config section `environment`."""

from __future__ import annotations

import re

from pydantic import Field, field_validator

from megarl.config.section import PathText, Runtime, Section
from megarl.plugins.loader import FUNCTION

ENVIRONMENTS = {"calculator": "megarl.environments.calculator:play"}


class EnvironmentConfig(Section):
    """The code that answers the policy, for responses of several turns."""

    name: str | None = Field(
        None,
        description="module:function of yours, `async def play(episode)` | calculator (for the built-in arithmetic) | "
        "null: responses have one turn",
    )
    python: Runtime[PathText | None] = Field(
        None, description="interpreter that runs your function, Python 3.10 or later; null: megarl's"
    )
    seconds: float = Field(60, gt=0, description="limit for the environment's answer; slower episodes are masked out")
    tool_parser: str = Field(
        "auto",
        min_length=1,
        description="vLLM's --tool-call-parser; auto: the one that reads tool calls as the chat template writes them",
    )
    reasoning_parser: str | None = Field(
        None, description="vLLM's --reasoning-parser, which moves reasoning out of a message's content; null: none"
    )
    max_tokens: int | None = Field(
        None,
        ge=1,
        description="budget of an episode: the distinct tokens of all its branches after the first prompt; null: "
        "rollout.max_response_tokens",
    )
    turn_rewards: bool = Field(False, description="the environment calls `episode.reward`; needs a critic")
    workers: Runtime[int | None] = Field(
        None, ge=1, description="processes per node; null: one per four cores, at most 16"
    )
    all_nodes: Runtime[bool] = Field(
        True, description="play episodes on every node that has engines; false: on rank 0's only"
    )
    concurrency: Runtime[int | None] = Field(None, ge=1, description="episodes in progress at a time; null: no limit")

    @property
    def has_episodes(self) -> bool:
        """Whether responses are episodes of an environment, not single turns."""
        return bool(self.setting)

    @property
    def setting(self) -> str:
        """The key and value that choose the environment, for messages; empty without one."""
        return f"environment.name={self.name}" if self.name else ""

    @property
    def functions(self) -> list[tuple[str, str]]:
        """The code that the environment names, as (key, module:function)."""
        return [("environment.name", self.name)] if self.name and ":" in self.name else []

    @field_validator("name")
    @classmethod
    def _environment_exists(cls, name: str | None) -> str | None:
        if name is not None and name not in ENVIRONMENTS and not re.fullmatch(FUNCTION, name):
            raise ValueError(f"there is {', '.join(ENVIRONMENTS)}, or a function of yours as module:function")
        return name
