"""The OpenAI endpoint, through the official client. A script plays the trainer's part."""

import asyncio

import pytest
from openai import AsyncOpenAI, BadRequestError, NotFoundError

from megarl.environments import Episode, chat_endpoint
from megarl.environments.messages import Begin, Generate, Open, Said, Say

ASKED = [{"role": "user", "content": "6 + 7?"}]
TOOLS = [{"type": "function", "function": {"name": "add", "parameters": {"type": "object"}, "strict": True}}]
CALLS = [{"id": f"call0000{i}", "type": "function", "function": {"name": "add", "arguments": '{"a": 6}'}} for i in "12"]


def run(agent):
    """Run `agent(client, ask)`; return what the episode has sent to the trainer."""
    sent = []

    async def main():
        def send(message):
            sent.append(message)
            if isinstance(message, Generate):
                turn = {"content": None, "tool_calls": CALLS} if message.parse == "tools" else {"content": "13"}
                turn |= {"role": "assistant", "reasoning_content": "Hm."}
                episode.said.put_nowait(Said(0, message.turn, "", "stop", 5, 2, turn))

        episode = Episode(
            Begin(0, "6 + 7?", "13", conversation=ASKED, template_kwargs={"enable_thinking": False}), send
        )
        async with chat_endpoint(episode) as url, AsyncOpenAI(base_url=url, api_key="none", max_retries=0) as client:
            await agent(client, lambda chat, **more: client.chat.completions.create(model="m", messages=chat, **more))

    with pytest.MonkeyPatch.context() as patch:
        for name in ("no_proxy", "NO_PROXY"):
            patch.setenv(name, "127.0.0.1")
        asyncio.run(main())
    return sent


def test_the_first_request_is_the_prompt_and_tool_results_follow_the_calls():
    own = [{"role": "system", "content": "Use tools."}, {"role": "user", "content": [{"type": "text", "text": "Go."}]}]
    results = [{"role": "tool", "tool_call_id": call["id"], "content": "13"} for call in CALLS]

    async def agent(client, ask):
        (choice,) = (await ask(own, tools=TOOLS)).choices
        assert choice.finish_reason == "tool_calls" and [c.model_dump() for c in choice.message.tool_calls] == CALLS
        assert choice.message.reasoning == choice.message.reasoning_content == "Hm."
        again = [call | {"function": {"name": "add", "arguments": '{"a":6}'}} for call in CALLS]
        last = await ask(
            [*own, {"role": "assistant", "tool_calls": again, "reasoning": "Hm."}, *results],
            tools=TOOLS,
            tool_choice="none",
        )
        assert (last.choices[0].message.content, last.choices[0].finish_reason) == ("13", "stop")

    assert run(agent) == [
        Open(0, [own[0], {"role": "user", "content": "Go."}], TOOLS),
        Generate(0, 0, (), None, "tools"),
        Say(0, results),
        Generate(0, 1, (), None, "reasoning"),
    ]


def test_a_stream_adds_up_to_the_completion():
    async def agent(client, ask):
        options = {"tools": TOOLS, "stream_options": {"include_usage": True}}
        async with client.chat.completions.stream(model="m", messages=ASKED, **options) as stream:
            whole = await stream.get_final_completion()
        (choice,) = whole.choices
        assert [(c.id, c.function.name, c.function.arguments) for c in choice.message.tool_calls] == [
            (call["id"], "add", '{"a": 6}') for call in CALLS
        ]
        assert choice.finish_reason == "tool_calls" and whole.usage.total_tokens == 7
        chat = [*ASKED, choice.message.model_dump(), {"role": "tool", "content": "13"}]
        chunks = [chunk.choices[0] async for chunk in await ask(chat, stream=True)]
        assert "".join(chunk.delta.content or "" for chunk in chunks) == "13" and chunks[-1].finish_reason == "stop"

    run(agent)


def test_what_changes_nothing_is_accepted_and_one_model_is_listed():
    neutral = {"response_format": {"type": "text"}, "tool_choice": "none", "top_k": -1, "n": 1, "min_p": 0.0}
    neutral |= {"repetition_penalty": 1.0, "frequency_penalty": 0, "logit_bias": {}, "logprobs": False, "tools": []}
    neutral |= {"parallel_tool_calls": True, "modalities": ["text"], "service_tier": "auto", "stream": False}
    neutral |= {"chat_template_kwargs": {"enable_thinking": False}, "reasoning_effort": None}

    async def agent(client, ask):
        assert [model.id async for model in client.models.list()] == ["policy"]
        assert (await client.models.retrieve("some/model")).id == "policy"
        assert (await ask(ASKED, extra_body=neutral)).choices[0].message.content == "13"
        with pytest.raises(NotFoundError, match="POST /responses is not served; use POST /chat/completions"):
            await client.responses.create(model="m", input="1")

    assert run(agent) == [Generate(0, 0, (), None, "reasoning")]


def test_a_request_that_would_change_the_sampling_or_is_malformed_is_refused_and_changes_nothing():
    wrong = {"n": 0, "tool_choice": "required", "response_format": {"type": "json_object"}, "frequency_penalty": 1}
    wrong |= {"add_generation_prompt": False, "chat_template_kwargs": {"enable_thinking": True}, "max_tokens": 0}
    wrong |= {"stop": [""], "logit_bias": {"1": 5}}

    async def agent(client, ask):
        for name, value in wrong.items():
            with pytest.raises(BadRequestError, match=f"{name}="):
                await ask(ASKED, extra_body={name: value})
        for chat, more, words in [
            ([{"role": "user", "content": [{"type": "image_url"}]}], {}, "content of type image_url"),
            (ASKED, {"tools": [{"type": "web_search"}]}, "a function with a name"),
            ([*ASKED, {"role": "assistant", "content": "It is"}], {}, "a prompt must end with"),
            ([], {}, "a prompt must end with"),
            ([{"content": "1"}], {}, "KeyError: .*role"),
        ]:
            with pytest.raises(BadRequestError, match=words):
                await ask(chat, **more)

    assert run(agent) == []


def test_a_retry_of_the_client_gets_the_same_answer():
    async def agent(client, ask):
        retried = {"x-stainless-retry-count": "1"}
        first = await ask(ASKED, tools=TOOLS, parallel_tool_calls=False)
        assert len(first.choices[0].message.tool_calls) == 1
        assert await ask(ASKED, tools=TOOLS, parallel_tool_calls=False, extra_headers=retried) == first

    assert [type(message) for message in run(agent)] == [Open, Generate]
