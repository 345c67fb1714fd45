"""A limit on how many episodes use something at a time, such as a sandbox."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from megarl.environments.episode import Episode


@asynccontextmanager
async def slot(slots: asyncio.Semaphore | None, episode: Episode, seconds: float) -> AsyncIterator[None]:
    """Hold one of `slots`, if there is a limit. The wait for it doesn't count towards environment.seconds."""

    async def keep_alive() -> None:
        while True:
            await asyncio.sleep(seconds / 4)
            episode.keep_alive()

    if slots is None:
        yield
        return
    waiting = asyncio.create_task(keep_alive())
    try:
        async with slots:
            waiting.cancel()
            episode.keep_alive()
            yield
    finally:
        waiting.cancel()
