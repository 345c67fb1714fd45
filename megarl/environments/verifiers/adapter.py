"""The episode of `environment.verifiers`: verifiers plays it, and reaches the policy through the chat endpoint."""

from __future__ import annotations

import asyncio
import re
import shutil
import statistics
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import replace
from typing import Any

from megarl.environments.causes import HungTests, Masked
from megarl.environments.chat_endpoint import chat_endpoint
from megarl.environments.episode import Episode
from megarl.environments.messages import Tested
from megarl.environments.slots import keep_alive
from megarl.environments.tools.tool import Offer, ToolUnavailable
from megarl.environments.verifiers.containers import Containers, check_network, trouble_of
from megarl.environments.verifiers.harbor_tasks import OUTPUT, recording, without_policy
from megarl.environments.verifiers.loading import (
    KEY,
    NO_KEY,
    advise_container,
    container_runtimes,
    error_line,
    has_harbor_tasks,
    limit_commands,
    load,
    reason,
    tool_servers,
)
from megarl.plugins.loader import Unusable
from megarl.runtime.messages.secrets import Secrets, secrets_in
from megarl.sample_endings import Ending

COLUMN = "verifiers_task"  # of a problem's row: the task's data
SOME_TOOL = {"type": "function", "function": {"name": "tool", "description": "A tool.", "parameters": {}}}
# The limits of the stages for which neither the config nor the task has one.
_STAGE_SECONDS = {"setup": 1800.0, "agent": 3600.0, "finalize": 600.0, "scoring": 1800.0}
_HOOK_SECONDS = {"episode": 24 * 3600.0, "finalize": 2 * 3600.0}  # around all of an episode's agents, and after them
_TRIAL_SECONDS = 75.0  # a worker's whole start may take 120
# verifiers' types for errors of the harness and of the task's code. Its other types are for sandboxes and servers.
_POLICYS_ERRORS = ("HarnessError", "TaskError", "EnvError")
# The task's code may call a server too. Of its exception, verifiers keeps only the text "WHERE: TYPE: MESSAGE".
_CLIENT_ERROR = re.compile(r": \w*(Connect|ReadTimeout|APITimeout|RateLimit|InternalServer|Authentication|Status)\w*: ")


