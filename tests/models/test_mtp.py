"""The MTP head's tensors: which they are, which rank sends them, and the refusals of models without them."""

import math
from dataclasses import replace

import pytest
import torch
from model_families import FAMILIES
from mtp_heads import WITH_HEAD, add_head
from safetensors.torch import load_file, save_file
from tiny_models import make_model

from megarl.config import load_config
from megarl.loop.preflight.model import check_model
from megarl.models.family import architecture, read_hf_config
from megarl.models.mtp import check_head, head_parameters, head_shapes
from megarl.planner.kv_cache import cached_per_token
from megarl.planner.memory import budget
from megarl.resharding.boxes import unstacked, whole_boxes
from megarl.rollout.engines.adapters import policy_manifest
from megarl.rollout.engines.options import check_engine_options
from megarl.rollout.weight_sync.sources import FrozenShards
from megarl.types import UserError


def config_of(model, *settings):
    return load_config("quickstart", [f"model.path={model}", "rollout.speculative_tokens=2", *settings])


@pytest.mark.parametrize("family", [name for name, row in FAMILIES.items() if (row.wraps or name) in WITH_HEAD])
def test_the_ranks_send_every_value_of_the_stored_head_once(family, tmp_path):
    add_head(make_model(tmp_path, family))
    check_head(tmp_path, weights=True)
    stored, arch = load_file(tmp_path / "model.safetensors"), architecture(read_hf_config(tmp_path))
    own = [name for name in stored if name.startswith(("mtp.", f"model.layers.{arch.num_layers}."))]
    own = [name for name in own if not name.endswith(("embed_tokens.weight", "head.head.weight"))]
    tensors = policy_manifest(config_of(tmp_path), arch)
    shares = [FrozenShards(tensors, rank, 3) for rank in range(3)]
    sent = [matrix for share in shares for matrices in share.matrices.values() for matrix in matrices]
    flat = [torch.cat([one.flatten() for one in side]).sort().values for side in (sent, map(stored.get, own))]
    assert torch.equal(*flat) and len(flat[0]) == head_parameters(tmp_path)
    for name, whole in whole_boxes(replace(tensors, shapes=head_shapes(tmp_path))).items():
        parts = [(share.boxes[name], share.matrices[name]) for share in shares if name in share.boxes]
        assert sorted(expert for box, _ in parts for expert in box.experts) == [*whole.experts]
        for box, matrices in parts:
            for expert, matrix in zip(box.experts, matrices, strict=True):
                assert torch.equal(stored.get(unstacked(name, expert), matrix).view_as(matrix), matrix)


def test_a_model_with_a_part_of_a_head_is_refused(qwen2, deepseek_v3, tmp_path):
    check_model(config_of(qwen2), "train")
    with pytest.raises(UserError, match=r"lacks its MTP head's model\.layers\.4\..* rollout.speculative_tokens=0"):
        check_model(config_of(deepseek_v3), "eval")
    add_head(make_model(tmp_path, "glm4_moe"))
    tensors, name = load_file(file := tmp_path / "model.safetensors"), "model.layers.4.eh_proj.weight"
    for wrong in (tensors[name].T.contiguous(), tensors[name].to(torch.float8_e4m3fn)):
        save_file({key: one.clone() for key, one in tensors.items()} | {name: wrong}, file)
        with pytest.raises(UserError, match=f"head's {name}, or has other shapes"):
            check_head(tmp_path, weights=True)


def test_cpu_engines_and_a_second_source_of_drafts_are_refused(glm4_moe):
    with pytest.raises(UserError, match="rollout.speculative_tokens=2: on CPUs"):
        check_engine_options(config_of(glm4_moe), on_gpu=False)
    with pytest.raises(UserError, match="both choose the drafts"):
        config_of(glm4_moe, "rollout.vllm.speculative_config={method: ngram}")


def test_the_planner_counts_the_heads_weights_and_kv_cache(deepseek_v3):
    arch = architecture(read_hf_config(deepseek_v3))
    configs = [config_of(deepseek_v3, f"rollout.speculative_tokens={drafts}") for drafts in (2, 0)]
    with_head, without = (budget(config, arch, 2, 2, 80).engine_weights for config in configs)
    assert (with_head - without) * 2**30 == pytest.approx(4 * sum(map(math.prod, head_shapes(deepseek_v3).values())))
    with_head, without = (cached_per_token(config, arch) for config in configs)
    assert with_head - without == pytest.approx(4 * (512 + 64))  # a layer's latent and rotated features, in fp32
