"""A process that plays episodes, all at once, for megarl.rollout.multi_turn.episodes. It knows nothing of tokens."""

from __future__ import annotations

import asyncio
import inspect
import json
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from megarl.environments.activity import Activity, EpisodeThreads, has_thread_on_network
from megarl.environments.causes import HungTests, Masked, SharedClient
from megarl.environments.chat_endpoint import LIMIT_CODE, TOO_LONG
from megarl.environments.episode import CLEAN_UPS, CURRENT, Episode, OutOfTokens, awaited_at_exit
from megarl.environments.messages import (
    KEPT_STATES,
    Begin,
    Begun,
    Converted,
    End,
    Failed,
    Outage,
    Over,
    Ping,
    Pong,
    Said,
    Waiting,
)
from megarl.environments.tools.loop import ToolLoop, load_tools
from megarl.environments.tools.tool import Offer, ToolUnavailable
from megarl.environments.verifiers.adapter import Adapter
from megarl.plugins.loader import Unusable, load_function, number_of, user_signature
from megarl.runtime.messages.error_text import first_line
from megarl.runtime.messages.secrets import print_traceback, redacted
from megarl.runtime.signals import signals_like_sigterm
from megarl.sample_endings import Ending
from megarl.types import ServiceDown
from megarl.workers.ipc import Stream
from megarl.workers.services.outages import Origin, origin_of
from megarl.workers.services.policy import CALLER, Caller
from megarl.workers.services.waits import REPORT_SECONDS
from megarl.workers.user_code import MAX_ERROR, join_parent

THREADS = 4096  # most threads of asyncio.to_thread, for episodes whose code awaits nothing


def load(name: str) -> Callable[[Episode], Any]:
    """Return the environment's function. Raises Unusable if it is no environment."""
    function = load_function("environment.name", name)
    if not inspect.iscoroutinefunction(function):
        raise Unusable(f"environment.name={name}: write it as `async def {name.partition(':')[2]}(episode)`")
    try:
        user_signature(function).bind("episode")
    except TypeError as error:
        raise Unusable(f"environment.name={name} must be callable with an episode alone: {error}") from None
    return function


async def _loaded(settings: dict[str, Any]) -> tuple[Callable[[Episode], Any], Offer | None]:
    """Import the environment in the running loop, which a client at the top of its module may need."""
    asyncio.get_running_loop().set_default_executor(EpisodeThreads(THREADS))
    if settings["name"]:
        return load(settings["name"]), None
    if settings["verifiers"]:
        adapter = Adapter(settings)
        await adapter.start()
        await adapter.try_containers(settings["trial_rows"])
        return adapter, adapter.offer
    tools = await load_tools(settings)
    return tools, tools.offer


async def serve(stream: Stream, play: Callable[[Episode], Any], seconds: float) -> None:
    """Play episodes until the trainer closes the connection. Then cancel those that are left, and await their clean-up.

    `seconds`: environment.seconds.
    """
    playing: dict[int, tuple[Episode, asyncio.Task[None]]] = {}
    states: dict[int, Any] = {}
    rows: dict[int, bytes] = {}
    activity = Activity(stream.send_now, seconds)
    while True:
        try:
            message = await stream.receive()
        except EOFError:
            break
        match message:
            case Begin(number):
                if message.states is not None:
                    states = dict([*states.items(), (message.states_key, json.loads(message.states))][-KEPT_STATES:])
                if message.row:
                    answer, columns = message.row.opened(rows)
                    message = replace(message, answer=answer, columns=columns)
                episode = Episode(message, stream.send_now, states.get(message.states_key))
                token = CURRENT.set(episode)  # which the task inherits
                task = asyncio.create_task(_play(play, episode, number))
                CURRENT.reset(token)
                task.add_done_callback(partial(_forget, playing, number))
                playing[number] = episode, task
            case Said(number) | Converted(number) if number in playing:
                playing[number][0].said.put_nowait(message)
            case End(number) if number in playing:
                awaited_at_exit(playing.pop(number)[1]).cancel()  # only once, so that its `finally` blocks finish
            case Ping(silent):
                stream.send_now(Pong(activity.stall_of(playing[silent][0])) if silent in playing else Pong())
    for _, task in playing.values():
        awaited_at_exit(task).cancel()
    while CLEAN_UPS:
        await asyncio.wait(CLEAN_UPS.copy())


