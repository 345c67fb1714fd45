"""For generated requests, the policy gets the tokens, pixels and grammar that vLLM's own server gives its engine."""

import json
import os
import random
import re
import subprocess
import sys
from collections import Counter
from contextlib import closing
from functools import partial
from multiprocessing import Pipe
from pathlib import Path

import aiohttp
import numpy as np
import pytest
from chat_templates import IN_TRL, TEMPLATES, tokenizer_for
from drawn_requests import AGENTS, FUNCTIONS, MODES, TEXTS
from served_episodes import ASKED, Served
from vision_models import QWEN_TOKENS, TILE_TOKENS, TORCHVISION, make_vision_model

from megarl.data.chat.tokenizer import load_tokenizer
from megarl.environments import chat_endpoint

pytestmark = [pytest.mark.processes, pytest.mark.full, pytest.mark.skipif(not IN_TRL.is_dir(), reason="make trl")]

EPISODES, REQUESTS = 18, 6
NO_THINKING = {"enable_thinking": False}
MODELS = [  # TRL's copy of the published template, tool parser, reasoning parser, template arguments, model with images
    ("qwen2_5", "hermes", None, {}, None),
    ("qwen3", "hermes", "qwen3", {}, None),
    ("qwen3", "hermes", None, NO_THINKING, None),
    ("qwen3_instruct_2507", "hermes", None, {}, None),
    ("qwen3_5_think", "qwen3_coder", "qwen3", {}, "qwen3_vl"),
    ("qwen3_5_nothink", "qwen3_coder", None, {}, None),
    ("glm4moe", "glm45", "glm45", {}, None),
    ("gptoss", "openai", None, {}, None),
    ("llama3_1", "llama3_json", None, {}, None),
    ("llama3_2", "llama3_json", None, {}, None),
    ("mistral", "mistral", None, {}, None),  # ours: TRL has none
    ("gemma3", None, None, {}, None),
    ("deepseekv3", None, None, {}, None),
    ("deepseek_r1_distill", None, "deepseek_r1", {}, None),
    ("qwen3_vl", "hermes", None, {}, "qwen3_vl"),
    ("smolvlm", None, None, {}, "idefics3"),
]
# Qwen's templates add a newline to the one that Hermes's parser leaves before a call, and SmolVLM's a space to the one
# that a turn begins with. Where that is all that has changed in a turn, the policy reads the turn as it was sampled.
DOUBLED = re.compile(r"(?<=the sum is \d\n)\n(?=<tool_call>)|(?<=Assistant: ) (?=the sum)")
CALL = {"id": "a1b2c3d4e", "type": "function", "function": {"name": "add", "arguments": {"a": 6}}}


@pytest.fixture(scope="module")
def reference():
    ours, theirs = Pipe()
    variables = {"VLLM_SYSTEM_START_DATE": "2024-07-26", "VLLM_ALLOW_LONG_MAX_MODEL_LEN": "1", "HF_HUB_OFFLINE": "1"}
    variables |= {"PYTHONPATH": TORCHVISION, "VLLM_NO_USAGE_STATS": "1", "VLLM_LOGGING_LEVEL": "ERROR"}
    command = [sys.executable, Path(__file__).parents[1] / "support/vllm_reference.py", str(theirs.fileno())]
    with subprocess.Popen(command, env=os.environ | variables, pass_fds=[theirs.fileno()]) as process:
        theirs.close()
        yield lambda *question: ours.send(question) or ours.recv()
        process.kill()


@pytest.fixture(scope="module", params=MODELS, ids=lambda model: model[0] + " without thinking" * bool(model[3]))
def model(request, tmp_path_factory, reference):
    name, tool, reasoning, kwargs, vision = request.param
    folder = tmp_path_factory.mktemp(name)
    tokenizer = tokenizer_for(TEMPLATES[name] if name == "mistral" else (IN_TRL / f"{name}.jinja").read_text("utf-8"))
    tokenizer.add_tokens(["the", "1234"])
    keys = {"model_type": "llama", "architectures": ["LlamaForCausalLM"]}
    if vision:
        keys = json.loads((make_vision_model(folder, vision) / "config.json").read_text())
        named = QWEN_TOKENS if vision == "qwen3_vl" else {"image_token_id": "<image>"}
        tokenizer.add_tokens([*named.values(), *TILE_TOKENS], special_tokens=True)
        keys |= {key: tokenizer.convert_tokens_to_ids(token) for key, token in named.items()}
        keys["text_config"]["vocab_size"] = len(tokenizer)
    tokenizer.save_pretrained(folder)
    (folder / "config.json").write_text(json.dumps(keys))
    data = {"chat_template_kwargs": kwargs, "images": bool(vision), "image_cache": str(folder / "cache")}
    with closing(Served(load_tokenizer(folder), {"reasoning_parser": reasoning}, **data)) as served:
        served.reference = partial(reference, json.dumps([str(folder), tool, reasoning, kwargs]))
        served.name, served.has_tools = name, bool(tool)
        yield served


