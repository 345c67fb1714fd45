"""Agents of the common libraries, in their own interpreter (`make libraries`)."""

import json
import shutil
import sys
from pathlib import Path

import oracle
import pytest
from chat_templates import TEMPLATES, tokenizer_for
from safetensors.torch import load_file
from scripted_episodes import config_in, play
from small_runs import metrics_of, write_config
from tiny_models import make_model
from whole_runs import train

PYTHON = Path(sys.prefix, "agents/bin/python")
pytestmark = [pytest.mark.processes, pytest.mark.full, pytest.mark.needs(str(PYTHON))]

LIBRARIES = ("openai_agents", "langgraph", "pydantic_ai", "smolagents", "anthropic")
ENVIRONMENT = {"python": str(PYTHON), "workers": 1, "seconds": 300}


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    shutil.copy(Path(__file__).parents[1] / "support/library_agents.py", tmp_path)
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("thinks", [False, True])
def test_a_tool_agent_of_each_library_runs_with_its_defaults_and_rewards_get_all_its_turns(tmp_path, thinks):
    def policy(context):
        call = {"name": "multiply", "arguments": {"a": 6, "b": 7}}
        if context.count("product=42") == 2:
            call = {"name": "final_answer", "arguments": {"answer": "42"}} if "final_answer" in context else None
        said = f"<tool_call>\n{json.dumps(call)}\n</tool_call>" if call else "42"
        return "<think>\nHm.\n</think>\n\n" * thinks + said + "<|im_end|>"

    rows = [{"question": "What is 6 times 7?", "library": name} for name in LIBRARIES]
    environment = ENVIRONMENT | {"name": "library_agents:play", "reasoning_parser": "qwen3" if thinks else None}
    config = config_in(tmp_path, environment, rows, "qwen3", tokens=1500, max_prompt_tokens=6000)
    responses = dict(zip(LIBRARIES, play(config, tmp_path, policy)[0], strict=True))
    assert {name: one.failure or one.score for name, one in responses.items()} == dict.fromkeys(LIBRARIES, 1.0)
    for name, response in responses.items():
        assert [message["role"] == "assistant" for message in response.messages] == [True, False] * 2 + [True], name
    rewriting = {name for name, response in responses.items() if response.parents is not None}
    assert rewriting == {"smolagents", *["langgraph"] * thinks}


def test_a_forced_call_and_a_schema_train_the_tool_and_its_argument_as_the_oracle_does(tmp_path):
    tokenizer, model = tokenizer_for(TEMPLATES["qwen2_5"]), tmp_path / "model"
    shape = {"vocab_size": len(tokenizer), "num_hidden_layers": 2, "max_position_embeddings": 2048}
    make_model(model, "llama", eos_token_id=tokenizer.eos_token_id, tie_word_embeddings=False, **shape)
    tokenizer.save_pretrained(model)
    Path("rows.jsonl").write_text('{"question": "1?"}\n{"question": "2?"}\n')
    config = write_config(
        tmp_path,
        model,
        2,
        run={"steps": 2, "export": True},
        recipe="grpo",
        data={"train": "rows.jsonl", "answer_key": None, "chat_template": True, "max_prompt_tokens": 800},
        schedule={"prompts_per_step": 1, "samples_per_prompt": 6},
        optim={"lr": 1e-3, "eps": 1e-4, "weight_decay": 0.0},
        rollout={"max_response_tokens": 600, "engines": 1},
        environment=ENVIRONMENT | {"name": "library_agents:forced"},
    )
    train(config, "run", "recipe.kl_coef=0.1")
    for step in metrics_of(tmp_path / "run"):
        assert (step["reward/error"], step["response/turns"], step["episode/constrained"]) == (0, 2, 1)
        assert 0 < step["episode/forced"] < 1 and step["mismatch/max"] < 1e-5
    before, after = (
        load_file(next(one.glob("*.safetensors")))["lm_head.weight"] for one in (model, tmp_path / "run/hf")
    )
    has_moved = (before != after).any(1)[tokenizer.convert_tokens_to_ids([*"KQXYZ"])]
    assert has_moved.tolist() == [True] * 4 + [
        False
    ]  # a grammar allows the first four in one place each, and Z nowhere
    report = oracle.replay(tmp_path / "run")
    assert not report.differences and not report.unchecked, report
