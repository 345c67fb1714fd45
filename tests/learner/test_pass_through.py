"""learner.megatron and its siblings, and the checks of the learner's other options before a run starts."""

import dataclasses
import json
import re
from fnmatch import filter as matching
from pathlib import Path

import pytest
import torch

from megarl.config import LearnerConfig, load_config
from megarl.learner import fast_paths, pass_through
from megarl.learner.families.deepseek_v3 import DeepseekV3Builder
from megarl.learner.learner import Learner
from megarl.learner.model import check_options, transformer_config
from megarl.learner.pass_through import CLASSES, OWNED, REVIEWED, defaults_of, megatron_config
from megarl.models.family import read_hf_config
from megarl.runtime.messages.terminal import findings_of
from megarl.types import UserError

ALONE = ["learner.world_size=1", "learner.tensor_model_parallel_size=1"]


def test_fields_from_the_command_line_reach_megatron(mesh):
    given = ["megatron.attention_softmax_in_fp32=false", "megatron.recompute_modules=[mlp]"]
    given += ["overlap_grad_reduce=true", "megatron_ddp.bucket_size=5000", "megatron_optimizer.pin_cpu_grads=false"]
    config = load_config("quickstart", [*ALONE, *(f"learner.{override}" for override in given)])
    policy = Learner(config, config.recipe, read_hf_config(config.model.path), mesh).policy
    assert policy.module.config.attention_softmax_in_fp32 is False
    assert policy.module.config.recompute_modules == ["mlp"]
    assert len(policy.chunks[0].buffers[0].buckets) > 1
    assert policy.optimizer.config.pin_cpu_grads is False


def test_dtypes_are_named_as_precisions_are():
    learner = LearnerConfig(megatron_optimizer={"exp_avg_dtype": "bf16"})
    own = {"use_precision_aware_optimizer": True, "use_distributed_optimizer": True, "optimizer_cpu_offload": True}
    assert megatron_config(learner, "megatron_optimizer", own).exp_avg_dtype is torch.bfloat16


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"megatron": {"moe_permute_fuson": True}}, "no field 'moe_permute_fuson'; did you mean moe_permute_fusion"),
        ({"megatron": {"hidden_size": 64}}, "hidden_size is set by megarl: the model's config.json"),
        ({"megatron": {"tensor_model_parallel_size": 2}}, "use the learner's own keys"),
        ({"megatron": {"calculate_per_token_loss": False}}, "the loss and its gradients rely"),
        ({"megatron": {"attention_dropout": 0.1}}, "other log-probs than the rollout engine"),
        ({"megatron": {"moe_router_fusion": True}}, "replay of routes"),
        ({"megatron": {"bias_dropout_fusion": "perhaps"}}, "bias_dropout_fusion='perhaps': .*boolean"),
        ({"megatron": {"recompute_granularity": "full"}}, "Megatron refuses recompute_granularity: .*recompute_method"),
        ({"megatron": {"gradient_accumulation_fusion": True}}, "needs a GPU"),
        ({"megatron": {"moe_grouped_gemm": True}}, "needs Transformer Engine's layers"),
        ({"megatron_ddp": {"average_in_collective": True}}, "the loss and its gradients rely"),
        ({"megatron_ddp": {"overlap_param_gather": True}}, "use learner.overlap_grad_reduce and"),
        ({"megatron_optimizer": {"lr": 0.1}}, "use the keys of optim"),
        ({"megatron_optimizer": {"exp_avg_dtype": "fp7"}}, "use one of fp32, bf16"),
        ({"megatron_optimizer": {"exp_avg_dtype": "bf16"}}, "Megatron refuses exp_avg_dtype: .*precision-aware"),
        ({"optimizer_cpu_offload": True}, "optimizer_cpu_offload=true needs a GPU"),
    ],
)
def test_a_bad_option_is_one_line_before_anything_is_built(qwen2, options, message):
    with pytest.raises(UserError, match=message) as refusal:
        check_options(LearnerConfig(**options), "fp32", read_hf_config(qwen2))
    assert str(refusal.value).startswith("learner.") and "\n" not in str(refusal.value)