def assert_same(model, expected, body):
    request = model.requests[-1]
    text, served = map(model.tokenizer.decode, (request.prompt_ids, expected["tokens"]))
    assert DOUBLED.sub("", text) == DOUBLED.sub("", served), body
    assert request.prompt_ids == (expected["tokens"] if text == served else model.encoded(text)), body
    for image, pixels in zip(request.images, expected["pixels"], strict=True):
        own = model.reader.processor.tensors(image)["pixel_values"].numpy()
        np.testing.assert_allclose(own, pixels, atol=1e-6)


def test_what_vllm_accepts_is_accepted_and_reads_the_same(model):
    counts, kinds = Counter(), set()

    async def play(agent, episode):
        async with chat_endpoint(episode) as url, aiohttp.ClientSession() as session:
            for _ in range(REQUESTS):
                turn = {"role": "assistant", "content": f"the sum is {agent.random.randrange(3)}"}
                turn |= {"reasoning_content": "Add the two."} if agent.random.random() < 0.6 else {}
                if agent.functions and agent.random.random() < 0.6:
                    turn |= {"tool_calls": [CALL], "content": agent.random.choice(["", turn["content"]])}
                model.says, body = model.text_of(turn), agent.request()
                expected = model.reference(agent.route, body)
                async with session.post(f"{url}/{agent.route}", json=body) as response:
                    reply = await response.json()
                if isinstance(expected, str):
                    counts["refused by vLLM"] += 1
                    agent.go_on(None)
                    continue
                assert response.status == 200, (reply, body)
                assert_same(model, expected, body)
                grammar = model.requests[-1].grammar
                assert expected["grammar"] == (
                    grammar and tuple(map(grammar.parameters.get, ("json", "structural_tag")))
                )
                counts["as sampled"] += model.requests[-1].prompt_ids != expected["tokens"]
                counts.update({agent.route: 1, "images": len(expected["pixels"]), "grammars": bool(grammar)})
                agent.go_on(reply)

    for seed in range(EPISODES):
        agent = AGENTS[seed % 3](random.Random(f"{model.name} {seed}"), model.has_tools, model.config.data.images)
        response = model.play(partial(play, agent))
        turns, kinds = response.episode["turns"], kinds | agent.kinds
        counts["continued"] += sum(turn["after"] is not None for turn in turns)
        assert (
            len(turns)
            == len(model.requests)
            == sum(any(one is t["message"] for t in turns) for one in response.messages)
        )
        for turn, request in zip(turns, model.requests, strict=True) if response.parents is not None else ():
            assert response.context_ids[response.path_to(turn["start"])[:-1]].tolist() == request.prompt_ids
    print(model.name, dict(counts))
    assert (
        min(counts[name] for name in ("continued", *(agent.route for agent in AGENTS))) >= EPISODES
        and counts["grammars"]
    )
    assert bool(counts["images"]) == model.config.data.images
    assert kinds == ({*MODES} if model.config.data.images else set())


def test_an_environments_own_prompt_tools_and_results_read_the_same(model):
    tools = [{"type": "function", "function": one} for one in FUNCTIONS] * model.has_tools
    chat = [{"role": "system", "content": "Be brief."}, *ASKED]

    def expected(messages):
        return model.reference("chat/completions", {"messages": messages, "tools": tools or None})

    async def play(episode):
        episode.begin(chat, tools)
        model.says = model.text_of({"role": "assistant", "content": "", "tool_calls": [CALL] * model.has_tools})
        message = await episode.chat()
        assert_same(model, expected(chat), chat)
        if tools:
            result = {"role": "tool", "tool_call_id": message["tool_calls"][0]["id"], "content": TEXTS[2]}
            episode.reply([result])
            await episode.chat()
            added = model.requests[1].prompt_ids[len(model.requests[0].prompt_ids + model.encoded(model.says)) - 1 :]
            assert expected([*chat, message, result])["tokens"][-len(added) :] == added

    model.play(play)
