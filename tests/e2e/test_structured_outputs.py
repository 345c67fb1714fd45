"""megarl train with an agent whose turns are partly under a grammar, which begins after the policy's reasoning."""

import oracle
import pytest
from chat_templates import TEMPLATES, tokenizer_for
from safetensors.torch import load_file, save_file
from small_runs import gone, metrics_of, write_config
from tiny_models import make_model
from whole_runs import megarl, train

pytestmark = pytest.mark.processes

AGENT = """
from openai import AsyncOpenAI
from megarl.environments import chat_endpoint

async def play(episode):
    async with chat_endpoint(episode) as url, AsyncOpenAI(base_url=url, api_key="none", timeout=None) as client:
        async def ask(**body):
            reply = await client.chat.completions.create(model="m", messages=episode.conversation, extra_body=body)
            return reply.choices[0]

        await ask(max_tokens=2)
        await ask(max_tokens=6, stop=["b"], include_reasoning=False, structured_outputs={"regex": "[ab]+"})
        said = await ask(max_tokens=30, structured_outputs={"regex": "=[0-9][^0-9]"})
        text = said.message.content or ""
        assert not text or text[0] == "=", text
        return float(text[1:2] > "4")
"""


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """A random model that soon ends its reasoning."""
    folder, tokenizer = tmp_path_factory.mktemp("model"), tokenizer_for(TEMPLATES["r1_distill"])
    shape = {"vocab_size": len(tokenizer), "num_hidden_layers": 2, "tie_word_embeddings": False}
    weights = load_file(make_model(folder, "llama", eos_token_id=tokenizer.eos_token_id, **shape) / "model.safetensors")
    head = weights["lm_head.weight"]
    weights["model.embed_tokens.weight"][:, 0], weights["model.norm.weight"][0] = 5, head.size(1) ** -0.5
    head[:, 0], head[tokenizer.convert_tokens_to_ids("</think>"), 0] = 0, 5  # so this column is a bias
    save_file(weights, folder / "model.safetensors", {"format": "pt"})
    tokenizer.save_pretrained(folder)
    return folder


@pytest.mark.parametrize(
    ("settings", "is_killed"),
    [
        pytest.param([], False, id="on-policy"),
        pytest.param(["learner.tensor_model_parallel_size=2"], True, id="sharded and killed", marks=pytest.mark.full),
        pytest.param(["rollout.sampling_mask=true", "rollout.top_k=5"], False, id="top-k", marks=pytest.mark.full),
    ],
)
def test_constrained_tokens_are_trained_within_their_masks(model, tmp_path, monkeypatch, settings, is_killed):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "agent.py").write_text(AGENT)
    (tmp_path / "rows.jsonl").write_text('{"question": "1?"}\n{"question": "2?"}\n')
    sections = {
        "run": {"steps": 2, "checkpoint_every": 1, "export": True},
        "recipe": {"name": "grpo", "kl_coef": 0.1},
        "data": {"train": "rows.jsonl", "answer_key": None, "chat_template": True, "max_prompt_tokens": 50},
        "schedule": {"prompts_per_step": 2, "samples_per_prompt": 4},
        "optim": {"lr": 1e-3, "eps": 1e-4},
        "rollout": {"max_response_tokens": 50, "engines": 1},
        "environment": {"name": "agent:play", "reasoning_parser": "deepseek_r1"},
    }
    config = write_config(tmp_path, model, 2, **sections)
    if is_killed:
        assert megarl("train", config, "run", *settings, failpoint="rank 0 update 2").returncode
        assert gone(tmp_path / "run", 60)
    train(config, "run", *settings, *["--resume"] * is_killed)
    steps = metrics_of(tmp_path / "run")
    reasoned = steps[:1] if "rollout.top_k=5" in settings else steps  # later, top-k may cut the end of the reasoning
    assert all(step["episode/forced"] and step["optim/grad_norm"] for step in reasoned)
    for step in steps:
        assert step["episode/forced"] < step["episode/constrained"] < 1
        assert step["mismatch/max"] < 1e-5 and not step["reward/error"]
    report = oracle.replay(tmp_path / "run")
    assert not report.differences and not report.unchecked, report
