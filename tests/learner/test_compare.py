"""megarl's model against transformers', part by part, and the certificate of a conversion."""

import json
from functools import partial

import pytest
import torch
from model_families import DISTINCT

from megarl.config import LearnerConfig
from megarl.learner.conversion.certificate import certificate
from megarl.learner.conversion.compare import (
    first_parted,
    read_by_megarl,
    read_by_transformers,
    read_by_transformers_in_layers,
    read_widened,
)
from megarl.learner.conversion.layers import LayeredModel
from megarl.learner.model import build_model, transformer_config
from megarl.learner.weights import load_hf_weights
from megarl.models.family import architecture, read_hf_config
from megarl.models.storage.hugging_face import HuggingFaceFiles
from megarl.ops.rotary import Angles
from megarl.types import UserError

TOKENS = torch.arange(40) * 7 % 51


def make(folder, mesh, precision="fp32"):
    hf_config = read_hf_config(folder)
    arch = architecture(hf_config)
    model = build_model(hf_config, transformer_config(hf_config, LearnerConfig(), precision), mesh)
    load_hf_weights(model, arch, mesh, folder)
    return model, arch


def certified(model, arch, precision, folder, mesh):
    """Return the certificate of a conversion whose output has this model's weights."""
    layered = LayeredModel(model, arch)
    return json.loads(certificate(layered, lambda rows: None, precision, folder, folder, mesh))


@pytest.mark.parametrize("family", DISTINCT)
def test_transformers_computes_the_same_with_one_layer_in_memory(request, family):
    folder = request.getfixturevalue(family)
    (whole,) = read_by_transformers(folder, torch.float32, [TOKENS])
    assert torch.equal(read_by_transformers_in_layers(folder, TOKENS).logprobs, whole.logprobs)


@pytest.mark.parametrize("family", DISTINCT)
def test_every_part_puts_out_what_transformers_does(request, mesh, family):
    folder = request.getfixturevalue(family)
    model, arch = make(folder, mesh)
    ours = read_by_megarl(model, arch, mesh, TOKENS)
    (theirs,) = read_by_transformers(folder, torch.float32, [TOKENS])
    parts_per_layer = 1 if family.startswith("nemotron") else 2
    assert len(ours.parts) == 1 + parts_per_layer * arch.num_layers and ours.parts.keys() == theirs.parts.keys()
    assert (ours.logprobs - theirs.logprobs).abs().max() < 1e-5
    assert first_parted(ours, theirs, torch.float32) is None


@pytest.mark.parametrize("family", DISTINCT)
def test_a_bf16_model_that_is_widened_to_fp32_is_as_exact_as_an_fp32_model(request, mesh, family):
    folder = request.getfixturevalue(family)
    model, arch = make(folder, mesh, "bf16")
    before = [param.clone() for param in model.parameters()]
    (ours,) = read_widened(model, arch, mesh, folder, [TOKENS])
    (theirs,) = read_by_transformers(folder, torch.float32, [TOKENS])
    assert (ours.logprobs - theirs.logprobs).abs().max() < 1e-5
    assert all(map(torch.equal, before, model.parameters(), strict=True))


def test_no_certificate_for_a_fault_that_the_noise_of_bf16_hides(mesh, qwen3, monkeypatch):
    model, arch = make(qwen3, mesh, "bf16")
    sound = certified(model, arch, "bf16", qwen3, mesh)["logprobs_against_transformers"]
    assert sound["largest_difference"] < 1e-5
    angles = Angles.of
    monkeypatch.setattr(Angles, "of", lambda places, frequencies, dtype: angles(places, frequencies.bfloat16(), dtype))
    with pytest.raises(UserError, match="log-probs differ"):
        certified(model, arch, "bf16", qwen3, mesh)


def test_tensors_are_verified_where_a_layer_does_not_fit_in_float32(mesh, qwen2, monkeypatch):
    monkeypatch.setattr("megarl.learner.conversion.certificate.memory_left", lambda: 0)
    model, arch = make(qwen2, mesh)
    found = certified(model, arch, "fp32", qwen2, mesh)
    assert found["logprobs_against_transformers"].startswith("not compared")
    assert found["tensors_equal_bit_for_bit"] == 4 * 12 + 3
    model.layers[3].mlp.linear_fc2.weight.data[0, 0] += 1
    with pytest.raises(UserError, match=r"layers\.3\.mlp\.down_proj\.weight isn't the same"):
        certified(model, arch, "fp32", qwen2, mesh)


