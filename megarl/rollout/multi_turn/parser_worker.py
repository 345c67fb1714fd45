"""Run vLLM's request handling and its parsers: `python -m megarl.rollout.multi_turn.parser_worker FD`.

They need a process of their own because vLLM can't be imported beside the learner. parser_messages.py has what it
exchanges over the socket FD.
"""

import asyncio
import gc
import json
import os
import pickle
import signal
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from multiprocessing.connection import Connection
from typing import Any

from pydantic import ValidationError

from megarl.environments.messages import BadRequest, ReadRequest, WriteReply
from megarl.rollout.engines.vllm_releases import parse_in_linear_time
from megarl.rollout.multi_turn.argument_values import (
    CORRECTED,
    QUOTED,
    WITH_QUOTES,
    typed_arguments,
    with_marked_quotes,
)
from megarl.rollout.multi_turn.parser_messages import Parsed, ParseTurn, Setup
from megarl.runtime.messages.error_text import first_line
from megarl.types import UserError
from megarl.workers.process import parent_connection


class _OverBudget(BaseException):
    """No Exception, because the parsers catch those."""


@contextmanager
def _cpu_budget(seconds: float) -> Iterator[None]:
    """Raise _OverBudget in the block after this much CPU time. Signals also interrupt `re` and `regex`."""

    def interrupt(*_: object) -> None:
        raise _OverBudget

    signal.signal(signal.SIGPROF, interrupt)
    gc.disable()  # a full collection of vLLM's modules is not the turn's doing
    signal.setitimer(signal.ITIMER_PROF, seconds)
    try:
        yield
    finally:
        gc.enable()
        signal.setitimer(signal.ITIMER_PROF, 0)


@cache
def _parser_class(tool: str | None, reasoning: str | None) -> Any:
    from vllm.parser import ParserManager
    from vllm.reasoning import ReasoningParserManager
    from vllm.tool_parsers import ToolParserManager

    for name, known in (
        (tool, ToolParserManager.list_registered()),
        (reasoning, ReasoningParserManager.list_registered()),
    ):
        if name and name not in known:
            raise ValueError(f"vLLM has no parser {name}; it has {', '.join(known)}")
    return ParserManager.get_parser(tool, reasoning, enable_auto_tools=True)


def _take_schemas(tools: Any) -> dict[str, Any]:
    """Remove the parameters from a request's tools, so that the parser converts no value; return them by name."""
    schemas = {}
    for tool in tools or ():
        function = getattr(tool, "function", tool)  # the Responses API has no such level
        if hasattr(function, "parameters"):
            schemas[function.name], function.parameters = function.parameters, {}
    return schemas


class _Server:
    """vLLM's API servers are imported only for the first request of an agent."""

    def __init__(self, setup: Setup) -> None:
        from vllm.tokenizers.hf import get_cached_tokenizer

        parse_in_linear_time()
        self._setup = replace(setup, tokenizer=get_cached_tokenizer(setup.tokenizer))  # parsers ask for the vocabulary
        self._readers: dict[tuple[str | None, str | None], Any] = {}

    async def answer(self, question: Any, tool: str | None, reasoning: str | None) -> Any:
        try:
            if isinstance(question, ParseTurn):
                return self._parse(question, tool, reasoning)
            return await self._convert(question, tool, reasoning)
        except Exception as error:  # each parser raises types of its own
            traceback.print_exc()
            return first_line(error)

    def _parse(self, turn: ParseTurn, tool: str | None, reasoning: str | None) -> Parsed:
        from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest
        from vllm.tool_parsers.utils import coerce_to_schema_type

        if turn.format:
            request, kwargs = pickle.loads(turn.format.request), turn.format.template_kwargs
        else:
            tools = [{"type": "function", "function": one.get("function", one)} for one in turn.tools]
            offered: dict[str, Any] = {"tools": tools, "tool_choice": "auto"} if tools else {}
            request, kwargs = ChatCompletionRequest(messages=[], model="policy", **offered), self._setup.template_kwargs
        schemas = _take_schemas(request.tools) if tool in CORRECTED and not turn.as_served else None
        text = with_marked_quotes(turn.text) if schemas is not None and tool in WITH_QUOTES else turn.text
        parser = _parser_class(tool, reasoning)(self._setup.tokenizer, request.tools, chat_template_kwargs=kwargs)
        began = time.process_time()
        try:
            with _cpu_budget(turn.cpu_seconds):
                thought, content, calls = parser.parse(text, request, enable_auto_tools=True)
                if tool and schemas is not None:
                    for call in calls or ():
                        call.arguments = typed_arguments(
                            call.arguments, schemas.get(call.name), tool, coerce_to_schema_type
                        )
            found: list[tuple[str, ...]] = [
                (call.name, call.arguments, *([call.id] if call.id and call.id in turn.text else []))
                for call in calls or ()
            ]
        except _OverBudget:
            return Parsed(None, turn.text, [], time.process_time() - began, is_over_budget=True)
        except Exception:  # a policy in training may write anything: that is text, not a failure
            traceback.print_exc()
            return Parsed(None, turn.text, [], time.process_time() - began)
        if text != turn.text:
            thought, content = (part and part.replace(QUOTED, "") for part in (thought, content))
        # JSON can spell a lone surrogate, which no reply and no later prompt could hold.
        encodable = [tuple(part.encode(errors="replace").decode() for part in call) for call in found]
        return Parsed(thought, content, encodable, time.process_time() - began)

    async def _convert(self, question: ReadRequest | WriteReply, tool: str | None, reasoning: str | None) -> Any:
        from megarl.rollout.multi_turn.vllm_replies import write
        from megarl.rollout.multi_turn.vllm_requests import RequestReader

        if not (reader := self._readers.get((tool, reasoning))):
            reader = self._readers[tool, reasoning] = RequestReader(self._setup, tool, reasoning)
        try:
            if isinstance(question, WriteReply):
                return await write(question)
            request = await reader.read(question)
            if not question.counts_tokens:
                return request
            text = request.text or json.dumps([request.tools, request.messages], ensure_ascii=False)  # an estimate
            return len(self._setup.tokenizer.encode(text, add_special_tokens=False))
        except UserError:
            raise
        except ValidationError as error:
            first = error.errors()[0]
            return BadRequest(f"{'.'.join(map(str, first['loc']))}: {first['msg']}")
        except Exception as error:  # of vLLM, a template or a grammar; it costs only this request
            traceback.print_exc()
            return BadRequest(first_line(error))


async def serve(connection: Connection) -> None:
    setup = connection.recv()
    os.environ["VLLM_SYSTEM_START_DATE"] = setup.clock.strftime("%Y-%m-%d")  # Harmony's
    server = _Server(setup)
    while True:
        connection.send([await server.answer(*question) for question in connection.recv()])


def main() -> None:
    try:
        asyncio.run(serve(parent_connection()))
    except EOFError:
        os._exit(0)


if __name__ == "__main__":
    main()
