"""The config section `environment`."""

import math
import re
from typing import Any, Literal

from pydantic import Field, JsonValue, field_validator, model_validator

from megarl.config.section import Changeable, PathText, Runtime, Section
from megarl.environments.verifiers.loading import module_of
from megarl.plugins.loader import ENVIRONMENT, FUNCTION, terms
from megarl.types import UserError
from megarl.workers.services.policy import WAIT_MINUTES

ENVIRONMENTS = {"calculator": "megarl.environments.calculator:play"}


class McpServerConfig(Section):
    """An MCP server: a command that each worker starts, or a URL."""

    command: PathText | None = Field(None, description="program that serves MCP on its standard input and output")
    args: list[str] = Field([], description="its arguments")
    env: dict[str, str] = Field({}, description="its environment variables; ${NAME} is read from megarl's environment")
    url: str | None = Field(
        None,
        pattern=r"^(https?://|\$\{)",
        description="URL of a running server (streamable HTTP); ${NAME} is an environment variable",
    )
    headers: dict[str, str] = Field({}, description="HTTP headers of each request; ${NAME} is an environment variable")
    tools: list[str] = Field([], description="the tools that the policy gets; empty: all")


class SandboxConfig(Section):
    """The limits of one call of the built-in tool `python`."""

    seconds: float = Field(5.0, gt=0, description="CPU time; wall time is limited to three times that")
    memory_mib: int = Field(1024, ge=64, description="address space of each process, and resident memory of all")
    processes: int = Field(16, ge=1, le=1024, description="processes and threads")
    output_characters: int = Field(
        2000, ge=2, description="length limit of a result; longer ones are cut in the middle"
    )
    python: str | None = Field(
        None, description="interpreter; null: the worker's if the sandbox's user can run it, else the system's"
    )
    concurrency: Runtime[int] = Field(4, ge=1, description="programs that a worker runs at a time")


class VerifiersConfig(Section):
    """An environment of the verifiers library, which environment.python has."""

    taskset: str = Field(
        min_length=1, description="task set id: an installed package, or a module in the working folder"
    )
    env: dict[str, JsonValue] = Field(
        {},
        description="verifiers' own `env` settings; agents default to the subprocess runtime and the null harness, or "
        "bash for Harbor's tasks",
    )
    agent: str | None = Field(None, description="the agent that the policy plays, if there are several")
    allow_code_execution: bool = Field(
        False, description="allow a harness that executes the model's output in the subprocess runtime, unsandboxed"
    )
    allow_host_network: Runtime[bool] = Field(
        False, description="allow containers from which the model's commands can reach the job's ports"
    )
    host_variables: Changeable[list[str]] = Field(
        [], description="environment variables of the host that a task's container may get, and so the policy may read"
    )
    concurrency: Runtime[int] = Field(
        8, ge=1, description="concurrent episodes per worker, each with its own processes"
    )
    containers: Runtime[int | None] = Field(
        None,
        ge=1,
        description="concurrent episodes with local containers per node; null: one per core and per 4 GiB of memory",
    )
    resource_limits: Changeable[bool] = Field(
        True, description="apply the CPU, memory and process limits of local containers, which need cgroups"
    )

    @field_validator("env")
    @classmethod
    def _taskset_has_settings(cls, env: dict[str, JsonValue]) -> dict[str, JsonValue]:
        if not isinstance(taskset := env.get("taskset", {}), dict) or "id" in taskset:
            raise ValueError("`taskset` holds the task set's settings; its id is environment.verifiers.taskset")
        return env


