"""Where a conversion writes, and what it leaves when it can't."""

import gc
import json
import os
import resource
from pathlib import Path

import pytest
import torch
from model_families import DISTINCT, families_with
from mtp_heads import WITH_HEAD, add_head
from safetensors.torch import load_file, save_file
from tiny_models import make_model

from megarl.learner.conversion import convert as module
from megarl.learner.conversion.convert import certificate_of, convert
from megarl.learner.conversion.layers import LayeredModel
from megarl.models.family import architecture, read_hf_config
from megarl.models.storage.carried import carried_tensors
from megarl.models.storage.hugging_face import HuggingFaceFiles
from megarl.runtime.files import NotWritten
from megarl.types import UserError


def test_the_output_may_be_a_link_or_the_working_folder_and_follows_the_umask(qwen2, mesh, tmp_path, monkeypatch):
    for name in ("disk", "here"):
        (tmp_path / name).mkdir()
    (tmp_path / "link").symlink_to("disk")
    monkeypatch.chdir(tmp_path / "here")
    umask = os.umask(0o027)
    try:
        convert("to-megatron", qwen2, tmp_path / "link", None, mesh)
        convert("to-hf", tmp_path / "link", Path("."), None, mesh, certify=True)
    finally:
        os.umask(umask)
    assert sorted(os.listdir(tmp_path)) == ["disk", "here", "here.certificate.json", "link"]
    assert (tmp_path / "disk/metadata.json").is_file() and Path("model.safetensors").is_file()
    assert {file.stat().st_mode & 0o777 for file in tmp_path.rglob("*") if file.is_file()} == {0o640}


def test_only_a_certificate_is_replaced_by_a_certificate(qwen2, mesh, tmp_path):
    convert("to-megatron", qwen2, tmp_path / "out", None, mesh, certify=True)
    (tmp_path / "out").rename(tmp_path / "checkpoint")
    said = convert("to-hf", tmp_path / "checkpoint", tmp_path / "out", "bf16", mesh, certify=True)
    assert said.endswith("; rounded from float32")
    assert '"tensors_equal_bit_for_bit": 0' in (tmp_path / "out.certificate.json").read_text()
    (tmp_path / "mine.certificate.json").write_text('{"precision": "high"}')
    with pytest.raises(UserError, match="mine.certificate.json was not written by megarl"):
        convert("to-megatron", qwen2, tmp_path / "mine", None, mesh, certify=True)
    assert not (tmp_path / "mine").exists()


@pytest.mark.parametrize("limit", [10_000, 500_000], ids=["for the first tensor", "for a later one"])
def test_too_little_room_is_one_line_and_leaves_nothing(qwen2, mesh, tmp_path, limit):
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (limit, limits[1]))
    try:
        with pytest.raises(NotWritten, match="^[^\n]*$"):
            convert("to-megatron", qwen2, tmp_path / "new/out", None, mesh)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize("family", families_with(latent=True))
def test_a_conversion_and_back_keeps_every_bit_also_of_an_mtp_layer(family, request, mesh, tmp_path):
    source = request.getfixturevalue(family)
    convert("to-megatron", source, tmp_path / "checkpoint", None, mesh, certify=True)
    convert("to-hf", tmp_path / "checkpoint", tmp_path / "out", None, mesh)
    before, after = (load_file(folder / "model.safetensors") for folder in (source, tmp_path / "out"))
    assert before.keys() == after.keys() and all(torch.equal(before[name], after[name]) for name in before)
    assert ("model.layers.4.eh_proj.weight" in after) == (family != "moonlight")
    keys = json.loads((tmp_path / "out/config.json").read_text())
    routing = {"scoring_func": "sigmoid", "topk_method": "noaux_tc"}  # without them vLLM routes otherwise
    assert keys.items() >= ({"first_k_dense_replace": 1} if family == "glm4_moe_lite" else routing).items()


@pytest.mark.parametrize("family", WITH_HEAD)
def test_an_export_has_the_declared_mtp_head_or_says_that_it_lacks_it(family, mesh, tmp_path):
    add_head(source := make_model(tmp_path / "model", family))
    convert("to-megatron", source, tmp_path / "checkpoint", None, mesh)
    assert "no MTP head" not in convert("to-hf", tmp_path / "checkpoint", tmp_path / "out", None, mesh)
    before, after = (carried_tensors(folder) for folder in (source, tmp_path / "out"))
    assert before and all(before[name].equals(after[name]) for name in before)
    tensors = load_file(source / "model.safetensors")
    assert {name for name in tensors if name.startswith("mtp.")} <= after.keys()
    save_file({name: tensors[name] for name in tensors.keys() - after.keys()}, source / "model.safetensors")
    convert("to-megatron", source, tmp_path / "headless", None, mesh)
    assert "no MTP head" in convert("to-hf", tmp_path / "headless", tmp_path / "without", None, mesh)


@pytest.mark.parametrize("family", DISTINCT)
def test_every_family_converts_to_bf16_and_back_with_certificates(family, request, mesh, tmp_path):
    source = request.getfixturevalue(family)
    convert("to-megatron", source, tmp_path / "checkpoint", "bf16", mesh, certify=True)
    convert("to-hf", tmp_path / "checkpoint", tmp_path / "out", None, mesh, certify=True)
    arch = architecture(read_hf_config(source))
    before, after = (dict(HuggingFaceFiles(folder).tensors(arch)) for folder in (source, tmp_path / "out"))
    assert all(torch.equal(before[name].to(tensor.dtype), tensor) for name, tensor in after.items())
    for out in ("checkpoint", "out"):
        proof = json.loads(certificate_of(tmp_path / out).read_text())
        assert proof["logprobs_against_transformers"]["largest_difference"] < 1e-4


def test_a_tensor_that_is_written_wrongly_is_refused(qwen2, mesh, tmp_path, monkeypatch):
    reader = LayeredModel.piece_reader
    monkeypatch.setattr(LayeredModel, "piece_reader", lambda *given: lambda piece: reader(*given)(piece).flip(-1))
    with pytest.raises(UserError, match="isn't the same on both sides"):
        convert("to-megatron", qwen2, tmp_path / "out", None, mesh, certify=True)
    assert os.listdir(tmp_path) == []


def test_open_files_and_memory_maps_do_not_grow_with_the_experts(tiny_model, mesh, tmp_path, monkeypatch):
    held, certify = [], module.certificate

    def counting(*arguments, **named):  # the last step, for which everything is open
        maps = Path("/proc/self/maps").read_text().splitlines()
        held.append((sum(str(tmp_path) in line for line in maps), len(os.listdir("/proc/self/fd"))))
        return certify(*arguments, **named)

    monkeypatch.setattr(module, "certificate", counting)
    for experts in (2, 32):
        source = tiny_model("qwen3_moe", num_experts=experts, num_hidden_layers=1)
        for command, out in (("to-megatron", tmp_path / f"there{experts}"), ("to-hf", tmp_path / f"back{experts}")):
            gc.collect()
            convert(command, source, out, None, mesh, certify=True)
            source = out
    assert all(many <= few for pair in zip(held[2:], held[:2], strict=True) for many, few in zip(*pair, strict=True))
