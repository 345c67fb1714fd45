"""Reading a drafter in each publisher's layout, refusing one that doesn't fit, and the engine's arguments for it."""

import json
from pathlib import Path

import pytest
import torch
from published_drafters import DRAFTERS, drafter_folder, write_config
from published_models import shipped
from safetensors.torch import save_file

from megarl.config import load_config
from megarl.config.drafts import drafter_of, most_drafts
from megarl.loop.preflight.drafter import check_drafter
from megarl.loop.preflight.model import check_model
from megarl.models.drafter import read_drafter
from megarl.models.family import architecture, read_hf_config
from megarl.rollout.engines.options import check_engine_options, engine_options
from megarl.run.models import with_models
from megarl.types import UserError

DSPARK, EAGLE = "deepseek-ai/dspark_qwen3_4b_block7", "deepseek-ai/eagle3_qwen3_4b_ttt7"
FIVE = (2, 10, 18, 26, 34)
READ = {  # name -> (vLLM's method, the policy's layers, drafts of a pass, drafts by default)
    DSPARK: ("dspark", FIVE, 7, 7),
    EAGLE: ("eagle3", FIVE, None, 3),
    "deepseek-ai/dflash_qwen3_4b_block7": ("dspark", FIVE, 7, 7),
    "deepseek-ai/dspark_gemma4_12b_block7": ("dspark", (6, 18, 30, 42, 47), 7, 7),
    "z-lab/Qwen3.5-4B-DFlash": ("dflash", tuple(range(2, 32, 4)), 15, 7),
    "SpecForge/qwen3-30B-A3B-eagle3": ("eagle3", (), None, 3),
    "SpecForge/qwen3-4b-dspark": ("dspark", FIVE, 7, 7),
    "RedHatAI/Qwen3-32B-speculator.eagle3": ("eagle3", (), None, 3),
}


def check(folder, *settings, name="qwen3_4b", model_type="qwen3"):
    config, arch, _ = shipped(name, f"rollout.drafter={folder}", *settings)
    check_drafter(config, arch, model_type, weights=False)
    return config


@pytest.mark.parametrize("name", DRAFTERS)
def test_a_published_drafter_fits_its_model(name, tmp_path):
    config = check(drafter_folder(tmp_path, name), name=DRAFTERS[name][0])
    drafter = drafter_of(config)
    assert (drafter.method, drafter.policy_layers, drafter.block, most_drafts(config)) == READ[name]


def test_speculators_count_layers_from_one_and_have_no_draft_at_the_anchor(tmp_path):
    keys = DRAFTERS["RedHatAI/Qwen3-32B-speculator.eagle3"][1] | {"speculators_model_type": "dspark"}
    keys |= {"aux_hidden_state_layer_ids": [2, 9], "block_size": 4, "mask_token_id": 7}
    config = check(write_config(tmp_path, keys), name="qwen3_32b")
    assert (drafter_of(config).policy_layers, most_drafts(config)) == ((2, 9), 3)


def test_specforge_counts_layers_from_zero_and_vllm_is_told(tmp_path):
    nested = {"eagle_aux_hidden_state_layer_ids": [1, 11, 21]}
    drafter = read_drafter(str(drafter_folder(tmp_path, "SpecForge/qwen3-30B-A3B-eagle3", eagle_config=nested)))
    assert drafter.hf_overrides["eagle_aux_hidden_state_layer_ids"] == [2, 12, 22]


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"hidden_size": 4096}, "hidden_size=4096, but the policy has 2560"),
        ({"vocab_size": 152064}, "vocab_size=152064, but the policy has 151936"),
        ({"num_target_layers": 40}, "num_layers=40, but the policy has 36"),
        ({"target_layer_ids": [1, 36]}, "layer 37, but the policy has 36"),
        ({"max_position_embeddings": 4096}, "it has 4096 positions"),
        ({"architectures": ["Qwen3ForCausalLM"]}, "use an EAGLE-3, DFlash or DSpark"),
        ({"speculators_model_type": "peagle"}, "is peagle"),
        ({"architectures": ["Gemma4Eagle3Model"], "model_type": "gemma4_text"}, "no EAGLE-3 of gemma4_text"),
        ({"quantization_config": {"quant_method": "fp8"}}, "is quantized"),
        ({"target_layer_ids": None}, "lacks a key .*target_layer_ids"),
        ({"num_hidden_layers": "five"}, "wrong value"),
    ],
)
def test_a_drafter_that_does_not_fit_is_refused(changes, words, tmp_path):
    with pytest.raises(UserError, match=f"^rollout.drafter=.*{words}"):
        check(drafter_folder(tmp_path, DSPARK, **changes))


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ("rollout.speculative_tokens=8", "at most 7 tokens"),
        ("rollout.sample_drafts=true", "reduced vocabulary"),
        ("rollout.vllm.speculative_config.method=ngram", "both choose the drafts"),
        (
            "rollout.sample_drafts=true rollout.top_p=0.9 rollout.allow_truncated_sampling=true",
            "relies on the sampler check",
        ),
    ],
)
def test_a_setting_that_can_not_be_combined_is_refused_with_advice_that_works(settings, words, tmp_path):
    folder = drafter_folder(tmp_path, DSPARK, draft_vocab_size=32000)
    with pytest.raises(UserError, match=words) as refusal:
        check(folder, *settings.split())
    check(folder, *settings.split(), *str(refusal.value).rpartition("; use ")[2].split())


