"""What `vllm serve` would give its engine for a request: `python vllm_reference.py FD`. It imports nothing of megarl.

Over the socket FD it gets (the server's options as JSON, route, body), and answers with a dict, or a refusal as text.
"""

import asyncio
import json
import sys
from datetime import datetime
from functools import cache
from multiprocessing.connection import Connection

from vllm.config import ModelConfig, VllmConfig
from vllm.entrypoints.anthropic.protocol import AnthropicMessagesRequest
from vllm.entrypoints.anthropic.serving import AnthropicServingMessages
from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest
from vllm.entrypoints.openai.parser.harmony_utils import get_encoding
from vllm.entrypoints.openai.responses.protocol import ResponsesRequest
from vllm.renderers import renderer_from_config
from vllm.renderers.online_renderer import OnlineRenderer


@cache
def server(options):
    model, tool, reasoning, kwargs = json.loads(options)
    config = ModelConfig(
        model,
        max_model_len=10**5,
        mm_processor_cache_gb=0,
        dtype="float32",
        mm_device_do_normalize=False,
        mm_processor_kwargs={"use_fast": False},  # the PIL backend, as in the command of an export's model card
    )
    renderer = renderer_from_config(VllmConfig(model_config=config))
    if tool == "openai":
        config.hf_config.model_type = "gpt_oss"
    online = OnlineRenderer(
        config,
        renderer,
        request_logger=None,
        chat_template=None,
        chat_template_content_format="auto",
        enable_auto_tools=True,
        tool_parser=tool,
        reasoning_parser=reasoning,
        default_chat_template_kwargs=kwargs | {"strftime_now": datetime(2024, 7, 26).strftime},
    )
    return online, AnthropicServingMessages._should_merge_inline_system(online)


async def rendered(online, merges, route, body):
    if route == "responses":
        prompt = (await online.render_responses(request := ResponsesRequest(**body))).engine_input
    else:
        if route == "messages":
            asked = AnthropicMessagesRequest(**body)
            request = AnthropicServingMessages.to_chat_completion_request(asked, merge_inline_system=merges)
        else:
            request = ChatCompletionRequest(**body)
        _, (prompt,) = await online.render_chat(request)
    tokens, grammar = prompt["prompt_token_ids"], request.extract_structured_outputs()
    if online.use_harmony:  # which has its own vocabulary
        tokens = online.renderer.tokenizer.encode(get_encoding().decode(tokens), add_special_tokens=False)
    pixels = [item["pixel_values"].data.numpy() for item in prompt.get("mm_kwargs", {}).get("image", ())]
    return {"tokens": tokens, "pixels": pixels, "grammar": grammar and (grammar.json, grammar.structural_tag)}


async def main(connection):
    while True:
        options, *request = connection.recv()
        started = server(options)
        try:
            connection.send(await rendered(*started, *request))
        except Exception as error:
            connection.send(repr(error))


if __name__ == "__main__":
    asyncio.run(main(Connection(int(sys.argv[1]))))