@pytest.mark.parametrize("key", OWNED)
def test_every_owned_pattern_names_a_field_of_a_tested_megatron(key):
    names = [*(field.name for field in dataclasses.fields(CLASSES[key])), *REVIEWED["defaults"]]
    assert [pattern for text in OWNED[key].values() for pattern in text.split() if not matching(names, pattern)] == []


def unreviewed_defaults():
    defaults = (defaults_of(config).items() for config in (*CLASSES.values(), DeepseekV3Builder.config_class))
    return {pair for pairs in defaults for pair in pairs if pair[1] not in REVIEWED["defaults"].get(pair[0], ())}


def test_the_defaults_of_this_megatron_are_the_reviewed_ones():
    assert not unreviewed_defaults(), f"check that these leave the model as it is, then run python {__file__}"


def later_release(**fields):
    """Return the optimizer's config class with these fields added or changed."""
    added = [(name, type(default), default) for name, default in fields.items()]
    return dataclasses.make_dataclass("Later", added, bases=(CLASSES["megatron_optimizer"],))


def test_an_option_that_a_later_release_adds_is_refused(monkeypatch):
    monkeypatch.setitem(CLASSES, "megatron_optimizer", later_release(gradient_noise=0.0))
    with pytest.raises(UserError, match="^learner.megatron_optimizer.gradient_noise is an option of .* remove it$"):
        megatron_config(LearnerConfig(megatron_optimizer={"gradient_noise": 0.1}), "megatron_optimizer", {})


@pytest.mark.parametrize(
    ("fields", "warned"),
    [
        ({"gradient_noise": 0.0, "centres_gradients": False}, []),
        ({"gradient_noise": 0.1}, ["gradient_noise=0.1"]),
        ({"adam_beta1": 0.5}, ["adam_beta1=0.5"]),
        ({"clip_grad": 5.0}, []),  # megarl sets it
    ],
)
def test_a_default_that_may_change_the_training_gets_a_warning(monkeypatch, fields, warned):
    monkeypatch.setitem(CLASSES, "megatron_optimizer", later_release(**fields))
    findings = findings_of(lambda: megatron_config(LearnerConfig(), "megatron_optimizer", {"clip_grad": 1.0}))
    assert [re.search(r"trained: (.*?);", finding.message)[1] for finding in findings] == warned


def test_whatever_describes_a_model_is_owned(qwen2, glm4_moe, gpt_oss, gemma3_text):
    folders = (qwen2, glm4_moe, gpt_oss, gemma3_text)
    first, *others = (transformer_config(read_hf_config(folder), LearnerConfig(), "fp32") for folder in folders)
    values = {field.name: getattr(first, field.name) for field in dataclasses.fields(first)}
    differing = {name for name, value in values.items() for of in others if getattr(of, name) != value}
    patterns = " ".join(OWNED["megatron"].values()).split()
    free = differing - {name for pattern in patterns for name in matching(differing, pattern)}
    assert len(differing) > 15 and all(name.endswith("init_method") for name in free), free


@pytest.mark.parametrize(
    ("backend", "variables", "message"),
    [
        ("auto", {"NVTE_FUSED_ATTN": "0"}, "NVTE_FUSED_ATTN=0 contradicts learner.attention_backend=auto"),
        ("flash", {}, "needs flash-attn"),
    ],
)
def test_an_attention_backend_that_cant_be_had_is_refused(monkeypatch, backend, variables, message):
    monkeypatch.setattr(fast_paths, "uses_transformer_engine", lambda dtype: True)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(UserError, match=message):
        fast_paths.check_attention_backend(LearnerConfig(attention_backend=backend), torch.bfloat16)


if __name__ == "__main__":
    for name, default in sorted(unreviewed_defaults(), key=str):
        REVIEWED["defaults"].setdefault(name, []).append(default)
    sections = (
        f'"{section}": {{\n' + ",\n".join(f'"{key}": {json.dumps(values)}' for key, values in sorted(entries.items()))
        for section, entries in REVIEWED.items()
    )
    Path(pass_through.__file__).with_name("megatron_fields.json").write_text("{" + "},\n".join(sections) + "}}\n")