class Adapter:
    """An environment. Raises Unusable."""

    def __init__(self, settings: dict[str, Any]) -> None:
        own = settings["verifiers"]
        self._environment = environment = load(own)
        config = environment.config
        if not own["allow_host_network"]:
            check_network(config, settings["has_open_ports"])
        config.timeout = _with_defaults(config.timeout, _HOOK_SECONDS)
        self._agent, self._seconds = _trained_agent(config, own["agent"]), settings["seconds"]
        self._hide = Secrets("", secrets_in(own, KEY)).hide
        self._slots = asyncio.Semaphore(own["concurrency"])
        self._task_type, is_harbor = environment.taskset.task_type(), has_harbor_tasks(own["taskset"])
        if is_harbor:
            self._task_type = recording(self._task_type)
        limit_commands(config.agent_harnesses()[self._agent].tool_timeout)
        agent, runtimes = getattr(config, self._agent), set(filter(shutil.which, container_runtimes(config)))
        is_unsandboxed_harbor = is_harbor and not own["allow_code_execution"]
        if (self._task_type.NEEDS_CONTAINER or is_unsandboxed_harbor) and agent.runtime.type == "subprocess":
            raise Unusable(f"{KEY}: these tasks need a container; {advise_container(self._agent)}")
        if container_runtimes(agent.runtime) - runtimes:
            raise Unusable(
                f"{KEY}: {agent.runtime.type} is not on PATH; install it, or set {KEY}.env.{self._agent}.runtime.type "
                "to the one of docker, podman and apptainer that you have"
            )
        start_seconds = agent.timeout.setup or _STAGE_SECONDS["setup"]
        self._containers = Containers(runtimes, own, start_seconds) if runtimes else None
        # Tool servers tell their schemas only in an episode; a stand-in shows whether the model can use any.
        self.offer = Offer({"": [SOME_TOOL] if tool_servers(environment) else []}, gives_scores=True)

    async def start(self) -> None:
        """Start the servers that episodes share. They end with this process."""
        self._serving = self._environment.serving()
        try:
            await self._serving.__aenter__()
        except Exception as error:  # of verifiers, or of the task set's code
            raise Unusable(f"{KEY}: the task set's servers don't start: {self._hide(reason(error))}") from None

    async def try_containers(self, rows: list[dict[str, Any]]) -> None:
        """Start the containers of these rows' tasks, until one works. Raises Unusable if none does."""
        from verifiers.v1.utils.loaders import load_harness

        config = self._environment.config
        runtime = getattr(config, self._agent).runtime
        if not rows or not self._containers or not container_runtimes(runtime):
            return
        harness, troubles = load_harness(config.agent_harnesses()[self._agent]), []
        try:
            async with asyncio.timeout(_TRIAL_SECONDS):
                for task in map(self._task, rows):
                    if not (trouble := await trouble_of(self._containers, runtime, harness, task)):
                        return
                    troubles.append(f"{KEY}: the container of {_name(task)} fails: {self._hide(trouble)}")
        except TimeoutError:
            words = f"{KEY}: a trial container wasn't ready after {_TRIAL_SECONDS:g} s, so containers are untested"
            self.offer = replace(self.offer, notes=(words,))
        else:
            raise Unusable(troubles[0])

    async def __call__(self, episode: Episode) -> float:
        task = self._task(episode.columns)
        ticking = asyncio.create_task(keep_alive(episode, self._seconds))  # verifiers keeps the time
        try:
            played = await self._play(task, chat_endpoint(episode))
        finally:
            ticking.cancel()
        traces = played.by_agent.get(self._agent, [])
        if output := self._test_output(traces):
            episode.said.send(Tested(episode.said.number, output))
        self._check_finished(played, traces, task)
        if not any(trace.rewards for trace in traces):
            raise RuntimeError(f"verifiers gave {self._agent} no reward")
        if any(trace.is_timeout for trace in traces):
            seconds = sum(trace.timing.agent.duration for trace in traces)
            if episode.said.seconds_waited > seconds / 2:
                raise Masked(Ending.TIMEOUT, "the agent has used up timeout.rollout, mostly waiting for the engines")
            episode.said.ending = Ending.TIMEOUT
        return statistics.fmean(trace.reward for trace in traces)

    async def attempt(self, row: dict[str, Any], runs_solution: bool) -> tuple[float | None, str]:
        """Score a Harbor task untouched, or after its solution. Return its reward, if any, and the tests' output."""
        task = self._task(row)
        timeout = task.data.timeout.model_copy(update={"finalize": task.data.timeout.agent})  # the solution's stage
        task = without_policy(self._task_type, runs_solution)(task.with_data(timeout=timeout).data, task.config)
        played = await self._play(task, nullcontext("http://127.0.0.1"))  # which is never called
        traces = played.by_agent.get(self._agent, [])
        try:
            self._check_finished(played, traces, task)
        except (Masked, HungTests, RuntimeError) as error:
            return None, str(error)
        return statistics.fmean(trace.reward for trace in traces), self._test_output(traces)

    async def _play(self, task: Any, endpoint: AbstractAsyncContextManager[str]) -> Any:
        from verifiers.v1.clients import EvalClientConfig, ModelContext

        container = self._containers.slot() if self._containers else nullcontext()
        async with self._slots, container, endpoint as url:
            client = EvalClientConfig(base_url=url, api_key_var=NO_KEY)
            return await self._environment.run_episode(task, ModelContext(model="policy", client=client))

    def _test_output(self, traces: list[Any]) -> str:
        return self._hide(traces[-1].info.get(OUTPUT, "")) if traces else ""

    def _task(self, row: dict[str, Any]) -> Any:
        data = self._task_type.data_type().model_validate(row[COLUMN])
        data = data.model_copy(update={"timeout": _with_defaults(data.timeout, _STAGE_SECONDS)})
        return self._task_type(data, self._environment.config.taskset.task)

    def _check_finished(self, played: Any, traces: list[Any], task: Any) -> None:
        """Raise unless the rewards count. verifiers also gives some after a timeout of the set-up or of the tests."""
        errors = [*played.errors, *(error for trace in played.traces for error in trace.errors)]
        for error in errors:
            print(self._hide(error.traceback or error.message))
        for trace in played.traces:
            if trace.stop_condition == "setup_timeout" or (not trace.ok and not trace.timing.agent.start):
                cause = error_line(self._hide(trace.errors[-1].message)) if trace.errors else "timeout.setup is used up"
                raise Masked(Ending.SETUP_FAILURE, f"the set-up of {_name(task)} failed: {cause}")
            if trace.is_timeout and (trace.stop_condition != "agent_timeout" or not any(trace is t for t in traces)):
                stage = trace.stop_condition.removesuffix("_timeout")
                cause = f"the stage {stage} of {trace.agent.name} has used up its timeout"
                if any(trace is trained for trained in traces):
                    raise HungTests(cause)
                raise Masked(Ending.TIMEOUT, cause)
        if played.is_timeout and any("timeout.finalize" in error.message for error in played.errors):
            raise HungTests("the tests after the agents have used up env.timeout.finalize")
        if not played.ok or not traces:
            cause = f"{errors[0].type}: {errors[0].message}" if errors else f"{self._agent} didn't play"
            if any(map(_is_outage, errors)):
                raise RuntimeError(self._hide(cause)) from ToolUnavailable()
            raise RuntimeError(self._hide(cause))


def _is_outage(error: Any) -> bool:
    """Whether an error that verifiers has recorded is one of a sandbox or a server. 400 refuses the policy's turn."""
    if error.type in _POLICYS_ERRORS:
        return bool(_CLIENT_ERROR.search(error.message))
    return bool(error.status_code != 400)


def _name(task: Any) -> str:
    return f"task {task.data.name or task.data.idx}"


def _with_defaults(timeouts: Any, defaults: dict[str, float]) -> Any:
    return timeouts.model_copy(update=defaults | timeouts.model_dump(exclude_none=True))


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
