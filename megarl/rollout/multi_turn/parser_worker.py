"""Run vLLM's tool and reasoning parsers: `python -m megarl.rollout.multi_turn.parser_worker FD`.

They need a process of their own because vLLM can't be imported beside the learner. Over the socket FD it gets a
tokenizer and the chat template's kwargs, and then answers lists of (text, tools, tool parser, reasoning parser): each
with (reasoning, content, [(name, arguments)]), or with a string that says why the parsers can't be used.
"""

from __future__ import annotations

import os
import traceback
from functools import cache
from multiprocessing.connection import Connection
from typing import Any

from megarl.plugins.loader import first_line
from megarl.workers.process import parent_connection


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
            raise ValueError(f"vLLM has no {name}, but {', '.join(known)}")
    return ParserManager.get_parser(tool, reasoning, enable_auto_tools=True)


def _parse(
    tokenizer: Any, kwargs: dict[str, Any], text: str, tools: list[Any], tool: str | None, reasoning: str | None
) -> Any:
    from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest

    try:
        offered: dict[str, Any] = {"tools": tools, "tool_choice": "auto"} if tools else {}
        request = ChatCompletionRequest(messages=[], model="policy", **offered)
        parser = _parser_class(tool, reasoning)(tokenizer, request.tools, chat_template_kwargs=kwargs)
    except Exception as error:  # each parser raises types of its own
        traceback.print_exc()
        return first_line(error)
    try:
        thought, content, calls = parser.parse(text, request, enable_auto_tools=True)
    except Exception:  # a policy in training may write anything: that is text, not a failure
        traceback.print_exc()
        return None, text, []
    return thought, content, [(call.name, call.arguments) for call in calls or ()]


def serve(connection: Connection) -> None:
    from vllm.tokenizers.hf import get_cached_tokenizer

    tokenizer, kwargs = connection.recv()
    tokenizer = get_cached_tokenizer(tokenizer)  # every parser asks for the vocabulary
    while True:
        connection.send([_parse(tokenizer, kwargs, *question) for question in connection.recv()])


if __name__ == "__main__":
    try:
        serve(parent_connection())
    except EOFError:
        os._exit(0)
