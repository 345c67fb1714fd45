"""Plays episodes: the environment's code runs in processes of its own, the policy's tokens stay in this one.

A response is then everything behind the prompt: the policy's tokens as they were sampled, and between them the
environment's texts, each encoded by itself. Nothing is ever decoded and encoded again.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import signal
import socket
import subprocess
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from megarl.config import ENVIRONMENTS, Config
from megarl.data.prompts import stable_hash
from megarl.data.templates import Unwritable, chat_of, messages_behind
from megarl.environments.messages import Begin, Begun, End, Failed, Generate, Over, Ping, Pong, Refused, Said, Say, Turn
from megarl.plugins.snapshot import Snapshot
from megarl.rollout.decoding import Reader
from megarl.rollout.engines.messages import Request, Response, Sampling
from megarl.rollout.engines.pool import RolloutPool
from megarl.rollout.engines.scheduling import Affinity
from megarl.runtime.ipc import Stream
from megarl.runtime.processes import describe_exit, start_child, without_proxy
from megarl.types import Prompt, UserError

START_SECONDS = 120.0  # for a process to import the environment
STUCK_SECONDS = 5.0  # that a process may be busy without a word of any episode; environment.seconds if that is more
PARTS = 20  # of environment.seconds, in which an episode's silence is counted
ATTEMPTS = 3  # at an episode whose process is lost: with all others, with some of them, and in a process of its own
SPREAD = 16  # processes for the second attempt, and at a time for the third
Generator = Callable[[list[Request], Sampling], Awaitable[list[Response]]]


class ProcessLost(Exception):
    """A process that played episodes is gone, and with it their state."""


class Episodes:
    """Plays the environment of a config, in one event loop. Call `close` at the end."""

    def __init__(
        self, config: Config, reader: Reader, pool: RolloutPool, log_dir: Path, say: Callable[[str], object]
    ) -> None:
        self.config, self.reader, self.pool, self.log_path = config, reader, pool, log_dir / "environment.log"
        self._say, self._has_said = say, False
        self._files = Snapshot([config.environment.name or ""])
        self._numbers = itertools.count()
        self._shared: dict[int, asyncio.Task[_Process]] = {}
        self._alone = asyncio.Semaphore(SPREAD)
        self._processes: list[_Process] = []

    async def play(
        self,
        prompts: Sequence[Prompt],
        requests: Sequence[Request],
        sampling: Sampling,
        on_response: Callable[[int, Response], object],
    ) -> list[Response]:
        """Return a response for each request, as `RolloutPool.generate` does; each prompt has equally many requests."""
        group = len(requests) // max(len(prompts), 1)
        # All turns of a prompt's episodes go to one engine, whose prefix cache has what came before.
        engines = [partial(self.pool.generate, first=i, affinity=Affinity()) for i in range(len(prompts))]

        async def one(place: int, request: Request) -> Response:
            response = await self._played(prompts[place // group], request, sampling, engines[place // group])
            on_response(place, response)
            return response

        tasks = [asyncio.create_task(one(place, request)) for place, request in enumerate(requests)]
        try:
            return await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    def close(self) -> None:
        """Kill the processes; only when no episode is being played any more."""
        for process in self._processes:
            _kill(process.child)

    async def _played(self, prompt: Prompt, request: Request, sampling: Sampling, generate: Generator) -> Response:
        """Play an episode to its end; return its response, which names the failure if there was one."""
        reason = ""
        for attempt in range(ATTEMPTS):
            transcript = _Transcript(sampling.max_tokens, self.reader.tokenizer.eos_token_id)
            try:
                shared = (0, 1 + request.seed % SPREAD, None)[attempt]
                async with self._process(shared) as process:
                    over = await self._episode(process, transcript, prompt, request, sampling, generate)
                    return transcript.response(self.pool.version or 0, over)
            except ProcessLost as lost:
                reason = f"{lost}, {attempt + 1} times"
                if not self._has_said:
                    self._has_said = True
                    blocks = ": await what takes time, or call it by asyncio.to_thread" if "stuck" in str(lost) else ""
                    self._say(f"alarm: {lost}; its episodes begin again, the slow way{blocks}")
        return transcript.response(self.pool.version or 0, Failed(0, reason))

    async def _episode(
        self,
        process: _Process,
        transcript: _Transcript,
        prompt: Prompt,
        request: Request,
        sampling: Sampling,
        generate: Generator,
    ) -> Over | Failed | None:
        """Play an episode in this process. Return how it ended; None: all tokens were used up."""
        if process.is_lost:
            raise ProcessLost("the environment's process is gone")
        number, turns = next(self._numbers), itertools.count()
        process.episodes[number] = asyncio.Queue()
        chat = chat_of(self.config.data, prompt.text, prompt.turns)
        process.stream.send(Begin(number, prompt.text, prompt.answer, prompt.source, prompt.columns, chat))
        messages: list[Turn] = []  # said and not written yet: they are written together, before the policy's next turn
        is_plain = False  # whether the last of them was said without a role
        try:
            while True:
                message = await process.next(number, self.config.environment.seconds)
                if isinstance(message, Say) and not isinstance(message.words, str):
                    if not transcript.has_answer:
                        return Failed(
                            0, "the environment said a message before the policy's first turn; say it as text"
                        )
                    messages, is_plain = [*messages, *message.words], False
                    continue
                if isinstance(message, Say) and self._has_ended(transcript) and (is_plain or not messages):
                    said = messages.pop()["content"] if messages else ""
                    messages, is_plain = [*messages, {"role": "user", "content": f"{said}{message.words}"}], True
                    continue
                if messages:
                    try:
                        transcript.say(self._encoded(messages, transcript))
                    except Unwritable as reason:
                        return Failed(0, str(reason))
                    messages = []
                match message:
                    case Begun():
                        pass
                    case Say(_, words):
                        transcript.say(self._encoded(words, transcript))
                    case Generate(_, turn, stop, max_tokens):
                        if not transcript.room:
                            return None
                        if self._has_ended(transcript):
                            return Failed(
                                0, "the policy had ended its turn, and is asked again with nothing said to it"
                            )
                        behind = [*request.prompt_ids, *transcript.token_ids]
                        asked = Request(behind, stable_hash(request.seed, next(turns)), request.due, transcript.routed)
                        limit = min(transcript.room, max_tokens or transcript.room)
                        (response,) = await generate([asked], replace(sampling, max_tokens=limit, stop=stop))
                        transcript.hear(response)
                        if response.finish_reason == "length" and not transcript.room:
                            return None
                        text = _up_to(stop, self.reader.text_of(response.token_ids))
                        told = Said(number, turn, text, response.finish_reason, len(behind), len(response.token_ids))
                        process.stream.send(told)
                    case Over() | Failed() as end:
                        return end
        finally:
            del process.episodes[number]
            if not process.is_lost:
                process.stream.send(End(number))

    def _has_ended(self, transcript: _Transcript) -> bool:
        """Whether the policy's turn is over, as a chat template sees it: only a message can follow."""
        return self.config.data.chat_template and transcript.has_answer and transcript.last in self.reader.ends

    def _encoded(self, words: str | Sequence[Turn], transcript: _Transcript) -> list[int]:
        tokenizer = self.reader.tokenizer
        if isinstance(words, str):
            return list(tokenizer(words, add_special_tokens=False)["input_ids"])
        if not self.config.data.chat_template:
            raise UserError(
                f"environment.name={self.config.environment.name} speaks in messages (say with a role, or "
                "chat_endpoint), which are written by a chat template; set data.chat_template=true"
            )
        return messages_behind(self.config.data, tokenizer, words, transcript.last, self.reader.ends)

    @asynccontextmanager
    async def _process(self, number: int | None) -> AsyncIterator[_Process]:
        """Yield the process with this number, which episodes share; None: a new one for this episode alone."""
        if number is None:
            async with self._alone:
                process = await self._start()
                try:
                    yield process
                finally:
                    process.kill()
            return
        shared = self._shared.get(number)
        if shared is None or shared.done() and (shared.exception() or shared.result().is_lost):
            self._shared[number] = shared = asyncio.create_task(self._start())
        yield await asyncio.shield(shared)

    async def _start(self) -> _Process:
        """Start a process. Raises UserError if it can't load the environment, ProcessLost if it ends or hangs first."""
        ours, theirs = socket.socketpair()
        child = start_process(self.config, theirs, self._files.path, self.log_path)
        process = _Process(child, await Stream.open(ours))
        self._processes = [other for other in self._processes if not other.is_lost] + [process]
        await process.begin()
        return process