def _forget(playing: dict[int, Any], number: int, _: asyncio.Task[None]) -> None:
    playing.pop(number, None)


async def _play(play: Callable[[Episode], Any], episode: Episode, number: int) -> None:
    link = episode.said
    link.send(Begun(number))
    if isinstance(play, ToolLoop):
        problem = hash((episode.problem, repr(episode.columns)))  # rows may share their text
        seconds = min(REPORT_SECONDS, play.seconds / 4)
        CALLER.set(Caller(lambda wait: link.send(Waiting(number, wait)), seconds, problem))
    has_returned = False
    try:
        score = await play(episode)
        has_returned = True  # a score that is no number is not the policy's mistake
        link.send(Over(number, None if score is None else number_of(score), link.ending))
    except asyncio.CancelledError:
        raise
    except ServiceDown as down:
        link.send(Outage(number, str(down)))
    except Masked as masked:
        link.send(Failed(number, str(masked)[:MAX_ERROR], ending=masked.ending))
    except HungTests as hung:
        link.send(Failed(number, str(hung), ending=Ending.TIMEOUT, may_be_policys=True))
    except BaseException as error:  # an environment may raise anything
        if not isinstance(error, OutOfTokens):
            print_traceback()
        failed = failure_of(number, error)
        is_of_user = link.method == "get_reward" if isinstance(play, ToolLoop) else not has_returned
        policys_status = 400 if link.is_refused_for_turn else None
        origin = origin_of(error, (SharedClient, ToolUnavailable), policys_status, has_thread_on_network(episode))
        if origin is not Origin.RESPONSE:
            failed = replace(failed, ending=Ending.OUTAGE, is_of_server=origin is Origin.SERVER)
        elif is_of_user and isinstance(error, Exception) and not failed.is_exhausted:
            failed = replace(failed, may_be_policys=True)  # agent libraries raise on an unknown tool, for example
        link.send(failed)
    finally:
        awaited_at_exit(asyncio.create_task(_remove_directory(episode)))


async def _remove_directory(episode: Episode) -> None:
    if episode.said.closing:
        await episode.said.closing
    if episode.said.directory:
        await asyncio.to_thread(episode.said.directory.cleanup)


def reason_of(error: BaseException) -> str:
    """Return an error's first line; with the next ones, if it only announces them."""
    line = first_line(error)
    return redacted(" ".join(str(error).split())) if line.endswith(":") else line


def failure_of(number: int, error: BaseException) -> Failed:
    """A limit reaches an agent as OutOfTokens or as its client's error with the endpoint's code, maybe wrapped."""

    def is_limit(one: BaseException) -> bool:
        if isinstance(members := getattr(one, "exceptions", None), tuple):
            return all(map(is_limit, members))
        if isinstance(one, OutOfTokens) or getattr(one, "code", None) == LIMIT_CODE or TOO_LONG in reason_of(one):
            return True
        return one.__cause__ is not None and is_limit(one.__cause__)

    reason = f"{type(error).__name__}: {reason_of(error)}" if str(error) else first_line(error)
    return Failed(number, reason[:MAX_ERROR], is_limit(error))


def _main() -> None:
    loop, settings = asyncio.new_event_loop(), dict[str, Any]()

    def load_environment(received: dict[str, Any]) -> tuple[Callable[[Episode], Any], Offer | None]:
        settings.update(received)
        return loop.run_until_complete(_loaded(settings))

    # Slurm sends SIGTERM to the whole job, and the trainer then has the episodes released. Unlike SIG_IGN, a handler
    # is not inherited by the programs that tools start.
    for stop_signal in signals_like_sigterm():
        signal.signal(stop_signal, lambda *_: None)
        os.register_at_fork(after_in_child=partial(signal.signal, stop_signal, signal.SIG_DFL))
    parent, environment = join_parent(loop, load_environment)
    with suppress(EOFError):  # the trainer is gone
        if isinstance(environment, ToolLoop):
            environment.schemas = loop.run_until_complete(parent.receive())
        loop.run_until_complete(serve(parent, environment, settings["seconds"]))
    os._exit(0)  # don't wait for threads that the environment has left


if __name__ == "__main__":
    _main()
