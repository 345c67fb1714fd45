"""Real engines that apply LoRA adapters: they compute the learner's policy, and later syncs bring only the adapters."""

import numpy as np
import pytest
import torch
from inspecting import ask, inspect_engines
from model_families import FAMILIES, ON_CPUS
from peft_folders import make_adapter

from megarl.config import parse_config
from megarl.learner.checks.agreement import Probe
from megarl.learner.learner import Learner
from megarl.models.adapters import is_factor
from megarl.models.family import architecture, read_hf_config
from megarl.rollout.engines.adapters import check_adapters, policy_manifest, serving_adapter, stored_policy
from megarl.rollout.engines.messages import Request, Sampling
from megarl.rollout.engines.pool import RolloutPool
from megarl.rollout.weight_sync.sender import Sender
from megarl.rollout.weight_sync.transfer import DamagedWeights, WeightTransferError
from megarl.run.models import with_models
from megarl.runtime.messages.terminal import findings_of
from megarl.types import Prompt, Rollout, SampleGroup, UserError


def config_of(model, precision="fp32", rank=3, **rollout):
    return parse_config(
        {
            "model": {"path": str(model), "precision": precision},
            "data": {"train": "arithmetic", "max_prompt_tokens": 16},
            "learner": {"lora": {"rank": rank, "alpha": 7.0}},
            "rollout": {"lora": "adapters", "placement": "disaggregated", "max_response_tokens": 8} | rollout,
        }
    )


class Served:
    def __init__(self, config, mesh, folder):
        self.learner = Learner(config, config.recipe, read_hf_config(config.model.path), mesh)
        self.config, self.pool = config, RolloutPool(config, folder, policy_manifest(config, self.learner.arch))

    def move(self, seed):
        generator = torch.Generator().manual_seed(seed)
        for adapter in self.learner.policy.module.adapters.values():
            param = adapter.b if hasattr(adapter, "b") else adapter.delta
            param.data.copy_(0.1 * torch.randn(param.shape, generator=generator))

    def sync(self):
        """Return the tensors that were sent."""
        self.pool.verify()
        with self.learner.shards(adapters=True) as shards, self.pool.updating(0) as update:
            self.pool.local_sync.run(shards, update)
        return {transfer.tensor for transfers in self.pool.local_sync.plan.rounds for transfer in transfers}

    def mismatch(self):
        self.pool.wake()
        prompts = [Prompt("", "", np.array([2 + i, 3, 4], np.int32), "", "") for i in range(8)]
        requests = [Request(one.token_ids.tolist(), i) for i, one in enumerate(prompts)]
        responses = self.pool.run(self.pool.generate(requests, Sampling(1.0, 1.0, 0, 8, ignore_eos=True)))
        groups = [SampleGroup(prompt, [one.as_sample(0)]) for prompt, one in zip(prompts, responses, strict=True)]
        return Probe(self.config, self.learner, Rollout(groups), judge=lambda *_: None).metrics["mismatch/probe"]


@pytest.mark.processes
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name == "glm4_moe" else pytest.mark.full) for name in ON_CPUS]
)
def test_an_engine_computes_the_learners_policy_also_after_sleep(name, tiny_model, mesh, tmp_path, without_torchvision):
    family, size = (
        FAMILIES[name],
        1 + (name in ("qwen2", "qwen3_5_text", "moonlight", "gemma4_text", "gemma4_e", "nemotron_h", "phi3")),
    )
    config = config_of(tiny_model(name), family.served_in, tensor_parallel_size=size)
    served, rounding = Served(config, mesh, tmp_path), {"fp32": 1e-5, "bf16": 0.1}[family.served_in]
    with served.pool:
        served.move(0)
        everything = served.sync()
        assert served.mismatch() < rounding
        served.move(1)
        assert served.mismatch() > 0.3
        assert served.sync() == (everything if family.latent else {*filter(is_factor, everything)})
        assert served.mismatch() < rounding
        served.pool.sleep()
        assert served.sync() == everything and served.mismatch() < rounding


