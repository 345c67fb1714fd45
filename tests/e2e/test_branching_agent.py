"""megarl train with an agent that is written against the openai client, compacts its context and calls a sub-agent."""

import json

import oracle
import pytest
from chat_templates import TEMPLATES, tokenizer_for
from small_runs import gone, metrics_of, write_config
from tiny_models import make_model
from whole_runs import megarl, train

pytestmark = pytest.mark.processes

AGENT = """
import asyncio, zlib
from openai import AsyncOpenAI
from megarl.environments import chat_endpoint

def hashed(text):
    return zlib.crc32(text.encode())

async def solve(client, question, reward):
    async def ask(messages, **more):
        return (await client.chat.completions.create(model="policy", messages=messages, max_tokens=3, **more)).choices

    chat = [{"role": "system", "content": "Solve it."}, {"role": "user", "content": question}]
    plan = (await ask(chat))[0].message
    reward(hashed(plan.content) % 3 - 1)
    helper = [{"role": "system", "content": "Help."}, {"role": "user", "content": f"Part {hashed(plan.content) % 9}"}]
    hints, _ = await asyncio.gather(ask(helper, n=2), ask(chat))
    chat += [plan, {"role": "user", "content": f"Hint {hashed(hints[1].message.content) % 9}. Summarise."}]
    summary = (await ask(chat))[0].message.content
    chat = [chat[0], {"role": "user", "content": f"So far: {hashed(summary) % 99}"}]
    chat += [(await ask(chat))[0].message, {"role": "user", "content": "Answer."}]
    return (await ask(chat))[0].message.content

async def play(episode, reward=lambda value: None):
    async with chat_endpoint(episode) as url, AsyncOpenAI(base_url=url, api_key="none", timeout=None) as client:
        return float(hashed(await solve(client, episode.problem, reward)) % 2)

async def rewarding(episode):
    return await play(episode, episode.reward)
"""
PPO = ["recipe=ppo", "environment.name=agent:rewarding", "environment.turn_rewards=true", "critic.head_start_steps=0"]
MASKED = ["rollout.sampling_mask=true", "rollout.top_k=20", "rollout.top_p=0.9"]
STALE = ["schedule.max_staleness=1", "recipe.old_policy=rollout"]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder, tokenizer = tmp_path_factory.mktemp("model"), tokenizer_for(TEMPLATES["qwen2_5"])
    make_model(folder, "llama", eos_token_id=tokenizer.eos_token_id, vocab_size=len(tokenizer), num_hidden_layers=2)
    tokenizer.save_pretrained(folder)
    return folder


@pytest.mark.parametrize(
    ("settings", "is_killed"),
    [
        pytest.param([], False, id="on-policy"),
        pytest.param([], True, id="killed", marks=pytest.mark.full),
        pytest.param(STALE, True, id="stale and killed", marks=pytest.mark.full),
        pytest.param(PPO, False, id="turn rewards", marks=pytest.mark.full),
        pytest.param(MASKED, False, id="sampling masks", marks=pytest.mark.full),
    ],
)
def test_the_agent_trains_unchanged_and_learns_what_the_oracle_does(model, tmp_path, settings, is_killed):
    (tmp_path / "agent.py").write_text(AGENT)
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps({"question": f"{i}?"}) + "\n" for i in range(6)))
    config = write_config(
        tmp_path,
        model,
        3,
        run={"steps": 3, "checkpoint_every": 1, "export": True},
        recipe="grpo",
        data={"train": "rows.jsonl", "answer_key": None, "chat_template": True, "max_prompt_tokens": 100},
        schedule={"prompts_per_step": 2, "samples_per_prompt": 4},
        optim={"lr": 1e-3, "eps": 1e-4},
        rollout={"max_response_tokens": 100, "engines": 1},
        learner={"micro_batch_tokens": 1024},
        environment={"name": "agent:play", "max_tokens": 400},
    )
    if is_killed:
        assert megarl("train", config, "run", *settings, folder=tmp_path, failpoint="rank 0 update 2").returncode
        assert gone(tmp_path / "run", 60)
    train(config, "run", *settings, *["--resume"] * is_killed, folder=tmp_path)
    steps = metrics_of(tmp_path / "run")
    assert [(step["response/turns"], step["reward/error"]) for step in steps] == [(7, 0)] * 3
    assert any(step["optim/grad_norm"] for step in steps)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path)
        report = oracle.replay(tmp_path / "run")
    assert not report.differences and not report.unchecked, report
