"""A tool, and its description for the trainer."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from megarl.environments.tools.signatures import Signature, schema_of

Schema = dict[str, Any]  # of a function, as in OpenAI's API


class ToolFailed(Exception):
    """A call has failed, in a way that the message tells the policy in full."""


class ToolUnavailable(Exception):
    """A call says nothing about the policy, as the tool is out of order. The episode fails, and isn't trained on."""


@dataclass(frozen=True)
class Illustrated:
    """A result with images, and the text that stands for it in a run without data.images."""

    parts: list[Any]
    text: str


@dataclass(frozen=True)
class Tool:
    name: str
    function: Callable[..., Any]
    description: Signature | Schema
    slots: asyncio.Semaphore | None = None  # limits the calls in progress


@dataclass(frozen=True)
class Offer:
    """What a worker tells the trainer once it has loaded the tools. The trainer answers with their schemas."""

    tools: dict[str, list[Signature | Schema]]  # by the name of the factory; "" if there is at most one
    gives_scores: bool
    notes: tuple[str, ...] = ()  # for the user, at the run's start
    leaves_scores: bool = False  # whether the reward grades the episodes of some factory

    def schemas(self) -> dict[str, list[Schema]]:
        """In the trainer. Raises UserError."""
        return {
            name: [schema_of(tool) if isinstance(tool, Signature) else tool for tool in tools]
            for name, tools in self.tools.items()
        }