class _Process:
    """A process that plays episodes, and the messages that it sends about each."""

    def __init__(self, child: subprocess.Popen[bytes], stream: Stream) -> None:
        self.child, self.stream = child, stream
        self.episodes: dict[int, asyncio.Queue[Any]] = {}
        self.is_lost = False
        self._pongs: deque[asyncio.Future[None]] = deque()  # one for each ping that is under way
        self._heard = 0  # messages of episodes so far

    async def begin(self) -> None:
        try:
            first = await asyncio.wait_for(self.stream.receive(), START_SECONDS)
        except (TimeoutError, EOFError):
            self.kill()
            raise ProcessLost("the environment's process ended, or was stuck, at its start") from None
        if isinstance(first, Refused):
            self.kill()
            raise UserError(first.reason)
        self._hearing = asyncio.create_task(self._hear())

    async def next(self, number: int, seconds: float) -> Any:
        """Return an episode's next message, or Failed after `seconds` of silence. Raises ProcessLost.

        The seconds pass in parts, and between two parts the process has to answer a ping. So however long the code of
        other episodes, or the machine, holds the process up, that costs this episode one part.
        """
        message, patience = asyncio.create_task(self.episodes[number].get()), max(seconds, STUCK_SECONDS)
        try:
            for _ in range(PARTS):
                await asyncio.wait([message], timeout=seconds / PARTS)
                if not message.done():
                    patience = await self._ping(message, patience)
                if message.done():
                    if isinstance(message.result(), ProcessLost):
                        raise message.result()
                    return message.result()
            return Failed(number, f"the environment was silent for {seconds:g} s")
        finally:
            message.cancel()

    async def _ping(self, message: asyncio.Task[Any], patience: float) -> float:
        """Wait for the answer to a ping, or for this message; return the seconds of patience that are left.

        Waiting in which no episode says anything uses them up. Without any, the process is stuck, and is killed.
        """
        self._pongs.append(pong := asyncio.Future[None]())
        self.stream.send(Ping())
        while not pong.done() and not message.done():
            heard, began = self._heard, time.monotonic()
            await asyncio.wait([pong, message], timeout=patience, return_when=asyncio.FIRST_COMPLETED)
            if self._heard == heard:
                patience -= time.monotonic() - began
            if patience <= 0:
                self.kill()
                await message  # which says so
        return patience

    def kill(self) -> None:
        self.is_lost = True
        self.stream.close()
        _kill(self.child)

    async def _hear(self) -> None:
        while True:
            try:
                message = await self.stream.receive()
            except EOFError:
                break
            if isinstance(message, Pong):
                self._pongs.popleft().set_result(None)
            elif inbox := self.episodes.get(message.number):
                self._heard += 1
                inbox.put_nowait(message)
        was_killed, self.is_lost = self.is_lost, True
        code = await asyncio.to_thread(self.child.wait)
        how = "was stuck in code that awaits nothing" if was_killed else describe_exit(code)
        for inbox in self.episodes.values():
            inbox.put_nowait(ProcessLost(f"the environment's process {how}"))


