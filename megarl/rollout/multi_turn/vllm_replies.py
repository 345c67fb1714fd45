"""In the parser process: write finished turns as the reply of a chat API, whole or as server-sent events."""

import json
import pickle
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from typing import Any

from vllm.entrypoints.anthropic.serving import AnthropicServingMessages, wrap_data_with_event
from vllm.entrypoints.generate.base.protocol import DeltaMessage
from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionResponse
from vllm.entrypoints.openai.responses.protocol import ResponsesResponse, ResponseUsage
from vllm.entrypoints.openai.responses.streaming_events import SimpleStreamingEventProcessor
from vllm.sampling_params import SamplingParams

from megarl.environments.messages import Reply, WriteReply
from megarl.rollout.engines.vllm_releases import for_anthropic_converter

Json = dict[str, Any]
UNUSED: Any = None  # an argument of vLLM's that its function doesn't read


async def write(asked: WriteReply) -> Reply:
    request = pickle.loads(asked.request)
    for message in (choice["message"] for choice in asked.choices):
        if (thought := message.pop("reasoning_content", None)) and request.include_reasoning:
            message |= {"reasoning": thought, "reasoning_content": thought}  # clients read one name or the other
    usage = {"prompt_tokens": asked.read, "completion_tokens": asked.written}
    completion = {
        "id": f"chatcmpl-{request.request_id}",
        "object": "chat.completion",
        "created": int(time.time()),
        "model": request.model or "policy",
        "choices": asked.choices,
        "usage": usage | {"total_tokens": asked.read + asked.written},
    }
    if asked.api == "responses":
        return _response(request, completion)
    if asked.api == "messages":
        return await _message(request, completion)
    if request.stream:
        return Reply("".join([chunk async for chunk in _chunks(request, completion)]), is_stream=True)
    return Reply(json.dumps(completion))


def _deltas(message: Json) -> Iterator[Json]:
    for keys in (("reasoning", "reasoning_content"), ("content",)):
        if message.get(keys[0]):
            yield {key: message[key] for key in keys}
    for index, call in enumerate(message.get("tool_calls", ())):
        yield {"tool_calls": [{"index": index, **call}]}


async def _chunks(request: Any, completion: Json) -> AsyncIterator[str]:
    options = request.stream_options
    head = completion | {"object": "chat.completion.chunk"}
    head |= {} if options and options.continuous_usage_stats else {"usage": None}
    chunks = []
    for choice in completion["choices"]:
        end = {key: value for key, value in choice.items() if key != "message"}
        for delta in ({"role": "assistant", "content": ""}, *_deltas(choice["message"])):
            chunks.append(head | {"choices": [{"index": choice["index"], "delta": delta, "finish_reason": None}]})
        chunks.append(head | {"choices": [end | {"delta": {}}]})
    if options and options.include_usage:
        chunks.append(head | {"choices": [], "usage": completion["usage"]})
    for data in (*map(json.dumps, chunks), "[DONE]"):
        yield f"data: {data}\n\n"


async def _message(request: Any, completion: Json) -> Reply:
    for call in completion["choices"][0]["message"].get("tool_calls", ()):
        if not _is_object(call["function"]["arguments"]):  # which this API can't carry
            call["function"]["arguments"] = "{}"
    whole = AnthropicServingMessages.messages_full_converter(UNUSED, ChatCompletionResponse.model_validate(completion))
    stored = {whole.id: [whole.model_dump(include={"role", "content"}, exclude_none=True)]}
    if not request.stream:
        return Reply(whole.model_dump_json(exclude_none=True), stored=stored)
    chunks: Any = for_anthropic_converter(_chunks(request, completion))
    events = AnthropicServingMessages.message_stream_converter(UNUSED, chunks)
    return Reply("".join([event async for event in events]), is_stream=True, stored=stored)


def _is_object(text: str) -> bool:
    with suppress(ValueError, RecursionError):
        return isinstance(json.loads(text), dict)
    return False


def _response(request: Any, completion: Json) -> Reply:
    (choice,), counts = completion["choices"], completion["usage"]
    processor, events = SimpleStreamingEventProcessor(tools=request.tools), []
    for delta in map(DeltaMessage.model_validate, _deltas(choice["message"])):
        events += processor.open(*processor.resolve_target_state(delta))
        events += processor.emit_delta(delta, UNUSED) + processor.close_current()
    usage = {"input_tokens": counts["prompt_tokens"], "output_tokens": counts["completion_tokens"]}
    usage |= {"input_tokens_details": {"cached_tokens": 0, "cache_write_tokens": 0}, "output_tokens_details": {}}
    response = ResponsesResponse.from_request(
        request,
        SamplingParams(max_tokens=request.max_output_tokens or counts["completion_tokens"]),
        completion["model"],
        completion["created"],
        processor.output_items,
        "incomplete" if choice["finish_reason"] == "length" else "completed",
        ResponseUsage(**usage, total_tokens=counts["total_tokens"]),
    ).model_dump(mode="json", by_alias=True)
    stored = {response["id"]: response["output"]} if request.store else {}
    if not request.stream:
        return Reply(json.dumps(response), stored=stored)
    begun: Json = response | {"output": [], "status": "in_progress", "usage": None, "incomplete_details": None}
    whole: list[Json] = [{"type": f"response.{state}", "response": begun} for state in ("created", "in_progress")]
    whole += [event.model_dump(mode="json", by_alias=True) for event in events]
    whole.append({"type": "response.completed", "response": response})
    lines = (wrap_data_with_event(json.dumps(one | {"sequence_number": i}), one["type"]) for i, one in enumerate(whole))
    return Reply("".join(lines), is_stream=True, stored=stored)
