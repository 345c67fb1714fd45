"""The episode of `environment.verifiers`: verifiers plays it, and reaches the policy through the chat endpoint."""

from __future__ import annotations

import asyncio
import statistics
from typing import Any

from megarl.environments.chat_endpoint import chat_endpoint
from megarl.environments.episode import Episode
from megarl.environments.slots import slot
from megarl.environments.tools.tool import Offer
from megarl.environments.verifiers.loading import KEY, load, reason, tool_servers
from megarl.plugins.loader import Unusable
from megarl.runtime.secrets import Secrets, secrets_in

COLUMN = "verifiers_task"  # of a problem's row: the task's data
SOME_TOOL = {"type": "function", "function": {"name": "tool", "description": "A tool.", "parameters": {}}}


class Adapter:
    """An environment. Raises Unusable."""

    def __init__(self, settings: dict[str, Any]) -> None:
        own = settings["verifiers"]
        self._environment = environment = load(own)
        self._agent, self._seconds = _trained_agent(environment.config, own["agent"]), settings["seconds"]
        self._hide = Secrets("", secrets_in(own, KEY)).hide
        self._slots = asyncio.Semaphore(own["concurrency"])
        self._task_type = environment.taskset.task_type()
        if self._task_type.NEEDS_CONTAINER and getattr(environment.config, self._agent).runtime.type == "subprocess":
            raise Unusable(f"{KEY}: these tasks need a container; set {KEY}.env.{self._agent}.runtime.type=docker")
        # Tool servers tell their schemas only in an episode; a stand-in shows whether the model can use any.
        self.offer = Offer({"": [SOME_TOOL] if tool_servers(environment) else []}, gives_scores=True)

    async def start(self) -> None:
        """Start the servers that episodes share. They end with this process."""
        self._serving = self._environment.serving()
        try:
            await self._serving.__aenter__()
        except Exception as error:  # of verifiers, or of the task set's code
            raise Unusable(f"{KEY}: the task set's servers don't start: {self._hide(reason(error))}") from None

    async def __call__(self, episode: Episode) -> float:
        from verifiers.v1.clients import EvalClientConfig, ModelContext

        data = self._task_type.data_type().model_validate(episode.columns[COLUMN])
        task = self._task_type(data, self._environment.config.taskset.task)
        async with slot(self._slots, episode, self._seconds), chat_endpoint(episode) as url:
            client = EvalClientConfig(base_url=url, api_key_var="MEGARL_NO_KEY")  # the default is the user's cloud key
            played = await self._environment.run_episode(task, ModelContext(model="policy", client=client))
        traces = played.by_agent.get(self._agent, [])
        if not played.ok or not traces:
            errors = [*played.errors, *(error for trace in played.traces for error in trace.errors)]
            for error in errors:
                print(self._hide(error.traceback or error.message))
            cause = f"{errors[0].type}: {errors[0].message}" if errors else f"{self._agent} didn't play"
            raise RuntimeError(self._hide(cause))
        if not any(trace.rewards for trace in traces):
            raise RuntimeError(f"verifiers gave {self._agent} no reward")
        return statistics.fmean(trace.reward for trace in traces)


def _trained_agent(config: Any, chosen: str | None) -> str:
    """Return the agent that the policy plays. An episode has one score, so it can't also play that one's opponent."""
    from verifiers.v1.configs.agent import agent_config_fields

    agents = agent_config_fields(config)
    name = chosen or (next(iter(agents)) if len(agents) == 1 else "")
    if name not in agents:
        raise Unusable(f"{KEY}.agent={chosen or 'null'}: name the agent to train, one of {', '.join(agents)}")
    if agents[name].client is not None:
        raise Unusable(f"{KEY}: {name} has a client of its own, so the policy would never play; remove it")
    for other, agent in agents.items():
        if other != name and (agent.client is None or not agent.model):
            raise Unusable(
                f"{KEY}: the policy plays only {name}; give {other} a served model, with "
                f"{KEY}.env.{other}={{model: NAME, client: {{type: eval, base_url: URL, api_key_var: VARIABLE}}}}"
            )
    return name