@dataclass
class _Transcript:
    """What the policy and the environment have said behind a prompt."""

    limit: int  # most tokens of both together
    silence: int  # the token that stands for an empty response
    token_ids: list[int] = field(default_factory=list)
    _turns: list[Response] = field(default_factory=list)  # of the policy
    _starts: list[int] = field(default_factory=list)

    @property
    def room(self) -> int:
        return self.limit - len(self.token_ids)

    @property
    def has_answer(self) -> bool:
        return bool(self._turns)

    @property
    def last(self) -> int | None:
        """The last token so far, or None."""
        return self.token_ids[-1] if self.token_ids else None

    @property
    def routed(self) -> int:
        """With routing replay, the number of tokens, the prompt's included, whose routes earlier turns have brought."""
        return sum(len(turn.routes) for turn in self._turns if turn.routes is not None)

    def hear(self, turn: Response) -> None:
        self._starts.append(len(self.token_ids))
        self._turns.append(turn)
        self.token_ids += turn.token_ids.tolist()

    def say(self, token_ids: list[int]) -> None:
        """Add the environment's tokens, as far as there is room."""
        self.token_ids += token_ids[: self.room]

    def response(self, version: int, end: Over | Failed | None) -> Response:
        """Return the transcript as a response. `version`: of the weights, for one without any sampled tokens."""
        token_ids = self.token_ids or [self.silence]
        count = len(token_ids)
        sampled, logprobs = np.zeros(count, bool), np.zeros(count, np.float32)
        versions = np.full(count, self._turns[0].weight_versions[0] if self._turns else version, np.int32)
        for start, turn in zip(self._starts, self._turns, strict=True):
            part = slice(start, start + len(turn.token_ids))
            sampled[part], logprobs[part] = True, turn.logprobs
            versions[part], versions[part.stop :] = turn.weight_versions, turn.weight_versions[-1]
        routes = [turn.routes for turn in self._turns if turn.routes is not None]
        return Response(
            token_ids=np.array(token_ids, np.int32),
            logprobs=logprobs,
            finish_reason="stop" if end else "length",
            weight_versions=versions,
            sampled=sampled,
            score=end.score if isinstance(end, Over) else None,
            failure=end.reason if isinstance(end, Failed) else None,
            routes=np.concatenate(routes) if routes else None,
        )


