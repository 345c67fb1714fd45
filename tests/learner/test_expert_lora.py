"""Adapters on routed experts: their gradient, their memory, and what a run says about them."""

import pytest
import torch
from dealing import only_update, score
from layout_ranks import make_batch
from model_families import families_with
from peft_folders import move_experts
from test_lora import RECIPE, make
from test_lora import mesh as mesh

from megarl.config import Config, LoraConfig, parse_config
from megarl.learner.scatter import scatter
from megarl.loop.preflight import check_model
from megarl.models.adapters import is_of_expert
from megarl.models.family import architecture, read_hf_config
from megarl.models.storage.hugging_face import HuggingFaceFiles
from megarl.rollout.engines import adapters as engine_adapters
from megarl.runtime.messages.terminal import findings_of
from megarl.types import UserError

LORA = LoraConfig(rank=5, alpha=6, targets=["experts"], expert_rank=3)
MANY = {"qwen3_moe": {"num_experts": 384, "num_experts_per_tok": 2, "moe_intermediate_size": 24}}  # some get no token


def moved(folder, mesh):
    learner = make(folder, mesh, LORA)
    for name, adapters in learner.policy.module.adapters.items():
        move_experts(name, adapters)
    return learner


@pytest.mark.parametrize(
    "family",
    [
        pytest.param(name, marks=() if name in ("qwen3_moe", "gpt_oss") else pytest.mark.full)
        for name in families_with(experts=True, wraps=False)
    ],
)
def test_the_gradient_is_the_merged_models_through_the_chain_rule(family, tiny_model, mesh, tmp_path):
    learner = moved(folder := tiny_model(family, **MANY.get(family, {})), mesh)
    learner.export(tmp_path / "hf")
    whole = make(tmp_path / "hf", mesh, lora=None)
    for each in (whole, learner):
        each.backward(only_update(each, scatter(each, make_batch(RECIPE))))
    names = {param: name for name, param in learner.policy.module.named_parameters()}
    params, idle = dict(whole.policy.module.named_parameters()), 0
    for name, adapters in learner.policy.module.adapters.items():
        of_weights = 2 * torch.stack([params[names[weight]].main_grad for weight in adapters.weights])  # alpha / rank
        a, b, idle = adapters.a, adapters.b.flatten(1, 2), idle + int((~of_weights.flatten(1).any(1)).sum())
        for gradient, expected in (
            (adapters.b.main_grad.flatten(1, 2), of_weights @ a.mT),
            (a.main_grad, b.mT @ of_weights),
        ):
            assert (gradient - expected).norm() < 1e-4 * expected.norm(), name
    assert idle or family not in MANY
    trained = [name for name, param in learner.policy.module.named_parameters() if param.requires_grad]
    assert len(trained) == 4 * learner.arch.expert_layers, "routers stay frozen"
    batch, read_again = make_batch(RECIPE), HuggingFaceFiles(folder, tmp_path / "adapter")
    assert torch.equal(score(learner, batch, reference=True)[0], score(make(folder, mesh, LORA), batch)[0])
    read_again.check_names(learner.arch, folder)
    for name, tensor in HuggingFaceFiles(tmp_path / "hf").tensors(learner.arch):
        torch.testing.assert_close(read_again[name], tensor, atol=1e-6, rtol=0)


def config_of(model, precision="bf16", **lora):
    sections = {"data": {"train": "arithmetic", "max_prompt_tokens": 16}, "rollout": {"max_response_tokens": 8}}
    sections |= {"model": {"path": str(model), "precision": precision}, "optim": {"lr": 1e-4}}
    return parse_config(sections | {"learner": {"lora": lora}})


@pytest.mark.parametrize("on_gpu", [False, True])
def test_engines_on_gpus_apply_them_and_others_get_them_merged(qwen3_moe, on_gpu, monkeypatch):
    monkeypatch.setattr(engine_adapters, "has_gpus", lambda: on_gpu)
    config = config_of(qwen3_moe, rank=4, expert_rank=12, targets=["linear_proj", "experts"])
    arch = architecture(read_hf_config(qwen3_moe))
    tensors, said = (
        engine_adapters.policy_manifest(config, arch),
        findings_of(lambda: engine_adapters.check_adapters(config, arch, on_gpu)),
    )
    assert any(map(is_of_expert, tensors.adapted)) == tensors.is_frozen == on_gpu
    assert engine_adapters.adapter_options(tensors)["max_lora_rank"] == (16 if on_gpu else 8)
    assert ["merged, which adds rounding noise" in finding.message for finding in said] == [True] * (not on_gpu)


def test_earlier_targets_reach_no_routed_expert(qwen3_moe, mesh):
    adapters = make(qwen3_moe, mesh, LoraConfig(rank=2, targets="all-linear")).policy.module.adapters
    assert adapters and not any("/experts/" in name for name in adapters)


def test_what_can_not_work_is_refused(qwen2, tiny_model):
    staged = config_of(tiny_model("deepseek_v3"), targets=["experts"]).model_dump()
    staged["learner"] |= {"world_size": 4, "pipeline_model_parallel_size": 4}
    with pytest.raises(UserError, match="leave a pipeline stage without experts nothing to train; add linear_qkv"):
        check_model(Config.model_validate(staged), "train")
    staged["learner"]["lora"]["targets"] += ["linear_qkv", "linear_proj"]
    check_model(Config.model_validate(staged), "train")
    with pytest.raises(UserError, match="expert_rank=4, but .*add experts to learner.lora.targets"):
        config_of(qwen2, expert_rank=4)
    with pytest.raises(UserError, match="this model has no experts; use q_proj"):
        check_model(config_of(qwen2, targets=["experts"]), "train")
