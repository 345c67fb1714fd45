"""LongRoPE's short or long factors follow the run's longest sequence, as in vLLM, and not a batch's."""

import json
import shutil

import pytest
import torch
from dealing import score
from layout_ranks import config_for, make_batch
from model_families import LONG_ROPE
from small_runs import metrics_of, write_config
from tiny_models import make_model
from transformers import AutoModelForCausalLM
from whole_runs import train

from megarl.config import parse_config
from megarl.learner.learner import Learner
from megarl.loop.preflight.model import check_model
from megarl.models.family import read_hf_config
from megarl.recipes.recipe import RECIPES
from megarl.types import UserError

SHORT_POSITIONS = 64
FACTORS = {"short_factor": [1.0] * 12, "long_factor": [2.0 + i for i in range(12)]}
RUNS = pytest.mark.parametrize(("tokens", "chosen"), [(64, "short_factor"), (65, "long_factor")])


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    keys = {"rope_parameters": LONG_ROPE | FACTORS, "original_max_position_embeddings": SHORT_POSITIONS}
    return make_model(tmp_path_factory.mktemp("long_rope") / "model", "phi3", **keys)


@torch.no_grad()
def logprobs_with(factors, model, batch, folder):
    """Those of transformers for every token but a sequence's first, with these factors at every length."""
    keys = json.loads((model / "config.json").read_text())
    keys["rope_parameters"] |= dict.fromkeys(FACTORS, factors)
    (shutil.copytree(model, folder) / "config.json").write_text(json.dumps(keys))
    network, logprobs = AutoModelForCausalLM.from_pretrained(folder), []
    for tokens in batch.tokens.split(batch.lengths.tolist()):
        of_all = network(tokens[None]).logits[0, :-1].log_softmax(-1)
        logprobs += [torch.zeros(1), of_all.gather(1, tokens[1:, None])[:, 0]]
    return torch.cat(logprobs) * batch.mask


@RUNS
def test_the_learner_takes_the_factors_of_the_runs_limit(model, mesh, tmp_path, tokens, chosen):
    config, recipe = config_for(str(model), (1, 1, 200, True, "none", True)), RECIPES["reinforce"]
    rollout = config.rollout.model_copy(update={"max_response_tokens": tokens - config.data.max_prompt_tokens})
    config, batch = config.model_copy(update={"rollout": rollout}), make_batch(recipe)
    assert config.max_sequence_tokens == tokens and batch.lengths.max() <= SHORT_POSITIONS
    logprobs, _ = score(Learner(config, recipe, read_hf_config(model), mesh), batch)
    for name, factors in FACTORS.items():
        error = (logprobs - logprobs_with(factors, model, batch, tmp_path / name)).abs().max()
        assert error < 1e-4 if name == chosen else error > 0.1


@RUNS
@pytest.mark.full
@pytest.mark.processes
def test_engine_and_learner_take_the_same_factors(model, tmp_path, tokens, chosen):
    sections = {"data": {"train": "arithmetic", "max_prompt_tokens": tokens - 16}, "recipe": "reinforce"}
    config = write_config(tmp_path, model, 1, rollout={"max_response_tokens": 16}, **sections)
    train(config, "run", folder=tmp_path)
    assert metrics_of(tmp_path / "run")[-1]["mismatch/mean"] < 1e-5


def test_sft_needs_the_limits_that_choose_the_factors(model):
    sections = {"model": {"path": str(model)}, "data": {"train": "arithmetic", "max_prompt_tokens": 32}}
    with pytest.raises(UserError, match="above 64 tokens; set data.max_sequence_tokens=64"):
        check_model(parse_config(sections), "sft")
    check_model(parse_config(sections | {"data": {"train": "arithmetic", "max_sequence_tokens": 64}}), "sft")


def test_a_teacher_prompt_may_not_outgrow_the_short_factors(model):
    sections = {"model": {"path": str(model)}, "data": {"train": "arithmetic", "max_prompt_tokens": 32}}
    sections["rollout"] = {"max_response_tokens": 16}
    with pytest.raises(UserError, match="for up to 64; set recipe.max_teacher_prompt_tokens=48"):
        check_model(parse_config(sections | {"recipe": {"name": "opsd", "max_teacher_prompt_tokens": 49}}), "train")
    check_model(parse_config(sections | {"recipe": {"name": "opsd", "max_teacher_prompt_tokens": 48}}), "train")
