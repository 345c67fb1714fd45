"""`environment.factory`: classes written for TRL's `environment_factory`, whose public methods are the tools."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

from megarl.environments.activity import EpisodeThreads
from megarl.environments.episode import Episode, OutOfTokens, awaited_at_exit
from megarl.environments.messages import STOP_SECONDS, CloseFailed
from megarl.environments.tools.signatures import signature_of
from megarl.environments.tools.tool import Tool
from megarl.plugins.loader import Unusable, load_function, user_signature
from megarl.runtime.messages.error_text import typed_line
from megarl.runtime.messages.secrets import print_traceback

NO_TOOLS = ("reset", "get_reward")
Instance = tuple[Any, ThreadPoolExecutor]  # with the one thread that runs its code: sqlite3 and browsers need that
_BUSY_SECONDS = 0.5  # that a clean-up waits for a call of its instance to return


class Factory:
    """Makes an instance for each episode in progress, and reuses it, as TRL does.

    An instance that is a context manager, or has a `close` that can't be a tool, is released after one episode instead.
    """

    def __init__(self, setting: str, make: Callable[[], Any], first: Instance) -> None:
        self._make, self._idle, instance = make, [first], first[0]
        names = [name for name, _ in inspect.getmembers(type(instance), inspect.isfunction)]
        if "reset" not in names:
            raise Unusable(f"{setting}: {type(instance).__name__} has no method reset(self, **row); add it")
        self.gives_scores = "get_reward" in names
        methods = {name: getattr(instance, name) for name in names if name not in NO_TOOLS and name[0] != "_"}
        has_close = "close" in methods and _is_clean_up(methods["close"])
        if has_close:
            del methods["close"]
        # The names of the methods that begin and end an instance's episode.
        self._enter, self._exit = None, "close" if has_close else None
        for enter, leave in (("__enter__", "__exit__"), ("__aenter__", "__aexit__")):
            if hasattr(instance, enter) and hasattr(instance, leave):
                self._enter, self._exit = enter, leave
        self.note = ""
        if "close" in methods:
            self.note = f"{setting}: close has a docstring, so it is a tool of the policy, and megarl doesn't call it"
            if not self._exit:
                self.note += "; to clean up after each episode, remove that docstring, or add __enter__ and __exit__"
        self.tools = [
            Tool(name, method, replace(signature_of(setting, method), name=name)) for name, method in methods.items()
        ]

    @classmethod
    async def load(cls, name: str) -> Factory:
        """Raises Unusable."""
        setting, make = f"environment.factory={name}", load_function("environment.factory", name)
        try:
            first = await _new(make)
        except Exception as error:  # the user's class may raise anything
            reason = typed_line(error)
            raise Unusable(f"{setting} must make an environment without arguments, but raises {reason}") from None
        factory = cls(setting, make, first)
        if factory._exit:  # this instance has only shown its tools, and its process may never play an episode
            factory._idle.clear()
            with suppress(Exception):  # it hasn't been reset
                await factory._open(first)
                await factory._close(first, None)
        return factory

    def tools_of(self, instance: Any) -> list[Tool]:
        return [replace(tool, function=getattr(instance, tool.name)) for tool in self.tools]

    @asynccontextmanager
    async def instance(self, episode: Episode, seconds: float) -> AsyncIterator[Instance]:
        """One whose episode fails or is given up isn't reused: it may be broken, or still be running a call.

        The episode waits for its clean-up for at most half of `seconds`, so that this never becomes its timeout.
        """
        if self._exit:
            opened, ended, error = asyncio.Future[Instance](), asyncio.Future[BaseException | None](), None
            episode.said.closing = awaited_at_exit(asyncio.create_task(self._own(opened, ended, episode, seconds)))
            try:
                yield await asyncio.shield(opened)
            except BaseException as raised:
                error = raised
                raise
            finally:
                ended.set_result(error)
                episode.keep_alive()
                await asyncio.wait([episode.said.closing], timeout=seconds / 2)
                episode.keep_alive()
            return
        instance = self._idle.pop() if self._idle else await _new(self._make)
        try:
            yield instance
        except OutOfTokens:
            self._idle.append(instance)
            raise
        except BaseException:
            instance[1].shutdown(wait=False, cancel_futures=True)
            raise
        self._idle.append(instance)

    async def _open(self, instance: Instance) -> None:
        if self._enter:
            await called(instance[1], getattr(instance[0], self._enter), {})

    async def _own(
        self,
        opened: asyncio.Future[Instance],
        ended: asyncio.Future[BaseException | None],
        episode: Episode,
        seconds: float,
    ) -> None:
        """Open an instance, and close it once its episode has `ended`. A failure to close doesn't change the result.

        The episode's cancellation doesn't reach this task. Task groups, as in MCP's client, need one task for both.
        """
        try:
            await self._open(instance := await _new(self._make))
        except Exception as failure:  # the user's class may raise anything
            opened.set_exception(failure)
            return
        opened.set_result(instance)
        try:
            error = await asyncio.shield(ended)
        except asyncio.CancelledError as cancelled:  # by a task group of the instance, in which a task has failed
            error = cancelled
        patience = 0.8 * max(seconds, STOP_SECONDS)  # a retired process is killed soon after
        overdue = CloseFailed(
            f"{self._exit} hasn't finished after {patience:g} s, maybe because a call is still running"
        )
        timer = asyncio.get_running_loop().call_later(patience, episode.said.send, overdue)
        try:
            await self._close(instance, error)
        except Exception as failure:  # the user's method may raise anything
            print_traceback()
            episode.said.send(CloseFailed(f"{self._exit} raises {typed_line(failure)}"))
        finally:
            timer.cancel()

    async def _close(self, instance: Instance, error: BaseException | None) -> None:
        """If a call still occupies the instance's thread, close it from another one, so that it can abort that call.

        If that raises, as sqlite3 does in any other thread, close it again in its own once the call has returned.
        """
        target, thread = instance
        close = getattr(target, self._exit or "")
        if self._enter:
            close = partial(close, error and type(error), error, error and error.__traceback__)
        try:
            is_free, _ = await asyncio.wait([asyncio.wrap_future(thread.submit(bool))], timeout=_BUSY_SECONDS)
            if not is_free:
                with suppress(Exception):
                    await called(EpisodeThreads(1), close, {})
                    return
            await called(thread, close, {})
        finally:
            thread.shutdown(wait=False, cancel_futures=True)


def _is_clean_up(close: Callable[..., Any]) -> bool:
    """Return whether a method `close` has no docstring, which a tool needs, and can be called without arguments."""
    try:
        user_signature(close).bind()
    except TypeError:
        return False
    return not inspect.getdoc(close)


async def _new(make: Callable[[], Any]) -> Instance:
    thread = EpisodeThreads(1)
    return await called(thread, make, {}), thread


async def called(thread: ThreadPoolExecutor, function: Callable[..., Any], arguments: dict[str, Any]) -> Any:
    """Return the result of a function of either kind. A synchronous one runs in `thread`."""

    def call() -> Any:
        try:
            return function(**arguments)
        except StopIteration as error:  # which a future can't hold: it would never end
            raise RuntimeError("StopIteration") from error

    is_async = inspect.iscoroutinefunction(function)
    try:
        result = call() if is_async else await asyncio.get_running_loop().run_in_executor(thread, call)
        return await result if inspect.isawaitable(result) else result
    except SystemExit as error:  # argparse, or exit() in evaluated code; it would end the event loop
        raise RuntimeError(f"SystemExit: {error}") from error
