"""A layout whose shards Transformer Engine's FP8 GEMMs can't take is refused before the start."""

import json

import pytest
import torch
from model_families import families_with
from published_models import MODELS

from megarl.config import load_config
from megarl.config.fp8_shapes import _unfit_features, fp8_matrices
from megarl.config.model_rules import check_training
from megarl.models.family import architecture, read_hf_config
from megarl.models.weights import split
from megarl.types import UserError


def check(name, folder, *settings, **changes):
    (folder / "config.json").write_text(json.dumps(MODELS[name][1] | changes))
    config = load_config("quickstart", ["model.precision=fp8", "learner.world_size=8", *settings])
    check_training(architecture(read_hf_config(folder)), config)


@pytest.mark.parametrize("family", families_with(wraps=False))
def test_the_checked_dimensions_are_those_of_a_ranks_shards(family, request, monkeypatch):
    arch = architecture(read_hf_config(request.getfixturevalue(family)))
    rows = fp8_matrices(arch.layer_weights(layer, True) for layer in range(arch.num_layers))
    assert rows
    for multiple in (16, 64, 128):
        monkeypatch.setattr("megarl.config.fp8_shapes.FP8_FEATURES", multiple)
        for row in rows:
            shard = split(row.layout, [torch.empty(shape) for shape in row.shapes], arch, 2)[0]
            assert _unfit_features(row, 2) in ([size for size in shard.shape if size % multiple] or [None]), row


@pytest.mark.parametrize(
    ("name", "changes", "settings", "words"),
    [
        ("nemotron_3_nano", {}, [], "in_proj has 1288; use learner.tensor_model_parallel_size=4, or"),
        (
            "nemotron_3_nano",
            {},
            ["learner.expert_tensor_parallel_size=8"],
            "use learner.tensor_model_parallel_size=4 learner.expert_tensor_parallel_size=4, or",
        ),
        (
            "qwen3_30b_a3b",
            {"moe_intermediate_size": 1856},
            [],
            "experts.linear_fc2 has 232; use learner.expert_tensor_parallel_size=4, or",
        ),
        ("qwen3_4b", {"intermediate_size": 9760}, [], "fc1 has 2440; use learner.tensor_model_parallel_size=2, or"),
        ("qwen3_4b", {"intermediate_size": 9736}, [], "has 2434; use model.precision=bf16"),
    ],
)
def test_a_shard_that_is_no_multiple_of_16_is_refused_with_advice_that_works(name, changes, settings, words, tmp_path):
    settings = ["learner.tensor_model_parallel_size=8", *settings]
    with pytest.raises(UserError, match=words) as refusal:
        check(name, tmp_path, *settings, **changes)
    for advice in str(refusal.value).rpartition("; use ")[2].split(", or "):
        check(name, tmp_path, *settings, *advice.split(), **changes)


def test_layers_that_stay_in_bf16_may_have_any_shape(tmp_path):
    settings = ["learner.tensor_model_parallel_size=8"]
    with pytest.raises(UserError, match="mlp.linear_fc2 has 1368"):  # only the first layer is dense
        check("moonlight_16b_a3b", tmp_path, *settings, intermediate_size=10944)
    settings.append("learner.megatron.first_last_layers_bf16=true")
    check("moonlight_16b_a3b", tmp_path, *settings, intermediate_size=10944)
