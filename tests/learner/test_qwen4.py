"""What is particular to Qwen4: its n-gram table, its rounded cache, and what is refused. Its other numbers are in every
family's tests, whose sequences have up to seven times the budget of its attention."""

import json
import shutil

import pytest
import torch
from dealing import only_update, score
from experts import as_saved
from layout_ranks import config_for, gradients_of, make_batch
from multimodal import as_qwen4_is_published
from oracle.network import in_nvfp4
from safetensors.torch import load_file, save_file
from tiny_models import make_model
from transformers import AutoModelForCausalLM
from transformers.models.qwen4_exp import modeling_qwen4_exp

from megarl.config import parse_config
from megarl.config.model_rules import check_generation
from megarl.config.overrides import apply_overrides
from megarl.learner.conversion.convert import convert
from megarl.learner.learner import Learner
from megarl.learner.scatter import scatter
from megarl.loop.preflight import check_model
from megarl.models.families import qwen4
from megarl.models.family import architecture, read_hf_config
from megarl.models.storage.hugging_face import HuggingFaceFiles
from megarl.models.storage.ngram_table import NgramTable
from megarl.models.weights import manifest
from megarl.recipes.recipe import RECIPES
from megarl.types import UserError

TABLE = "model.layers.2.ple.ple_embedding."


@pytest.fixture(scope="module")
def qwen4_moe(tmp_path_factory):
    """Under its own model_type, also where transformers knows only its preview."""
    return as_qwen4_is_published(make_model(tmp_path_factory.mktemp("qwen4_moe"), "qwen4_exp"), always=True)


def config_of(folder, *overrides):
    values = {"model": {"path": str(folder), "precision": "bf16"}, "rollout": {"max_response_tokens": 8}}
    values["data"] = {"train": "arithmetic", "max_prompt_tokens": 16}
    apply_overrides(values, list(overrides))
    return parse_config(values)


def with_tensors(source, folder, change):
    shutil.copytree(source, folder)
    tensors = {name: tensor.clone() for name, tensor in load_file(folder / "model.safetensors").items()}
    change(tensors)
    save_file(tensors, folder / "model.safetensors", metadata={"format": "pt"})
    return folder


def test_the_table_has_the_rows_of_transformers_also_behind_an_end_token(qwen4_exp_text):
    tokens = torch.tensor([5, 7, 1, 9, 1, 1, 50, 3, 3, 0, 12])
    theirs = AutoModelForCausalLM.from_pretrained(qwen4_exp_text).model.layers[2].ple.ple_embedding(tokens[None], None)
    table = NgramTable(qwen4_exp_text, architecture(read_hf_config(qwen4_exp_text)).ngrams)
    table.read_ahead()
    recent = torch.nn.functional.pad(tokens, (2, 0), value=-1).unfold(0, 3, 1).flip(1)
    assert torch.equal(table.rows(table.row_ids(recent)).flatten(1), theirs[0])


def test_the_table_is_a_shared_mapping_of_the_file_and_no_weight(qwen4_exp_text):
    arch = architecture(read_hf_config(qwen4_exp_text))
    table = NgramTable(qwen4_exp_text, arch.ngrams)
    table.rows(torch.tensor([0]))
    with open("/proc/self/maps") as maps:
        assert any(" r--s " in line and line.strip().endswith(f"{qwen4_exp_text}/model.safetensors") for line in maps)
    assert not [name for name in manifest(arch).shapes if "ple_embedding" in name]


def test_a_checkpoint_has_no_copy_of_the_table_and_finds_it_again(qwen4_moe, mesh, tmp_path):
    source, checkpoint = shutil.copytree(qwen4_moe, tmp_path / "source"), tmp_path / "megatron"
    convert("to-megatron", source, checkpoint, None, mesh, certify=True)
    published = load_file(qwen4_moe / "model.safetensors")
    shard = next(tensor for name, tensor in published.items() if "shard_1." in name).numpy().tobytes()
    assert not any(shard[:64] in file.read_bytes() for file in checkpoint.rglob("*") if file.is_file())

    moved = source.rename(tmp_path / "moved")
    other = with_tensors(moved, tmp_path / "other", lambda all: [t.neg_() for n, t in all.items() if "shard_2" in n])
    for base in (None, other):
        with pytest.raises(UserError, match="doesn't hold that table; name the base model"):
            convert("to-hf", checkpoint, tmp_path / "back", None, mesh, base_model=base)
    convert("to-hf", checkpoint, tmp_path / "back", None, mesh, certify=True, base_model=moved)
    back = load_file(tmp_path / "back/model.safetensors")
    assert [
        name for name in published if ".experts." not in name and not torch.equal(back[name], published[name])
    ] == []


