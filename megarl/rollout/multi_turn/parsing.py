"""Parse the text of a policy's turn into a message: reasoning, content and tool calls. Its tokens are not touched."""

from __future__ import annotations

import asyncio
import json
import re
from concurrent.futures import Future
from contextlib import suppress
from itertools import count, islice
from pathlib import Path
from typing import NamedTuple

from megarl.config import Config
from megarl.data.templates import ANSWER, TOOL, TOOL_NAME, Tools, probe_call
from megarl.rollout.decoding import Reader
from megarl.types import UserError
from megarl.workers.background import Background
from megarl.workers.process import HERE, WorkerHandle, WorkerSpec

CANDIDATES = ("hermes", "qwen3_coder", "glm45", "mistral", "llama3_json", "pythonic")  # of tool_parser=auto
HARMONY = "openai"  # vLLM's name for gpt-oss's format
WORKER = "megarl.rollout.multi_turn.parser_worker"
SECONDS = 600.0  # for a parser to answer, its imports included
BATCH = 64  # turns in one message to the parsers


class Parsed(NamedTuple):
    reasoning: str | None
    content: str | None
    calls: list[tuple[str, str]]  # name, arguments as JSON text


def parse_harmony(text: str) -> Parsed:
    """Parse gpt-oss's channels. vLLM's parser for them needs the harmony library's own vocabulary and token ids."""
    if "<|message|>" not in text:
        return Parsed(None, text, [])
    thoughts, contents, calls = [], [], []
    for message in text.split("<|start|>"):
        header, _, body = message.partition("<|message|>")
        body = re.split(r"<\|(?:end|call|return)\|>", body)[0]
        if recipient := re.search(r"\bto=functions\.([\w.-]+)", header):
            calls.append((recipient[1], body))
        elif "<|channel|>analysis" in header:
            thoughts.append(body)
        else:
            contents.append(body)
    return Parsed("\n".join(thoughts) or None, "\n".join(contents) or None, calls)


class Parser:
    """The parsers of a config. vLLM's run in a process that starts on first use. Call `close` at the end."""

    def __init__(self, config: Config, reader: Reader, log_path: Path | None = None) -> None:
        self._config, self._reader, self._log_path = config, reader, log_path
        self._tool, self._reasoning = config.environment.tool_parser, config.environment.reasoning_parser
        self._background: Background | None = None  # the only user of the process, which ends with it
        self._worker: WorkerHandle | None = None
        self._lock, self._numbers = asyncio.Lock(), count()
        self._waiting: dict[int, tuple[str, Tools]] = {}
        self._answers: dict[int, Parsed | str] = {}
        has_channels = config.data.chat_template and "<|channel|>" in str(reader.tokenizer.chat_template)
        self.is_harmony = self._tool == HARMONY or self._tool == "auto" and has_channels

    async def parse(self, text: str, tools: Tools = ()) -> Parsed:
        """Tool calls are looked for only if there are `tools`. Raises UserError if a parser can't be used."""
        if self.is_harmony:
            parsed = parse_harmony(text)
            return parsed if tools else parsed._replace(calls=[])
        if not tools and not self._reasoning:
            return Parsed(None, text, [])
        # Cancelling a question would leave its answer for the next one.
        return await asyncio.shield(asyncio.wrap_future(self._submit(text, tools)))

    def check(self) -> None:
        """Raises UserError if a parser that the config names doesn't exist or doesn't fit the tokenizer."""
        if not self.is_harmony and (self._tool != "auto" or self._reasoning):
            self._submit("1", [] if self._tool == "auto" else [TOOL]).result()

    def close(self) -> None:
        if self._background:
            self._background.close(last=self._kill)

    def _submit(self, text: str, tools: Tools) -> Future[Parsed]:
        self._background = self._background or Background("parser")
        return self._background.start(self._parse(text, tools))

    async def _parse(self, text: str, tools: Tools) -> Parsed:
        """Whoever holds the lock also asks for the turns that wait for it."""
        number = next(self._numbers)
        self._waiting[number] = text, tools
        try:
            async with self._lock:
                if number not in self._answers:
                    batch = dict(islice(self._waiting.items(), BATCH))  # the lock is fair, so this turn is the first
                    if self._tool == "auto" and any(own for _, own in batch.values()):
                        self._tool = await self._choose()
                    answers = await self._ask([*batch.values()], self._tool, self._reasoning)
                    self._answers |= zip(batch, answers, strict=True)
        finally:
            del self._waiting[number]
        parsed, tool = self._answers.pop(number), self._tool if tools else None
        if isinstance(parsed, str):
            names = {"tool_parser": tool, "reasoning_parser": self._reasoning}
            keys = " with ".join(f"environment.{key}={name}" for key, name in names.items() if name)
            raise UserError(f"{keys} can't be used: {parsed}")
        return parsed

    async def _choose(self) -> str:
        """Return the first candidate that reads back a tool call as the chat template writes it."""
        tokenizer = self._reader.tokenizer
        call = tokenizer(probe_call(self._config.data, tokenizer), add_special_tokens=False)["input_ids"]
        for name in CANDIDATES if call else ():
            (parsed,) = await self._ask([(self._reader.text_of(call), [TOOL])], name, None)
            with suppress(ValueError):
                calls = [] if isinstance(parsed, str) else [(tool, json.loads(text)) for tool, text in parsed.calls]
                if calls == [(TOOL_NAME, {"text": ANSWER})]:
                    return name
        raise UserError(
            f"environment.tool_parser=auto: none of {', '.join(CANDIDATES)} reads the tool calls of this model's chat "
            "template; name the model's parser, as for vllm serve --tool-call-parser"
        )

    async def _ask(self, turns: list[tuple[str, Tools]], tool: str, reasoning: str | None) -> list[Parsed | str]:
        """Return what the process answers; one that has died or hangs is replaced once."""
        questions = [
            (text, functions, tool if tools else None, reasoning)
            for text, tools in turns
            for functions in [[{"type": "function", "function": one.get("function", one)} for one in tools]]
        ]
        for _ in range(2):
            with suppress(EOFError, OSError):  # which includes TimeoutError
                if not self._worker:
                    self._worker = await HERE.spawn(WorkerSpec(WORKER, log=self._log_path))
                    self._worker.stream.send((self._reader.tokenizer, self._config.data.chat_template_kwargs))
                self._worker.stream.send(questions)
                answers = await asyncio.wait_for(self._worker.stream.receive(), SECONDS)
                return [answer if isinstance(answer, str) else Parsed(*answer) for answer in answers]
            self._kill()
        raise RuntimeError(f"the process of vLLM's parsers exited or hung twice; its log: {self._log_path}")

    def _kill(self) -> None:
        worker, self._worker = self._worker, None
        if worker:
            worker.kill()
