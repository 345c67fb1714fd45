"""`environment.factory`: classes written for TRL's `environment_factory`, whose public methods are the tools."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

from megarl.environments.episode import OutOfTokens
from megarl.environments.tools.signatures import signature_of
from megarl.environments.tools.tool import Tool
from megarl.plugins.loader import Unusable, first_line, load_function

NO_TOOLS = ("reset", "get_reward")
Instance = tuple[Any, ThreadPoolExecutor]  # with the one thread that runs its code: sqlite3 and browsers need that


class Factory:
    """Makes an instance for each episode in progress, and reuses it, as TRL does."""

    def __init__(self, setting: str, make: Callable[[], Any], first: Instance) -> None:
        self._make, self._idle, instance = make, [first], first[0]
        names = [name for name, _ in inspect.getmembers(type(instance), inspect.isfunction)]
        if "reset" not in names:
            raise Unusable(f"{setting}: {type(instance).__name__} has no method reset(self, **row); add it")
        self.gives_scores = "get_reward" in names
        methods = {name: getattr(instance, name) for name in names if name not in NO_TOOLS and name[0] != "_"}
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
            reason = f"{type(error).__name__}: {first_line(error)}"
            raise Unusable(f"{setting} must make an environment without arguments, but raises {reason}") from None
        return cls(setting, make, first)

    def tools_of(self, instance: Any) -> list[Tool]:
        return [replace(tool, function=getattr(instance, tool.name)) for tool in self.tools]

    @asynccontextmanager
    async def instance(self) -> AsyncIterator[Instance]:
        """One whose episode fails or is given up isn't reused: it may be broken, or still be running a call."""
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


async def _new(make: Callable[[], Any]) -> Instance:
    thread = ThreadPoolExecutor(1)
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
