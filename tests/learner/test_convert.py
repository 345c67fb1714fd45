"""Where a conversion writes, and what it leaves when it can't."""

import json
import os
import resource
from pathlib import Path

import pytest
import torch
from model_families import families_with
from safetensors.torch import load_file

from megarl.learner.conversion.convert import convert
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


@pytest.mark.parametrize("limit", [10_000, 500_000], ids=["for the scratch files", "for the output"])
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