def test_heads_that_the_workers_can_not_share_are_refused(tmp_path):
    folder = drafter_folder(tmp_path, DSPARK, num_attention_heads=20, num_key_value_heads=4)
    with pytest.raises(UserError, match="^rollout.drafter=.*tensor_parallel_size=8 .*; use 4"):
        check(folder, "rollout.tensor_parallel_size=8", "rollout.engines=1")


def test_a_model_without_hidden_states_and_a_missing_folder_are_refused(tmp_path):
    with pytest.raises(UserError, match="hidden states of a glm4_moe model"):
        check(drafter_folder(tmp_path, DSPARK), model_type="glm4_moe")
    with pytest.raises(UserError, match="has no config.json"):
        check(tmp_path / "absent")


@pytest.fixture
def tiny(tiny_model, tmp_path):
    """(a config with the original EAGLE-3's layout, its folder, its tensors)"""
    model = tiny_model("llama")
    keys = json.loads((model / "config.json").read_text()) | {"num_hidden_layers": 1, "draft_vocab_size": 8}
    folder, hidden = write_config(tmp_path / "drafter", keys), keys["hidden_size"]
    tensors = {name: torch.zeros(1) for name in ("midlayer.mlp.down_proj.weight", "lm_head.weight", "d2t")}
    config = load_config("quickstart", [f"model.path={model}", f"rollout.drafter={folder}"])
    return config, folder, tensors | {"fc.weight": torch.zeros(hidden, 3 * hidden)}


@pytest.mark.parametrize(("file", "save"), [("model.safetensors", save_file), ("pytorch_model.bin", torch.save)])
def test_missing_wrong_or_cut_weights_are_refused(tiny, file, save):
    config, folder, tensors = tiny
    arch = architecture(read_hf_config(config.model.path))

    def check_with(stored):
        save(stored, folder / file)
        check_drafter(config, arch, "llama")

    with pytest.raises(UserError, match="lack fc.weight"):
        check_model(config, "eval")
    with pytest.raises(UserError, match="lack d2t"):
        check_with({name: tensor for name, tensor in tensors.items() if name != "d2t"})
    with pytest.raises(UserError, match=r"fc.weight is \(2, 2\)"):
        check_with(tensors | {"fc.weight": torch.zeros(2, 2)})
    check_with(tensors)
    (folder / file).write_bytes((folder / file).read_bytes()[:-100])
    with pytest.raises(UserError, match=f"^rollout.drafter=.*{file}"):
        check_drafter(config, arch, "llama")


def test_a_hub_id_is_fetched_with_its_bin_file_and_recorded_with_its_commit(tiny, hub):
    config, folder, tensors = tiny
    torch.save(tensors, folder / "pytorch_model.bin")
    commit = hub.push("models/org/drafter", folder)
    named = load_config("quickstart", [f"model.path={config.model.path}", "rollout.drafter=org/drafter"])
    assert most_drafts(named) == 3 and not any(".bin" in request for request in hub.requests)
    check_model(named, "eval")  # an evaluation keeps the name
    assert Path(engine_options(named, on_gpu=True)["speculative_config"]["model"], "pytorch_model.bin").is_file()
    hub.offline()
    assert with_models(named).model_dump()["rollout"]["drafter"] == f"org/drafter@{commit}"


def test_drafts_are_greedy_by_default_and_refused_on_cpus(tiny):
    config, folder, _ = tiny
    drafts = engine_options(config, on_gpu=True)["speculative_config"]
    assert (drafts["method"], drafts["model"], drafts["draft_sample_method"]) == ("eagle3", str(folder), "greedy")
    with pytest.raises(UserError, match="rollout.drafter: on CPUs"):
        check_engine_options(config, on_gpu=False)