@pytest.mark.processes
def test_an_engine_applies_a_peft_adapter_of_parts_of_fused_layers(qwen2, mesh, tmp_path):
    config = with_models(config_of(make_adapter(tmp_path / "tuned", qwen2)))
    served, sampling = Served(config, mesh, tmp_path), serving_adapter(config)  # the learner has it merged
    tensors = policy_manifest(sampling, served.learner.arch)
    assert {name.split(".")[-2] for name in tensors.adapted} == {"q_proj", "k_proj", "v_proj", "down_proj"}
    with RolloutPool(sampling, tmp_path, tensors) as served.pool:
        served.pool.update_weights(stored_policy(sampling, served.learner.arch, tensors), version=0)
        assert served.mismatch() < 1e-5


@pytest.mark.full
@pytest.mark.processes
def test_trained_token_rows_reach_an_engine_as_base_weights_also_from_an_exported_adapter(qwen2, mesh, tmp_path):
    config = config_of(qwen2).with_prompt_settings(None, None, [3, 4, 9])
    served = Served(config, mesh, tmp_path)
    with served.pool:
        for seed in range(2):
            served.move(seed)
            served.sync()
            assert served.mismatch() < 1e-5
    served.learner.export(tmp_path / "hf")
    sampling = serving_adapter(with_models(config_of(tmp_path / "adapter")))
    tensors = policy_manifest(sampling, served.learner.arch)
    with RolloutPool(sampling, tmp_path, tensors) as served.pool:
        served.pool.update_weights(stored_policy(sampling, served.learner.arch, tensors), version=0)
        assert served.mismatch() < 1e-5


@pytest.mark.processes
def test_adapters_are_checksummed_and_the_frozen_weights_stay_verified(qwen2, mesh, tmp_path, monkeypatch):
    inspect_engines(monkeypatch)
    served, pack = Served(config_of(qwen2, verify_every=2), mesh, tmp_path), Sender._pack

    def flipping(sender, source, slices, buffer, clock):
        pack(sender, source, slices, buffer, clock)
        for one in (one for one in slices if one.tensor == "model.layers.1.self_attn.v_proj.lora_B.weight"):
            buffer[one.offset] ^= 1

    with served.pool:
        everything = served.sync()
        with (
            monkeypatch.context() as patch,
            pytest.raises(WeightTransferError, match="layers.1.self_attn.v_proj.lora_B"),
        ):
            patch.setattr(Sender, "_pack", flipping)
            served.sync()
        assert served.sync() == everything  # and they are remembered
        served.sync()
        ask(served.pool, "damage", "model.norm.weight")
        served.move(0)
        assert served.sync() < everything  # which remembers the new adapters only
        with pytest.raises(DamagedWeights, match=r"synced: model.norm.weight \(worker 0\) \("):
            served.sync()
        assert served.sync() == everything and served.mismatch() < 1e-5


@pytest.mark.parametrize(("precision", "expected"), [("bf16", True), ("fp32", False)])
def test_by_default_adapters_are_served_where_merging_would_round_them(qwen2, precision, expected):
    tensors = policy_manifest(config_of(qwen2, precision, lora="auto"), architecture(read_hf_config(qwen2)))
    assert bool(tensors.adapted) == tensors.is_frozen == expected


@pytest.mark.parametrize(
    ("name", "rank", "said"), [("qwen2", 3, None), ("qwen2", 513, "ranks up to 512"), ("moonlight", 3, "kv_b_proj")]
)
def test_what_has_to_be_merged_is_said_before_the_start(tiny_model, name, rank, said):
    config, arch = (
        config_of(tiny_model(name), "bf16", rank, lora="auto"),
        architecture(read_hf_config(tiny_model(name))),
    )
    found = [finding.message for finding in findings_of(lambda: check_adapters(config, arch, on_gpu=True))]
    assert len(found) == bool(said) and all(said in line and "adds rounding noise" in line for line in found)


def test_gpus_serve_no_adapters_in_fp32(qwen2):
    with pytest.raises(UserError, match="rollout.lora=adapters: .* use auto"):
        check_adapters(config_of(qwen2), architecture(read_hf_config(qwen2)), on_gpu=True)