def test_a_model_is_compared_in_the_memory_of_a_few_of_its_layers(mesh, tiny_model, monkeypatch):
    folder = tiny_model("qwen2", num_hidden_layers=24)
    model, arch = make(folder, mesh)
    size = sum(param.data.fill_(torch.nan).nbytes for param in model.parameters())
    monkeypatch.setattr("megarl.learner.conversion.certificate.memory_left", lambda: size // 4)
    layered = LayeredModel(model, arch)
    load = partial(layered.load_hf, HuggingFaceFiles(folder))
    found = json.loads(certificate(layered, load, "fp32", folder, folder, mesh))
    assert found["logprobs_against_transformers"]["largest_difference"] < 1e-5
    assert all(param.isnan().all() for param in model.parameters())


@pytest.mark.parametrize("family", DISTINCT)
def test_rotary_frequencies_stay_in_float32_in_a_bf16_model(request, mesh, family):
    """Rounded ones would turn late positions by whole radians."""
    model, _ = make(request.getfixturevalue(family), mesh, "bf16")
    assert {module.inv_freq.dtype for module in model.modules() if hasattr(module, "inv_freq")} == {torch.float32}


@pytest.mark.parametrize(
    ("broken", "part"),
    [
        ("decoder.layers.2.mlp.linear_fc2.weight", "MLP of layer 2"),
        ("decoder.layers.1.self_attention.linear_proj.weight", "attention of layer 1"),
        ("embedding.word_embeddings.weight", "embedding"),
    ],
)
def test_the_first_part_that_computes_something_else_is_named(mesh, qwen2, broken, part):
    model, arch = make(qwen2, mesh)
    with torch.no_grad():
        dict(model.chunks[0].named_parameters())[broken].mul_(1.01)
    (theirs,) = read_by_transformers(qwen2, torch.float32, [TOKENS])
    where, size = first_parted(read_by_megarl(model, arch, mesh, TOKENS), theirs, torch.float32)
    assert where == part and size == pytest.approx(0.01, rel=0.02)


def test_a_certificate_tells_what_was_compared(mesh, qwen2):
    model, arch = make(qwen2, mesh, "bf16")
    found = certified(model, arch, "bf16", qwen2, mesh)
    assert (found["tensors_equal_bit_for_bit"], found["tensors_rounded"]) == (0, 4 * 12 + 3)
    assert 0 < found["largest_rounding_error"] <= 2**-8
    exact = certified(make(qwen2, mesh)[0], arch, "fp32", qwen2, mesh)
    assert (exact["tensors_equal_bit_for_bit"], exact["tensors_rounded"]) == (4 * 12 + 3, 0)
    assert found["logprobs_against_transformers"]["tokens"] == min(256, arch.max_position_embeddings) - 1
    assert found["logprobs_against_transformers"]["mean_difference"] < 1e-5
    assert "config.json" in found["sha256"] and len(found["sha256"]["model.safetensors"]) == 64
    assert "megatron-core" in found["versions"]


def test_no_certificate_for_a_tensor_that_lost_a_bit_or_a_model_that_computes_something_else(mesh, qwen2):
    model, arch = make(qwen2, mesh)
    weight = dict(model.chunks[0].named_parameters())["decoder.layers.3.mlp.linear_fc1.weight"]
    with torch.no_grad():
        weight.view(torch.int32)[5, 7] ^= 1
    with pytest.raises(UserError, match=r"model\.layers\.3\.mlp\.gate_proj\.weight isn't the same on both sides"):
        certified(model, arch, "fp32", qwen2, mesh)
    model, arch = make(qwen2, mesh)
    for layer in model.layers:
        layer.self_attention.core_attention.inv_freq = layer.self_attention.core_attention.inv_freq * 2
    with pytest.raises(UserError, match=r"log-probs differ .* from the attention of layer 0 on; nothing was written"):
        certified(model, arch, "fp32", qwen2, mesh)
