"""An ordinary tool agent in each library, given only the base URL, a model name and a key. For `.venv/agents`."""

import asyncio
import os
from typing import Literal

from pydantic import BaseModel

from megarl.environments import chat_endpoint

SILENT = ["OPENAI_AGENTS_DISABLE_TRACING", "PYDANTIC_AI_NO_VERSION_CHECK", "PYDANTIC_AI_NO_BANNER", "DO_NOT_TRACK"]
os.environ |= dict.fromkeys([*SILENT, "HF_HUB_DISABLE_TELEMETRY", "HF_HUB_OFFLINE"], "1")
os.environ |= {"LANGSMITH_TRACING": "false", "LANGCHAIN_TRACING_V2": "false", "OTEL_SDK_DISABLED": "true"}


def multiply(a: int, b: int) -> str:
    """Multiply two integers.

    Args:
        a: The first factor.
        b: The second factor.
    """
    return f"product={a * b}"


async def openai_agents(url, question):
    from agents import Agent, OpenAIProvider, RunConfig, Runner, function_tool

    agent = Agent(name="solver", instructions="Use the tool.", model="policy", tools=[function_tool(multiply)])
    config = RunConfig(model_provider=OpenAIProvider(base_url=url, api_key="none"))
    return (await Runner.run(agent, question, run_config=config)).final_output


async def langgraph(url, question):
    from langchain.agents import create_agent
    from langchain_openai import ChatOpenAI

    agent = create_agent(ChatOpenAI(base_url=url, model="policy", api_key="none"), [multiply])
    return (await agent.ainvoke({"messages": [("user", question)]}))["messages"][-1].text


async def pydantic_ai(url, question):
    from pydantic_ai import Agent
    from pydantic_ai.models import infer_model
    from pydantic_ai.providers.openai import OpenAIProvider

    model = infer_model("openai:policy", lambda _: OpenAIProvider(base_url=url, api_key="none"))
    return (await Agent(model, tools=[multiply]).run(question)).output


async def smolagents(url, question):
    from smolagents import OpenAIModel, ToolCallingAgent, tool

    agent = ToolCallingAgent([tool(multiply)], OpenAIModel("policy", api_base=url, api_key="none"))
    return await asyncio.to_thread(agent.run, question)


async def anthropic(url, question):
    from anthropic import Anthropic, beta_tool

    asked = {"model": "policy", "max_tokens": 1024, "messages": [{"role": "user", "content": question}]}
    runner = Anthropic(base_url=url, api_key="none").beta.messages.tool_runner(tools=[beta_tool(multiply)], **asked)
    return (await asyncio.to_thread(runner.until_done)).content[-1].text


async def play(episode):
    async with chat_endpoint(episode) as url:
        return float(str(await globals()[episode.columns["library"]](url, episode.problem)).strip() == "42")


class Verdict(BaseModel):
    sure: bool


async def forced(episode):
    """A forced call of one of two tools, and then a typed result. The first call's tool and argument earn the score."""
    from agents import Agent, ModelSettings, OpenAIProvider, RunConfig, Runner, function_tool

    scores = []

    def tool(name):
        def push(door: Literal["X", "Y"]) -> str:
            scores.append(((name == "K") + 2 * (door == "X")) / 3)
            return "done"

        return function_tool(push, name_override=name, is_enabled=lambda *_: not scores)

    settings = ModelSettings(tool_choice="required", parallel_tool_calls=False)
    agent = Agent(name="a", model="policy", tools=[tool("K"), tool("Q")], model_settings=settings, output_type=Verdict)
    async with chat_endpoint(episode) as url:
        config = RunConfig(model_provider=OpenAIProvider(base_url=url, api_key="none"))
        assert isinstance((await Runner.run(agent, episode.problem, run_config=config)).final_output, Verdict)
    return scores[0]
