"""megarl train with an agent that is written against the openai client and calls tools."""

import json
import subprocess
import sys

import pytest
import torch
from chat_templates import TEMPLATES, tokenizer_for
from safetensors.torch import load_file, save_file
from small_runs import metrics_of, rows_of, write_config
from tiny_models import make_model
from tokenizers import AddedToken

CALL = '<tool_call>{"name": "add", "arguments": {"a": 6, "b": 7}}</tool_call>'
AGENT = """
import itertools, json
from openai import AsyncOpenAI
from megarl.environments import chat_endpoint

TOOLS = [{"type": "function", "function": {"name": "add", "description": "Adds."}}]
sessions = itertools.count()

async def solve(client, question):
    model = (await client.models.list()).data[0].id
    system = f"Session {next(sessions) % 3}."  # so the prompts of a group differ
    messages = [{"role": "system", "content": system}, {"role": "user", "content": f"Task: {question}"}]
    answer = await client.chat.completions.create(model=model, messages=messages, tools=TOOLS, max_tokens=3)
    messages.append(message := answer.choices[0].message)
    if not message.tool_calls:
        return False
    for call in message.tool_calls:
        result = sum(json.loads(call.function.arguments).values())
        messages.append({"role": "tool", "tool_call_id": call.id, "content": str(result)})
    options = {"tools": TOOLS, "max_tokens": 3, "stream": True}
    async for _ in await client.chat.completions.create(model=model, messages=messages, **options):
        pass
    return True

async def play(episode):
    async with chat_endpoint(episode) as url, AsyncOpenAI(base_url=url, api_key="none", timeout=None) as client:
        return float(await solve(client, episode.problem))
"""
TOOL = '''
def add(a: int, b: int):
    """Adds.

    Args:
        a: A number.
        b: Another.
    """
    return a + b
'''


def model_that_may_call(folder):
    """A random model whose likely tokens are a whole tool call, and two ends: the template's and the tokenizer's."""
    tokenizer = tokenizer_for(TEMPLATES["qwen2_5"])
    tokenizer.add_tokens([AddedToken(CALL, normalized=False)])
    shape = {"vocab_size": len(tokenizer), "num_hidden_layers": 2, "tie_word_embeddings": False}
    make_model(folder, "llama", eos_token_id=tokenizer.eos_token_id, **shape)
    tokenizer.save_pretrained(folder)
    weights, likely = load_file(folder / "model.safetensors"), [CALL, "<|im_end|>", "</s>"]
    weights["model.embed_tokens.weight"] *= 100  # so that updates of the layers don't drown the next line's feature
    weights["model.embed_tokens.weight"][:, 0] = 200.0  # a constant feature, which serves as the head's bias
    weights["lm_head.weight"][:, 0] = 0.0
    weights["lm_head.weight"][torch.tensor(tokenizer.convert_tokens_to_ids(likely)), 0] = 1.2
    save_file(weights, folder / "model.safetensors", metadata={"format": "pt"})
    return folder


@pytest.mark.full
@pytest.mark.processes
def test_an_agent_with_the_openai_client_learns_to_call_its_tool(tmp_path):
    (tmp_path / "agent.py").write_text(AGENT)
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps({"question": f"{i}?"}) + "\n" for i in range(4)))
    config = write_config(
        tmp_path,
        model_that_may_call(tmp_path / "model"),
        4,
        recipe="grpo",
        data={"train": "rows.jsonl", "answer_key": None, "chat_template": True, "max_prompt_tokens": 200},
        schedule={"prompts_per_step": 2, "samples_per_prompt": 12},
        optim={"lr": 1e-2},
        rollout={"max_response_tokens": 200},
        environment={"name": "agent:play"},
    )
    command = [sys.executable, "-m", "megarl.cli", "train", str(config), "run.dir=run"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stdout + done.stderr
    steps = metrics_of(tmp_path / "run")
    assert not any(step["reward/error"] for step in steps), (tmp_path / "run/logs/environment.log").read_text()
    assert steps[0]["reward/mean"] < 0.7 and steps[-1]["reward/mean"] > 0.8
    # The learner scores the sampled tokens as the engine did, so it has read the same prompts and tool results.
    assert steps[0]["mismatch/max"] < 1e-5 and steps[0]["response/turns"] > 1
    for sample in rows_of(tmp_path / "run/samples/step_000001.jsonl"):
        assert ("<tool_response>13</tool_response>" in sample["response"]) == (sample["reward"] == 1)


@pytest.mark.full
@pytest.mark.processes
def test_a_checkpoint_is_evaluated_with_tools_and_the_default_chat_template(tmp_path):
    (tmp_path / "kit.py").write_text(TOOL)
    (tmp_path / "rows.jsonl").write_text(json.dumps({"question": "6+7?", "answer": "13"}) + "\n")
    config = write_config(
        tmp_path,
        model_that_may_call(tmp_path / "model"),
        1,
        data={"train": "rows.jsonl", "eval": "rows.jsonl", "max_prompt_tokens": 400},
        eval={"samples_per_prompt": 12},
        rollout={"max_response_tokens": 100},
        environment={"tools": ["kit:add"]},
    )
    evaluation = ["eval", str(config), "model.path=checkpoint", "run.dir=evaluation"]
    for arguments in (["convert", "to-megatron", "model", "checkpoint"], evaluation):
        command = [sys.executable, "-m", "megarl.cli", *arguments]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=900)
        assert done.returncode == 0, done.stdout + done.stderr
    responses = [sample["response"] for sample in rows_of(tmp_path / "evaluation/problems.jsonl")]
    assert any("<tool_response>13</tool_response>" in response for response in responses)
