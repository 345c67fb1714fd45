"""Under LoRA, a chat template's untrained tokens get trained rows, which last through every use of the run."""

import json

import pytest
import torch
from chat_templates import TEMPLATES, tokenizer_for
from safetensors.torch import load_file, save_file
from small_runs import metrics_of
from tiny_models import make_model
from whole_runs import train

from megarl.config import dump_config, load_config, yaml12
from megarl.learner.conversion.convert import convert
from megarl.loop.preflight import check_run
from megarl.models.storage.hugging_face import HuggingFaceFiles
from megarl.models.storage.weight_files import EMBEDDING, HEAD
from megarl.run.models import with_models
from megarl.runtime.storage.formats.configs import migrate_config
from megarl.types import UserError

PIPELINE = "learner.pipeline_model_parallel_size=2"
NO_PIPELINE = "learner.pipeline_model_parallel_size=1"
CONFIG = """
run: {dir: run, steps: 4, export: true}
model: {path: base, precision: fp32}
data: {train: rows.jsonl, chat_template: true, max_prompt_tokens: 64}
schedule: {prompts_per_step: 4}
optim: {lr: 1.0e-2}
learner: {world_size: 1, lora: {rank: 2}}
rollout: {max_response_tokens: 8}
"""


@pytest.fixture
def tokens(request, tmp_path, monkeypatch):
    """Make a project whose model has never read <|im_start|>, nor predicted <|im_end|>; return their ids."""
    monkeypatch.chdir(tmp_path)
    tokenizer, is_tied = tokenizer_for(TEMPLATES["qwen2_5"]), getattr(request, "param", False)
    tokenizer.add_tokens(["<|spare|>"], special_tokens=True)
    sizes = {"vocab_size": len(tokenizer), "eos_token_id": tokenizer.eos_token_id, "num_hidden_layers": 2}
    tokenizer.save_pretrained(make_model(tmp_path / "base", "llama", tie_word_embeddings=is_tied, **sizes))
    start, end, spare = tokenizer.convert_tokens_to_ids(["<|im_start|>", "<|im_end|>", "<|spare|>"])
    tensors = load_file("base/model.safetensors")
    head = tensors[EMBEDDING if is_tied else HEAD]
    tensors[EMBEDDING][start], head[spare] = 0, head[end]
    save_file(tensors, "base/model.safetensors", {"format": "pt"})
    (tmp_path / "rows.jsonl").write_text(
        "".join(json.dumps({"question": f"{i}?", "answer": "ok"}) + "\n" for i in range(8))
    )
    (tmp_path / "run.yaml").write_text(CONFIG)
    return sorted([start, end])


def resolved(*overrides):
    config = with_models(load_config("run.yaml", overrides))
    return check_run(config, "sft", False).config


def test_only_the_templates_untrained_tokens_get_rows(tokens):
    assert resolved().lora_tokens == tokens
    assert resolved("data.chat_template=false").lora_tokens == resolved("learner.lora.tokens=[]").lora_tokens == []
    with pytest.raises(UserError, match="use ids below"):
        resolved("learner.lora.tokens=[9999]")


def test_a_run_of_an_earlier_release_gains_no_rows(tokens):
    recorded = yaml12.load(dump_config(resolved()))
    del recorded["learner"]["lora"]["tokens"]
    for version in (5, 6):
        assert migrate_config(recorded | {"format_version": version})["learner"]["lora"]["tokens"] == []


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize(
    ("tokens", "matrices", "ranks", "later"),
    [
        (
            False,
            (EMBEDDING, HEAD),
            2,
            [NO_PIPELINE, "learner.tensor_model_parallel_size=2", "learner.sequence_parallel=true"],
        ),
        (True, (EMBEDDING,), 4, [PIPELINE]),
    ],
    ids=["untied", "tied"],
    indirect=["tokens"],
)
def test_the_rows_survive_a_resume_in_another_layout_an_export_and_a_conversion(
    tokens, matrices, ranks, later, tmp_path, mesh
):
    config, whole, run = tmp_path / "run.yaml", tmp_path / "whole", tmp_path / "run"
    train(config, whole, command="sft")
    train(config, run, "run.steps=2", f"learner.world_size={ranks}", PIPELINE, command="sft")
    train(config, run, "learner.world_size=2", *later, "--resume", command="sft")
    for ours, theirs in zip(metrics_of(run), metrics_of(whole), strict=True):
        assert ours["optim/grad_norm"] == pytest.approx(theirs["optim/grad_norm"], rel=1e-4)
    convert("to-hf", run, tmp_path / "converted", None, mesh)
    base, expected = HuggingFaceFiles("base"), HuggingFaceFiles(whole / "hf")
    for name in matrices:
        assert (expected[name] != base[name]).any(1).nonzero().flatten().tolist() == tokens
        for files in (run / "hf",), (tmp_path / "converted",), ("base", run / "adapter"):
            torch.testing.assert_close(HuggingFaceFiles(*files)[name], expected[name], atol=1e-4, rtol=0)
    assert "serve the merged model, the run's `hf/`" in (run / "adapter/README.md").read_text()