@pytest.mark.parametrize(
    ("name", "value", "words"),
    [
        ("ngram_embedding.shard_1.weight", None, "the 3 shards of .* don't make up the 896 x 16"),
        ("layer_multipliers", None, "lacks model.layers.2.ple.ple_embedding.layer_multipliers"),
        ("ngram_embedding.shard_1.weight", torch.zeros(224, 16, dtype=torch.float8_e4m3fn), "stored as F32, F8_E4M3"),
    ],
)
def test_an_incomplete_or_quantized_table_is_refused(qwen4_exp_text, tmp_path, name, value, words):
    def change(tensors):
        del tensors[TABLE + name]
        tensors |= {} if value is None else {TABLE + name: value}

    folder = with_tensors(qwen4_exp_text, tmp_path / "model", change)
    with pytest.raises(UserError, match=words):
        HuggingFaceFiles(folder).check_names(architecture(read_hf_config(folder)), folder)


def test_the_outer_end_token_does_not_change_the_hash(qwen4_moe, tmp_path):
    keys = json.loads((qwen4_moe / "config.json").read_text())
    (tmp_path / "config.json").write_text(json.dumps(keys | {"eos_token_id": 7}))
    assert architecture(read_hf_config(tmp_path)).ngrams.boundary == keys["text_config"]["eos_token_id"] == 1


def test_with_an_nvfp4_cache_it_is_transformers_with_rounded_keys_and_values(qwen4_exp_text, mesh, monkeypatch):
    config = config_for(str(qwen4_exp_text), (1, 1, 200, True, "none", True)).with_settings(run={"track_kl": False})
    recipe, hf_config = RECIPES["reinforce"], read_hf_config(qwen4_exp_text)
    batch = make_batch(recipe).select(torch.tensor([2]))
    batch.tokens = batch.tokens.clamp(min=1)
    plain, _ = score(Learner(config, recipe, hf_config, mesh, shard_optimizer=False), batch)
    rounding = config.with_settings(rollout={"kv_cache_dtype": "nvfp4"})
    learner = Learner(rounding, recipe, hf_config, mesh, shard_optimizer=False)
    rounded, _ = score(learner, batch)
    learner.backward(only_update(learner, scatter(learner, batch)))

    attend = modeling_qwen4_exp.eager_attention_forward

    def attend_to_rounded(module, query, key, value, *arguments, **named):
        return attend(module, query, in_nvfp4(key), in_nvfp4(value), *arguments, **named)

    monkeypatch.setattr(modeling_qwen4_exp, "eager_attention_forward", attend_to_rounded)
    model = AutoModelForCausalLM.from_pretrained(qwen4_exp_text, attn_implementation="eager")
    logprobs = model(batch.tokens[None]).logits[0, :-1].log_softmax(-1).gather(1, batch.tokens[1:, None])[:, 0]
    is_sampled = batch.mask[1:] > 0
    assert (rounded[1:] - logprobs)[is_sampled].abs().max() < 1e-4 < 0.1 * (rounded - plain).abs().max()
    (-(logprobs * batch.advantages[1:])[is_sampled].sum()).backward()
    expected = as_saved({name: param.grad for name, param in model.named_parameters() if param.grad is not None})
    name = "model.layers.1.self_attn.k_proj.weight"
    ours = gradients_of(learner.policy, learner)[name]
    assert (ours / ours.norm() - expected[name] / expected[name].norm()).norm() < 1e-4


@pytest.mark.parametrize(
    ("setting", "words"),
    [
        ("rollout.kv_cache_dtype=fp8", "use nvfp4 or auto"),
        ("rollout.kv_cache_dtype=nvfp4", "needs head_dim=256"),
        ("rollout.speculative_tokens=2", "speculative decoding isn't supported for Qwen4"),
        ("rollout.vllm.attention_config.indexer_kv_dtype=fp8", "would select other keys"),
    ],
)
def test_engines_that_would_compute_something_else_are_refused(qwen4_exp_text, setting, words):
    config = config_of(qwen4_exp_text, "recipe.mismatch=token_tis", setting)
    with pytest.raises(UserError, match=words):
        check_generation(architecture(read_hf_config(qwen4_exp_text)), config, on_gpu=True)


def test_an_older_vllm_is_refused_with_the_release_that_it_needs(qwen4_moe, monkeypatch):
    monkeypatch.setattr(qwen4, "package_versions", lambda _: {"vllm": "0.35.1"})
    with pytest.raises(UserError, match=r"Qwen4 needs vLLM 0\.36 or later, and this is 0\.35\.1"):
        check_model(config_of(qwen4_moe), "train")
    check_model(config_of(qwen4_moe), "sft")


def test_other_families_have_no_nvfp4_cache(qwen2):
    with pytest.raises(UserError, match="nvfp4 is only for Qwen4"):
        check_model(config_of(qwen2, "rollout.kv_cache_dtype=nvfp4"), "train")
