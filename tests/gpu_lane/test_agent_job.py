"""An agent that is written against the openai client trains on an emulated GPU, with vLLM's own parsers."""

import json
import sys
from pathlib import Path

import emulated_gpu
import oracle
import pytest
from chat_templates import TEMPLATES, tokenizer_for
from generated.on_gpus import NO_DYNAMO, SMALL_GRAPHS
from small_runs import metrics_of, rows_of, write_config
from tiny_models import make_model
from whole_runs import train

sys.path.append(str(Path(__file__).parents[1] / "e2e"))
from test_branching_agent import AGENT, model  # noqa: E402, F401

pytestmark = [pytest.mark.processes, pytest.mark.full]

# Its last turn must follow a grammar, whose masks the learner needs.
CONSTRAINED = AGENT.replace(
    "return (await ask(chat))[0]", 'return (await ask(chat, extra_body={"structured_outputs": {"regex": "[0-9]+"}}))[0]'
)


def test_the_agent_learns_what_the_oracle_does(emulated, model, tmp_path, monkeypatch):  # noqa: F811
    assert CONSTRAINED != AGENT
    (tmp_path / "agent.py").write_text(CONSTRAINED)
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps({"question": f"{i}?"}) + "\n" for i in range(6)))
    (tmp_path / "node").mkdir()
    config = write_config(
        tmp_path,
        model,
        1,
        recipe="grpo",
        run={"steps": 1, "checkpoint_every": 1, "export": True},
        data={"train": "rows.jsonl", "answer_key": None, "chat_template": True, "max_prompt_tokens": 100},
        schedule={"prompts_per_step": 2, "samples_per_prompt": 4},
        optim={"lr": 1e-3, "eps": 1e-4},
        rollout={"max_response_tokens": 100, "engines": 1, "max_sequences": 8},
        learner={"micro_batch_tokens": 1024, "world_size": 1},
        environment={"name": "agent:play", "max_tokens": 400},
    )
    settings = f"model.precision=bf16 {SMALL_GRAPHS} {NO_DYNAMO}".split()
    variables = emulated_gpu.node(1, tmp_path / "node")
    done = train(config, "run", *settings, folder=tmp_path, variables=variables, seconds=900)
    (step,) = metrics_of(tmp_path / "run")
    assert " on cuda" in done.stdout + done.stderr
    assert (step["response/turns"], step["reward/error"]) == (7, 0) and step["optim/grad_norm"] > 0
    monkeypatch.chdir(tmp_path)
    report = oracle.replay(tmp_path / "run")
    assert not report.differences and not report.unchecked, report


FORCING = """
import zlib
from openai import AsyncOpenAI
from megarl.environments import chat_endpoint

SCHEMA = {"type": "object", "properties": {"text": {"enum": ["aaaaaab", "aaaaaac"]}}, "required": ["text"]}
TOOL = {"type": "function", "function": {"name": "say", "parameters": SCHEMA}}

async def play(episode):
    async with chat_endpoint(episode) as url, AsyncOpenAI(base_url=url, api_key="none", timeout=None) as client:
        chat, forced = [{"role": "user", "content": episode.problem}], {"type": "function", "function": {"name": "say"}}
        reply = await client.chat.completions.create(model="policy", messages=chat, tools=[TOOL], tool_choice=forced)
        return zlib.crc32(str(reply.choices[0].message.tool_calls[0].function).encode()) % 5 / 4
"""


def test_a_forced_tool_call_with_n_gram_drafts_learns_what_the_oracle_does(emulated, tmp_path, monkeypatch):
    tokenizer = tokenizer_for(TEMPLATES["qwen2_5"])
    policy = make_model(tmp_path / "model", "llama", vocab_size=len(tokenizer), eos_token_id=tokenizer.eos_token_id)
    tokenizer.save_pretrained(policy)
    (tmp_path / "agent.py").write_text(FORCING)
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps({"question": f"{i}?"}) + "\n" for i in range(2)))
    (tmp_path / "node").mkdir()
    config = write_config(
        tmp_path,
        policy,
        1,
        recipe="reinforce",
        run={"steps": 1, "checkpoint_every": 1, "export": True},
        data={"train": "rows.jsonl", "answer_key": None, "chat_template": True, "max_prompt_tokens": 300},
        schedule={"prompts_per_step": 2, "samples_per_prompt": 3},
        optim={"lr": 1e-3, "eps": 1e-4},
        rollout={"max_response_tokens": 100, "engines": 1, "max_sequences": 8, "speculative_tokens": 4},
        learner={"micro_batch_tokens": 1024, "world_size": 1},
        environment={"name": "agent:play", "tool_parser": "hermes"},
    )
    settings = f"model.precision=bf16 {SMALL_GRAPHS} {NO_DYNAMO}".split()
    train(config, "run", *settings, folder=tmp_path, variables=emulated_gpu.node(1, tmp_path / "node"), seconds=900)
    (step,) = rows_of(tmp_path / "run/metrics.jsonl")
    assert step["reward/error"] == 0 and step["optim/grad_norm"] > 0 and step["engines/acceptance_length"] > 1.2
    monkeypatch.chdir(tmp_path)
    report = oracle.replay(tmp_path / "run")
    assert not report.differences and not report.unchecked, report
