"""What Gemma 4 could get wrong without an error. test_gradients.py and test_layouts.py check its gradients."""

import json

import pytest
import torch
from layout_ranks import Layout, config_for, make_batch
from model_families import GEMMA4
from safetensors.torch import load_file
from tiny_models import SHAPE

from megarl.config import LearnerConfig, LoraConfig
from megarl.config.attention import Kernels, missing_kernel
from megarl.learner.learner import Learner
from megarl.learner.modules import packed
from megarl.learner.scatter import scatter
from megarl.loop.preflight.model import check_model, check_reference
from megarl.models.family import architecture, read_hf_config
from megarl.models.storage.peft import PeftAdapter
from megarl.rewards.choices import stated_answer
from megarl.rewards.code.program import program_in
from megarl.types import UserError


def with_keys(config, section, **keys):
    return config.model_copy(update={section: getattr(config, section).model_copy(update=keys)})


@pytest.mark.parametrize(
    ("layout", "message"),
    [(Layout(recompute="full"), "recompute=full would lose gradients.*use selective"), (Layout(pp=2), "use tensor_")],
)
def test_what_would_cut_the_paths_between_layers_is_refused_only_where_they_exist(
    gemma4_e, gemma4_text, layout, message
):
    with pytest.raises(UserError, match=message):
        check_model(config_for(str(gemma4_e), layout), "train")
    check_model(config_for(str(gemma4_text), layout), "train")


def test_a_teacher_has_no_gradients_to_lose_to_full_recomputation(qwen2, gemma4_e, mesh):
    scores = []
    for recompute in ("full", "none"):
        config = with_keys(config_for(str(qwen2), Layout(recompute=recompute)), "model", reference=str(gemma4_e))
        check_reference(config)
        learner = Learner(config, config.recipe, read_hf_config(qwen2), mesh)
        scores.append(learner.reference_logprobs(scatter(learner, make_batch(config.recipe))))
    assert scores[0].any() and torch.equal(*scores)


def test_full_recomputation_is_also_refused_as_a_field_of_megatron(gemma4_e, mesh):
    fields = {"recompute_granularity": "full", "recompute_method": "uniform", "recompute_num_layers": 1}
    config = with_keys(config_for(str(gemma4_e), Layout()), "learner", megatron=fields)
    with pytest.raises(UserError, match="recompute_granularity"):
        Learner(config, config.recipe, read_hf_config(gemma4_e), mesh)


def test_an_exported_adapter_of_keys_that_are_values_also_adapts_vllms_values(gemma4_text, mesh, tmp_path):
    config = with_keys(config_for(str(gemma4_text), Layout()), "learner", lora=LoraConfig(rank=2))
    learner = Learner(config, config.recipe, read_hf_config(gemma4_text), mesh)
    for adapter in learner.policy.module.adapters.values():
        adapter.b.data.normal_()
    learner.export(tmp_path / "hf")
    tensors = load_file(tmp_path / "adapter/adapter_model.safetensors")
    for layer, keys_are_values in enumerate([False, True] * 2):
        keys, values = (
            tensors[f"base_model.model.model.layers.{layer}.self_attn.{x}_proj.lora_B.weight"] for x in "kv"
        )
        assert torch.equal(keys, values) == keys_are_values
    PeftAdapter(tmp_path / "adapter").check(learner.arch)


def test_a_published_and_a_saved_config_give_the_same_layers_which_transformer_engine_does_not_get(
    gemma4_text, tmp_path
):
    published = SHAPE | GEMMA4 | {"model_type": "gemma4_text", "architectures": ["Gemma4ForCausalLM"]}
    (tmp_path / "config.json").write_text(json.dumps(published))
    assert "per_layer_config" in json.loads((gemma4_text / "config.json").read_text())
    arch = architecture(read_hf_config(tmp_path))
    assert arch == architecture(read_hf_config(gemma4_text))
    assert [(shape.head_dim, shape.num_query_groups) for shape in arch.attentions] == [(32, 2), (64, 1)] * 2
    assert missing_kernel(arch, LearnerConfig(), Kernels(flash=True))


@pytest.mark.parametrize("prefix", [None, [-1, 0, 0]])
def test_windowed_attention_in_tiles_is_attention_under_the_whole_mask(gemma4_text, mesh, monkeypatch, prefix):
    monkeypatch.setattr(packed, "MASK_ROWS", 16)
    config = config_for(str(gemma4_text), Layout())
    core = Learner(config, config.recipe, read_hf_config(gemma4_text), mesh).policy.module.layers[0].self_attention
    ends = [0, 70, 75, 124]
    tiled = packed.PackedSequences.of(torch.tensor(ends).int(), prefix and torch.tensor(prefix), mesh.device)
    assert max(rectangle.key.size(1) for rectangle in tiled.tiling(8)[0]) <= 16 + 7
    query, key, value = (0.3 * torch.randn(ends[-1], heads, 32) for heads in (4, 2, 2))
    segment, position = torch.repeat_interleave(torch.tensor(ends).diff()), tiled.positions
    on_path = (segment[:, None] == segment) | (segment == 0) & bool(prefix)
    distance = position[:, None] - position
    scores = torch.einsum("qhd,khd->hqk", query.double(), key.double().repeat_interleave(2, 1))
    weights = scores.masked_fill(~(on_path & (distance >= 0) & (distance < 8)), -torch.inf).softmax(-1)
    expected = torch.einsum("hqk,khd->qhd", weights, value.double().repeat_interleave(2, 1))
    assert (core.core_attention.attend_locally(query, key, value, tiled, sinks=None) - expected).abs().max() < 1e-6


def test_rewards_read_the_answer_behind_the_thought_channel():
    thought = "<|channel>thought\nThe answer is (A).\n```python\ndef f(): return 1\n```\n<channel|>"
    assert stated_answer(f"{thought}B", ["x", "y"]) == stated_answer("B", ["x", "y"]) is not None
    assert program_in(f"{thought}print(2)") == program_in("print(2)")