def start_process(
    config: Config, connected: socket.socket, files: str, log_path: Path | None = None
) -> subprocess.Popen[bytes]:
    """Start a process that plays episodes, connected by this socket. It lives as long as the thread that starts it.

    `files`: the path of a `Snapshot` of the environment's files.
    """
    name = config.environment.name
    assert name
    return start_child(
        "megarl.environments.worker",
        ENVIRONMENTS.get(name, name),
        files,
        connected=connected,
        log=log_path,
        variables=without_proxy("127.0.0.1"),  # an agent's endpoint is there
        start_new_session=True,
    )


def _kill(child: subprocess.Popen[bytes]) -> None:
    """Kill the process and everything that it has started."""
    with suppress(ProcessLookupError):
        os.killpg(child.pid, signal.SIGKILL)
    child.wait()


def _up_to(stop: Sequence[str], text: str) -> str:
    """Cut off what follows the first stop text: the last token may go on behind it."""
    ends = [text.find(one) + len(one) for one in stop if one in text]
    return text[: min(ends)] if ends else text


def check_environment(config: Config) -> None:
    """Raises UserError if the environment can't be loaded."""

    async def start() -> None:
        ours, theirs = socket.socketpair()
        files = Snapshot([config.environment.name or ""])
        process = _Process(start_process(config, theirs, files.path), await Stream.open(ours))
        try:
            await process.begin()
        except ProcessLost as lost:
            raise UserError(f"environment.name={config.environment.name} can't be imported: {lost}") from None
        finally:
            process.kill()

    asyncio.run(start())
