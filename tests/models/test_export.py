"""transformers is the oracle in both directions: what it loads is read, and an export is its source to it."""

import json
import os
import shutil
import stat
import subprocess
import sys

import pytest
import torch
from safetensors.torch import load_file, save_file
from tiny_models import make_model
from transformers import AutoModelForCausalLM, GenerationConfig

from megarl.config import DataConfig
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.data.chat.turn_frame import ends_of_turn
from megarl.models.family import FAMILIES, architecture, read_hf_config
from megarl.models.storage.hugging_face import (
    EMBEDDING,
    HEAD,
    INDEX,
    SINGLE,
    HuggingFaceFiles,
    export_model,
    save_hf_model,
)
from megarl.models.weights import to_store
from megarl.types import UserError


def load(folder):
    return AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32, local_files_only=True)


def export(source, target, ends=()):
    arch, files = architecture(read_hf_config(source)), HuggingFaceFiles(source)
    files.check_names(arch, source)
    save_hf_model(target, source, to_store(files.tensors(arch), arch), ends)
    return target


def edit(file, **values):
    merged = json.loads(file.read_text()) | values
    file.write_text(json.dumps({key: value for key, value in merged.items() if value != "absent"}))


def contents(folder):
    return {str(file.relative_to(folder)): file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def with_tensors(change):
    def write(folder):
        tensors = {name: tensor.clone() for name, tensor in change(load_file(folder / SINGLE)).items()}
        (folder / SINGLE).unlink()
        save_file(tensors, folder / SINGLE, metadata={"format": "pt"})

    return write


def saved_again(part=lambda model: model, **options):
    def write(folder):
        model = load(folder)
        (folder / SINGLE).unlink()
        part(model).save_pretrained(folder, **options)

    return write


def with_one_layer_fused(folder):
    fused = {name: tensor for name, tensor in load(folder).state_dict().items() if "layers.1.mlp.experts" in name}
    with_tensors(lambda t: {name: v for name, v in t.items() if "layers.1.mlp.experts" not in name} | fused)(folder)


def named_in_config(folder):
    shutil.copyfile(folder / SINGLE, folder / "best.safetensors")
    with_tensors(lambda t: {name: v + 1 for name, v in t.items()})(folder)
    edit(folder / "config.json", transformers_weights="best.safetensors")


# name -> (whether the embeddings are tied, what is done to the folder)
FORMS = {
    "as in memory": (False, saved_again(save_original_format=False)),
    "as in memory, in shards": (True, saved_again(save_original_format=False, max_shard_size="200KB")),
    "one layer as in memory": (False, with_one_layer_fused),
    "the bare decoder": (True, saved_again(lambda model: model.model)),
    "the bare decoder, as in memory": (True, saved_again(lambda model: model.model, save_original_format=False)),
    "no prefix": (False, with_tensors(lambda t: {name.removeprefix("model."): v for name, v in t.items()})),
    "a second prefix": (False, with_tensors(lambda t: {f"model.{name}": v for name, v in t.items()})),
    "a tie stored as the head": (True, with_tensors(lambda t: {HEAD if n == EMBEDDING else n: t[n] for n in t})),
    "a head that contradicts its tie": (True, with_tensors(lambda t: t | {HEAD: t[EMBEDDING].flip(0)})),
    "a value head": (False, with_tensors(lambda t: t | {"v_head.summary.weight": torch.ones(1, 128)})),
    "no class": (False, lambda folder: edit(folder / "config.json", architectures="absent")),
    "a file named in the config": (False, named_in_config),
}


SAMPLED = [pytest.param(name, marks=[] if name in ("qwen3_moe", "gpt_oss") else pytest.mark.full) for name in FAMILIES]


@pytest.fixture(scope="module", params=SAMPLED)
def models(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp(request.param)
    return {tied: make_model(folder / str(tied), request.param, tie_word_embeddings=tied) for tied in (False, True)}


@pytest.mark.parametrize("form", FORMS)
def test_what_transformers_loads_is_read_and_exported_as_the_same_model(models, form, tmp_path):
    tied, change = FORMS[form]
    source = shutil.copytree(models[tied], tmp_path / "source")
    if tied and "nemotron" in (source / "config.json").read_text():
        with_tensors(lambda t: {name: v for name, v in t.items() if name != HEAD})(source)  # transformers saved one
        with pytest.raises(UserError, match="tie_word_embeddings"):  # vLLM never ties them
            export(source, tmp_path / "export")
        return
    change(source)
    expected, found = (load(folder).state_dict() for folder in (source, export(source, tmp_path / "export")))
    assert found.keys() == expected.keys()
    assert [name for name in found if not torch.equal(found[name], expected[name])] == []
    assert architecture(read_hf_config(tmp_path / "export")) == architecture(read_hf_config(source))


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize("form", ["the bare decoder, as in memory", "a head that contradicts its tie"])
def test_engine_learner_and_transformers_agree_on_a_folder_whose_config_is_overruled(form, tmp_path):
    source = make_model(tmp_path / "source", "qwen3_moe", tie_word_embeddings=True)
    FORMS[form][1](source)
    command = [sys.executable, "-m", "megarl", "diff", str(source), "--tokens", "4", "--prompt", "1+1="]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stdout + done.stderr[-3000:]


def test_tensors_beside_the_model_are_named(qwen2, tmp_path):
    source = shutil.copytree(qwen2, tmp_path / "source")
    FORMS["a value head"][1](source)
    assert HuggingFaceFiles(source).unread == ["v_head.summary.weight"]


@pytest.mark.parametrize("key", ["dtype", "torch_dtype"])
def test_an_export_has_the_bytes_of_its_source_but_for_the_weights_and_their_type(qwen2, tmp_path, key):
    source = shutil.copytree(qwen2, tmp_path / "source")
    edit(source / "config.json", **{"dtype": "absent"} | {key: "float32"})
    (source / "README.md").write_text("a model card")
    assert contents(export(source, tmp_path / "same")) | {SINGLE: b""} == contents(source) | {SINGLE: b""}
    save_hf_model(tmp_path / "half", source, ((n, t.bfloat16()) for n, t in load_file(source / SINGLE).items()))
    before, after = (json.loads((folder / "config.json").read_text()) for folder in (source, tmp_path / "half"))
    assert after == before | {key: "bfloat16"}


@pytest.mark.parametrize(
    ("in_config", "in_generation_config", "expected"),
    [(7, 1, {1}), ([1, 7], [1, 0], {0, 1}), (7, "absent", {1}), ([1, 0], "no file", {0, 1}), (1, "no file", {1})],
)
def test_stop_tokens_are_those_of_transformers_and_the_tokenizers(
    qwen2, tmp_path, in_config, in_generation_config, expected
):
    source = shutil.copytree(qwen2, tmp_path / "source")
    edit(source / "config.json", eos_token_id=in_config)
    edit(source / "generation_config.json", eos_token_id=in_generation_config)
    if in_generation_config == "no file":
        (source / "generation_config.json").unlink()

    def stops(folder):
        found = load(folder).generation_config.eos_token_id
        return set(found if isinstance(found, list) else [found]) - {None}

    ends = ends_of_turn(DataConfig(train="arithmetic"), source, load_tokenizer(source))
    assert ends == expected == stops(source) | {1} == stops(export(source, tmp_path / "export", ends))
    added = contents(tmp_path / "export").keys() - contents(source).keys()
    assert not added


def test_an_added_generation_config_keeps_the_settings_that_config_json_had(qwen2, tmp_path):
    source = shutil.copytree(qwen2, tmp_path / "source")
    (source / "generation_config.json").unlink()
    edit(source / "config.json", eos_token_id=1, pad_token_id=0, do_sample=True, temperature=0.5)
    before = load(source).generation_config
    after = GenerationConfig.from_pretrained(export(source, tmp_path / "export", [1, 3]))
    assert after.eos_token_id == [1, 3]
    assert (after.temperature, after.pad_token_id) == (before.temperature, before.pad_token_id) == (0.5, 0)


@pytest.mark.parametrize("umask", [0o022, 0o007, 0o077])
def test_an_export_follows_the_umask(qwen2, tmp_path, umask):
    before = os.umask(umask)
    try:
        folder = export(qwen2, tmp_path / "export")
    finally:
        os.umask(before)
    assert {stat.S_IMODE(file.stat().st_mode) for file in folder.iterdir()} == {0o666 & ~umask}
    assert stat.S_IMODE(folder.stat().st_mode) == 0o777 & ~umask


def test_an_export_replaces_the_last_one_and_keeps_what_the_user_added_or_changed(qwen2, tmp_path, monkeypatch):
    source = shutil.copytree(qwen2, tmp_path / "source")
    (source / "README.md").write_text("the base model's card")
    (tmp_path / "disk").mkdir()
    (folder := tmp_path / "hf").symlink_to("disk")
    with monkeypatch.context() as patch:
        patch.setattr("megarl.models.storage.hugging_face.SHARD_BYTES", 200_000)
        assert INDEX in contents(export(source, folder))
    weights = (source / SINGLE).read_bytes()
    mine = dict.fromkeys(["mine.safetensors", "adapter_model.safetensors", "model-00001-of-00099.safetensors"], weights)
    mine |= {"README.md": b"my card", "1.partial": b"mine", "sub/notes": b"mine", "generation_config.json": b"{}"}
    (folder / "sub").mkdir()
    for name, content in mine.items():
        (folder / name).write_bytes(content)
    export(source, folder)
    mine["generation_config.json.1.bak"] = mine.pop("generation_config.json")
    assert contents(folder) == contents(export(source, tmp_path / "fresh")) | mine and folder.is_symlink()


def test_a_failed_export_leaves_the_earlier_one_and_no_scratch_files(qwen2, tmp_path):
    def tensors():
        yield HEAD, torch.ones(2)
        raise OSError("the disk is full")

    folder = export(qwen2, tmp_path / "hf")
    before = contents(folder)
    for write in (save_hf_model, export_model):
        with pytest.raises(OSError, match="full"):
            write(folder, qwen2, tensors())
        assert {file.name for file in folder.iterdir()} == before.keys() and contents(folder) == before