class EnvironmentConfig(Section):
    """The code that answers the policy, for responses of several turns."""

    name: str | None = Field(
        None,
        description="module:function of yours, `async def play(episode)` | calculator (for the built-in arithmetic) | "
        "null: none",
    )
    tools: list[str] = Field(
        [], description="what the policy may call: module:function of yours | python (runs its program in a sandbox)"
    )
    factory: str | dict[str, str] | None = Field(
        None,
        description="module:Class as for TRL's environment_factory, whose methods are tools | {NAME: module:Class}, "
        "chosen by the row's column `environment`",
    )
    mcp_servers: dict[str, McpServerConfig] = Field(
        {}, description="servers whose tools the policy may call: {NAME: {command, args, env | url, headers; tools}}"
    )
    wait_minutes: Runtime[float] = Field(
        WAIT_MINUTES,
        ge=0,
        description="how long to wait for an MCP server that is down, and in an evaluation for any server; then the "
        "run saves and stops",
    )
    max_tool_rounds: int | None = Field(
        None, ge=1, description="turns whose tool calls are answered; null: until the episode's tokens are used up"
    )
    max_result_characters: int | None = Field(
        None, ge=2, description="length limit of every tool result; longer ones are cut in the middle; null: no limit"
    )
    sandbox: SandboxConfig = Field(SandboxConfig(), description="limits of the tool `python`")
    verifiers: VerifiersConfig | None = Field(
        None, description="an environment of the verifiers library: taskset, env, agent"
    )
    python: Runtime[PathText | None] = Field(
        None, description="interpreter that runs your function, Python 3.11 or later; null: megarl's"
    )
    seconds: Changeable[float] = Field(
        60, gt=0, description="timeout for the environment's reply, such as for each tool call"
    )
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
    error_score: float | Literal["lowest"] | None = Field(
        "lowest",
        description="score of an episode that the policy makes fail; lowest: of its group, at most 0; null: masked; "
        "see docs/environments.md#failures",
    )
    timeout_score: float | Literal["lowest"] | None = Field(
        "lowest", description="likewise, for an episode whose own code or tests exceed their time limit after a turn"
    )
    turn_rewards: bool = Field(
        False, description="the environment calls `episode.reward`; needs a critic or recipe.advantage"
    )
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
    def may_score(self) -> bool:
        """Whether the environment may give a score itself."""
        return bool(self.name or self.factory or self.verifiers)

    def may_replace(self, reward: str) -> bool:
        """Return whether the environment may give a score that counts in place of this reward, and not as its term."""
        return self.may_score and ENVIRONMENT not in terms(reward)

    @property
    def setting(self) -> str:
        """The key and value that choose the environment, for messages; empty without one."""
        return next(iter(self._settings), "")

    @property
    def _settings(self) -> list[str]:
        chosen: dict[str, Any] = {"name": self.name, "verifiers.taskset": self.verifiers and self.verifiers.taskset}
        chosen |= {"tools": self.tools, "factory": self.factory, "mcp_servers": self.mcp_servers}
        return [
            f"environment.{key}={value if isinstance(value, str) else ','.join(value)}"
            for key, value in chosen.items()
            if value
        ]

    @property
    def functions(self) -> list[tuple[str, str]]:
        """The code that the environment names, as (key, module:function)."""
        named: dict[str, Any] = {"name": [self.name], "tools": self.tools, "factory": _factories(self.factory)}
        named["verifiers.taskset"] = [f"{module_of(self.verifiers.taskset)}:__all__"] if self.verifiers else []
        return [(f"environment.{key}", name) for key, names in named.items() for name in names if name and ":" in name]

    @field_validator("name")
    @classmethod
    def _environment_exists(cls, name: str | None) -> str | None:
        if name is not None and name not in ENVIRONMENTS and not re.fullmatch(FUNCTION, name):
            raise ValueError(f"expected {', '.join(ENVIRONMENTS)}, or a function of yours as module:function")
        return name

    @field_validator("error_score", "timeout_score", mode="before")
    @classmethod
    def _is_a_score(cls, score: Any) -> Any:
        if score not in (None, "lowest") and not (type(score) in (int, float) and math.isfinite(score)):
            raise ValueError("should be a number, lowest, or null to mask the episode")
        return score

    @field_validator("tools", mode="before")
    @classmethod
    def _one_tool_is_a_list(cls, tools: Any) -> Any:
        return [tools] if isinstance(tools, str) else tools

    @field_validator("tools")
    @classmethod
    def _tools_exist(cls, tools: list[str]) -> list[str]:
        if wrong := [name for name in tools if name != "python" and not re.fullmatch(FUNCTION, name)]:
            raise ValueError(
                f"{wrong[0]!r} is not a tool; list python, or functions of yours: [module:one, module:two]"
            )
        return tools

    @field_validator("factory")
    @classmethod
    def _factories_exist(cls, factory: str | dict[str, str] | None) -> str | dict[str, str] | None:
        if not all(re.fullmatch(FUNCTION, name) for name in _factories(factory)):
            raise ValueError("name a class of yours as module:Class")
        if isinstance(factory, dict) and "" in factory:
            raise ValueError("give each class a name")
        return factory

    @model_validator(mode="after")
    def _is_one_environment(self) -> EnvironmentConfig:
        if (self.name or self.verifiers) and len(self._settings) > 1:
            raise UserError(f"{self._settings[0]} and {self._settings[1]} both define the environment; remove one")
        for key in ("error_score", "timeout_score", "max_result_characters"):
            is_unused = not self.has_episodes or (self.verifiers and key == "max_result_characters")
            if is_unused and getattr(self, key) not in (None, "lowest"):
                raise UserError(f"environment.{key} is for environment.name, tools, factory or mcp_servers; remove it")
        for name, server in self.mcp_servers.items():
            if bool(server.url or server.headers) == bool(server.command or server.args or server.env) or not (
                server.url or server.command
            ):
                raise UserError(f"environment.mcp_servers.{name}: set either command (args, env) or url (headers)")
        if "python" in self.tools and 3 * self.sandbox.seconds >= self.seconds:
            raise UserError(
                f"environment.sandbox.seconds={self.sandbox.seconds:g} lets a program outlast "
                f"environment.seconds={self.seconds:g}; raise environment.seconds above {3 * self.sandbox.seconds:g}"
            )
        return self


def _factories(factory: str | dict[str, str] | None) -> list[str]:
    return [factory] if isinstance(factory, str) else [*(factory or {}).values()]
