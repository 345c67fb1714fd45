"""Runs that start from a PEFT adapter, and exported adapters in PEFT itself."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from model_families import FAMILIES, families_with
from peft_folders import make_adapter, make_single_expert_adapter, make_stacked_adapter
from safetensors.torch import load_file, save_file
from small_runs import metrics_of, rows_of, write_config
from whole_runs import megarl, train

from megarl.commands import init
from megarl.config import dump_config, load_config, parse_config, yaml12
from megarl.data.chat.tokenizer import policy_tokenizer
from megarl.learner.conversion.convert import convert
from megarl.learner.learner import Learner
from megarl.loop.preflight import check_model
from megarl.models.adapters import factor_name
from megarl.models.family import architecture, read_hf_config
from megarl.models.storage.find_model import base_folder, published_name
from megarl.models.storage.hugging_face import HuggingFaceFiles
from megarl.models.storage.peft import PeftAdapter
from megarl.rollout.engines.adapters import policy_manifest, serving_adapter, stored_policy
from megarl.run.export_files import policy_files
from megarl.run.models import with_models
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import HarmfulFinding, accepting
from megarl.types import UserError

TEMPLATE = "{{ messages[0].content }}"
WITH_EXPERTS = {"targets": ["linear_qkv", "linear_fc2", "experts"], "expert_rank": 3}


def config_of(path, lora=(), **model):
    values = {"model": {"path": str(path), **model}, "data": {"train": "arithmetic", "max_prompt_tokens": 16}}
    return with_models(
        parse_config(values | {"learner": {"lora": {"rank": 2, **dict(lora)}}, "rollout": {"max_response_tokens": 8}})
    )


def exported(path, mesh, run, lora=()):
    config = config_of(path, lora)
    learner = Learner(config, config.recipe, read_hf_config(config.model.path), mesh)
    for adapter in learner.policy.module.adapters.values():
        (adapter.b if hasattr(adapter, "b") else adapter.delta).data.normal_(
            std=0.01, generator=torch.Generator().manual_seed(0)
        )
    learner.export(run / "hf", files=policy_files(config, "train"))
    return run


def distance(merged, base, adapter=None):
    others = HuggingFaceFiles(base, adapter)
    tensors = HuggingFaceFiles(merged).tensors(architecture(read_hf_config(base)))
    return max(float((tensor - others[name]).abs().max()) for name, tensor in tensors)


def test_an_exported_adapter_includes_the_initial_one(qwen2, mesh, tmp_path):
    run = exported(initial := make_adapter(tmp_path / "tuned", qwen2), mesh, tmp_path)
    assert distance(run / "hf", qwen2, run / "adapter") < 1e-6 < 1e-3 < distance(run / "hf", qwen2, initial)
    assert json.loads((run / "adapter/adapter_config.json").read_text())["r"] == 5
    recorded = yaml12.load(dump_config(config_of(initial)))["model"]
    assert (recorded["path"], recorded["base"]) == (str(initial), str(qwen2))
    assert config_of(**recorded | {"path": run / "hf"}).model.adapter is None, "it isn't merged a second time"


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"use_dora": True}, "use_dora=True; merge it"),
        ({"init_lora_weights": "pissa"}, "init_lora_weights='pissa'; merge it"),
        ({"peft_type": "IA3"}, "peft_type='IA3'; merge it"),
        ({"r": 4}, "don't fit rank 4"),
        ({"r": None}, "no valid r and lora_alpha"),
        ({"base_model_name_or_path": "/gone"}, "is not here; name it in model.base"),
    ],
)
def test_an_adapter_that_cannot_be_merged_is_refused(qwen2, tmp_path, settings, words):
    with pytest.raises(UserError, match=words):
        check_model(config_of(make_adapter(tmp_path, qwen2, **settings)), "train")


UNSLOTH = {"auto_mapping": {"base_model_class": "Qwen3MoeForCausalLM", "unsloth_fixed": True}}
PER_PARAMETER = {"parameters": dict.fromkeys(["gate_up_proj", "down_proj"], {"lora_B_layout": "grouped_by_expert"})}


@pytest.mark.parametrize(
    ("stored", "settings"),
    [
        ("peft", {}),
        ("peft", UNSLOTH | {"lora_B_layout": "rank_major"}),
        ("unsloth", UNSLOTH | {"lora_B_layout": "grouped_by_expert"}),  # as the refusal advises
        ("unsloth", UNSLOTH | {"unsloth_fused_expert_lora": PER_PARAMETER}),
    ],
)
def test_stacked_experts_are_read_in_the_layout_that_the_adapter_names(tiny_model, tmp_path, stored, settings):
    base = tiny_model("qwen3_moe")
    adapter, changes = make_stacked_adapter(tmp_path, base, stored=stored, **settings)
    check_model(config_of(adapter), "sft")
    merged, plain, experts = HuggingFaceFiles(base, adapter), HuggingFaceFiles(base), "model.layers.1.mlp.experts"
    gate, up = changes[f"{experts}.gate_up_proj"][2].chunk(2)
    for part, change in (("gate", gate), ("up", up), ("down", changes[f"{experts}.down_proj"][2])):
        name = f"{experts}.2.{part}_proj.weight"
        torch.testing.assert_close(merged[name] - plain[name], change, atol=1e-6, rtol=0)


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        (UNSLOTH, 'Unsloth .* add "lora_B_layout": "grouped_by_expert"'),
        ({"lora_B_layout": "tiled"}, "lora_B_layout='tiled' is unknown"),
        ({"stored": "exchanged"}, "inputs and outputs exchanged, as PEFT 0.18 wrote them"),
    ],
)
def test_experts_in_another_or_an_unknown_layout_are_refused_with_that_cause(tiny_model, tmp_path, settings, words):
    adapter, _ = make_stacked_adapter(tmp_path, tiny_model("qwen3_moe"), **settings)
    with pytest.raises(UserError, match=words):
        check_model(config_of(adapter), "sft")


def test_square_experts_of_peft_0_18_are_refused_since_shapes_show_no_exchange(tiny_model, tmp_path):
    base, keys = tmp_path / "base", json.loads((tiny_model("qwen3_moe") / "config.json").read_text())
    base.mkdir()
    (base / "config.json").write_text(json.dumps(keys | {"moe_intermediate_size": keys["hidden_size"] // 2}))
    for version, is_unknown in (("0.18.1", True), ("0.22.0", False)):
        adapter, _ = make_stacked_adapter(tmp_path / version, base, ["gate_up_proj"], peft_version=version)
        assert bool(PeftAdapter(adapter).unknown_layout(architecture(read_hf_config(base)))) == is_unknown


def test_a_run_that_began_from_an_unknown_layout_continues_only_if_that_is_accepted(
    tiny_model, tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    config = config_of(make_stacked_adapter(tmp_path / "tuned", tiny_model("qwen3_moe"), **UNSLOTH)[0])
    Path(config.run.dir, "hf").mkdir(parents=True)
    with pytest.raises(HarmfulFinding, match="Unsloth .*adapter_layout"):
        check_model(config, "sft")
    with accepting([Harmful.ADAPTER_LAYOUT]):
        check_model(config, "sft")
    assert re.search("warning: .*Unsloth", capsys.readouterr().err)


@pytest.mark.parametrize(
    ("start", "lora"), [("single", {}), ("single", WITH_EXPERTS | {"expert_rank": 4}), ("gate_up_proj", {})]
)
def test_exported_experts_have_one_form_which_the_card_describes(tiny_model, mesh, tmp_path, start, lora):
    base, initial = tiny_model("qwen3_moe"), tmp_path / "tuned"
    make_single_expert_adapter(initial, base) if start == "single" else make_stacked_adapter(initial, base, [start])
    check_model(config_of(initial, lora), "sft")
    run = exported(initial, mesh, tmp_path, lora)
    assert distance(run / "hf", base, run / "adapter") < 1e-6 < 1e-3 < distance(run / "hf", base)
    tensors = load_file(run / "adapter/adapter_model.safetensors")
    forms = {name.partition(".experts.")[2] for name in tensors if ".experts." in name}
    assert forms == {f"{wrapper}lora_{factor}.weight" for wrapper in ("", "base_layer.") for factor in "AB"}
    settings = json.loads((run / "adapter/adapter_config.json").read_text())
    card, largest = (run / "adapter/README.md").read_text(), max(settings["r"], *settings["rank_pattern"].values())
    assert f"--max-lora-rank {8 if largest <= 8 else 16}" in card and (largest > 8) == bool(lora)
    assert '"is_3d_lora_weight": true' in card and "With PEFT 0.22 or later" in card
    assert "--dtype bfloat16" in card, "also after fp32 training: vLLM's LoRA kernels take no float32"


def test_a_card_keeps_the_users_additions_until_it_describes_another_export(qwen2, mesh, tmp_path):
    card = exported(qwen2, mesh, tmp_path) / "adapter/README.md"
    card.write_text(edited := card.read_text() + "\nMy results.\n")
    exported(qwen2, mesh, tmp_path)
    assert card.read_text() == edited
    exported(qwen2, mesh, tmp_path, {"rank": 9})
    assert "--max-lora-rank 16" in card.read_text() and card.with_name("README.md.1.bak").read_text() == edited


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("chat_template.jinja", TEMPLATE),
        ("tokenizer_config.json", json.dumps({"chat_template": TEMPLATE})),
        ("tokenizer_config.json", json.dumps({"chat_template": [{"name": "default", "template": TEMPLATE}]})),
    ],
)
def test_a_run_from_an_adapter_takes_and_exports_its_chat_template(qwen2, tmp_path, file, text):
    base = shutil.copytree(qwen2, tmp_path / "base", ignore=shutil.ignore_patterns("chat_template.*"))
    (make_adapter(adapter := tmp_path / "tuned", base) / file).write_text(text)
    (rows := tmp_path / "rows.jsonl").write_text('{"question": "1+1", "answer": "2"}')
    init.write_config(str(adapter), str(rows), tmp_path / "mine.yaml", gpus=0)
    config = with_models(load_config(tmp_path / "mine.yaml", ["data.chat_template=true"]))
    assert policy_tokenizer(config.model).chat_template == TEMPLATE
    assert policy_files(config, "train").of_model["chat_template.jinja"] == TEMPLATE
    assert policy_tokenizer(config_of(adapter, adapter_processor=False).model).chat_template is None


def test_a_run_from_an_adapter_takes_the_image_settings_that_it_does_not_set(vision_model, tmp_path):
    base = vision_model("idefics3")
    adapter, own = tmp_path / "tuned", json.loads((base / "preprocessor_config.json").read_text())
    adapter.mkdir()
    (adapter / "adapter_config.json").write_text(json.dumps({"base_model_name_or_path": str(base)}))
    changed = {"do_image_splitting": False, "do_normalize": False}
    (adapter / "preprocessor_config.json").write_text(json.dumps(own | changed))
    for takes, expected in ((True, {"do_image_splitting": False}), (False, {})):
        data = {"train": "arithmetic", "images": True, "chat_template": True, "image_processor": {"do_normalize": True}}
        config = with_models(parse_config({"model": {"path": str(adapter), "adapter_processor": takes}, "data": data}))
        assert config.data.image_processor == expected | {"do_normalize": True}


@pytest.mark.parametrize(("rounding", "lowest", "highest"), [("stochastic", 0.9, 1.1), ("nearest", 0.0, 0.5)])
def test_a_bf16_run_from_an_adapter_has_its_small_changes(qwen2, mesh, tmp_path, rounding, lowest, highest):
    base = shutil.copytree(qwen2, tmp_path / "base")
    weights = {name: weight.bfloat16() for name, weight in load_file(base / "model.safetensors").items()}
    save_file(weights, base / "model.safetensors")
    adapter = make_adapter(tmp_path / "tuned", base, lora_alpha=0.003)
    config = config_of(adapter, precision="bf16", merge_rounding=rounding)
    merged = dict(Learner(config, config.recipe, read_hf_config(base), mesh).hf_weights())
    exact = HuggingFaceFiles(base, adapter)
    change, kept = (
        torch.cat([(tensors[name].double() - weights[name].double()).flatten() for name in merged])
        for tensors in (exact, merged)
    )
    assert lowest < kept @ change / (change @ change) < highest
    assert all(torch.equal(merged[name], exact[name].bfloat16()) for name in merged) == (rounding == "nearest")


@pytest.mark.parametrize("on_gpu", [False, True])
@pytest.mark.parametrize(
    ("family", "start"), [("qwen3_moe", "single"), ("moonlight", "own"), ("gpt_oss", "own"), ("nemotron_latent", "own")]
)
def test_an_evaluation_serves_or_merges_each_part_of_an_adapter(
    tiny_model, mesh, tmp_path, monkeypatch, family, start, on_gpu
):
    monkeypatch.setattr("megarl.rollout.engines.adapters.has_gpus", lambda: on_gpu)
    base = tiny_model(family)
    if start == "single":
        adapter = make_single_expert_adapter(tmp_path / "tuned", base)
    else:
        adapter = exported(base, mesh, tmp_path, WITH_EXPERTS) / "adapter"
    config, arch = serving_adapter(config_of(adapter)), architecture(read_hf_config(base))
    config = config.model_copy(update={"rollout": config.rollout.model_copy(update={"lora": "adapters"})})
    tensors = policy_manifest(config, arch)
    sent = dict(stored_policy(config, arch, tensors))
    assert {name: tuple(tensor.shape) for name, tensor in sent.items()} == tensors.shapes
    assert any(".experts." in name for name in tensors.adapted) == on_gpu

    def change(weight):
        return sent[factor_name(weight, "B")] @ sent[factor_name(weight, "A")] if weight in tensors.adapted else 0

    for name, expected in HuggingFaceFiles(base, adapter).tensors(arch):
        added = change(name)
        if on_gpu and name.endswith(".down_proj"):  # gpt-oss has inputs first
            added = change(f"{name}.weight").T
        elif on_gpu and name.endswith(".gate_up_proj"):  # and alternates gate and up
            parts = [change(name.replace("gate_up_proj", f"{part}_proj.weight")) for part in ("gate", "up")]
            added = torch.stack(parts, dim=1).flatten(0, 1).T
        torch.testing.assert_close(sent[name] + added, expected, atol=1e-6, rtol=0)


@pytest.mark.parametrize(("base", "expected"), [("b", ("nearest", False)), (None, ("stochastic", True))])
def test_a_stored_run_from_an_adapter_keeps_its_merge_and_template(base, expected):
    recorded = {"format_version": 5, "model": {"path": "a", "base": base, "precision": "bf16"}, "data": {"train": "x"}}
    model = parse_config(recorded).model
    assert (model.merge_rounding, model.adapter_processor) == expected


def test_an_adapter_of_another_model_is_refused(qwen2, qwen3, tmp_path):
    with pytest.raises(UserError, match=r"changes model.layers.4.* check model.base"):
        check_model(config_of(make_adapter(tmp_path, qwen3), base=str(qwen2)), "train")


def test_a_base_model_of_the_hub_is_named_by_id_and_commit(qwen2, hub, mesh, tmp_path):
    commit = hub.push("models/org/tiny", qwen2)
    run = exported("org/tiny", mesh, tmp_path)
    settings = json.loads((run / "adapter/adapter_config.json").read_text())
    assert (settings["base_model_name_or_path"], settings["revision"]) == ("org/tiny", commit)
    elsewhere = f"/another/cache/models--org--tiny/snapshots/{commit}"  # as earlier releases wrote it
    for adapter in (run / "adapter", make_adapter(tmp_path / "old", qwen2, base_model_name_or_path=elsewhere)):
        assert published_name(str(base_folder(adapter))) == ("org/tiny", commit)


@pytest.mark.full
@pytest.mark.processes
def test_peft_reads_every_familys_adapter_and_merges_its_own_as_megarl_does(
    request, tiny_model, vision_model, qwen2, mesh, tmp_path
):
    if not (libraries := Path(sys.prefix, "trl")).joinpath("peft").is_dir():
        (pytest.fail if request.config.getoption("require_programs") else pytest.skip)("needs PEFT: make trl")
    models = {name: tiny_model(name) for name in FAMILIES} | {
        name: vision_model(name) for name in ("idefics3", "qwen3_vl", "qwen2_5_vl", "qwen3_vl_moe")
    }
    models["stacked"] = make_adapter(tmp_path / "tuned", qwen2)
    of_experts = {f"{name} experts": models[name] for name in (*families_with(experts=True), "qwen3_vl_moe")}
    runs = [exported(model, mesh, tmp_path / name) for name, model in models.items()]
    runs += [exported(model, mesh, tmp_path / name, WITH_EXPERTS) for name, model in of_experts.items()]
    runs.append(exported(tmp_path / "gpt_oss experts/adapter", mesh, tmp_path / "stacked experts", WITH_EXPERTS))
    runs += [exported(model, mesh, tmp_path / f"{name} tokens", {"tokens": [3, 7]}) for name, model in models.items()]
    runs.append(exported(tmp_path / "qwen2 tokens/adapter", mesh, tmp_path / "more tokens", {"tokens": [7, 9]}))
    runs.append(exported(models["glm4_moe"], mesh, tmp_path / "only experts", {"targets": ["experts"]}))
    for name in families_with(experts=True):
        initial = make_single_expert_adapter(tmp_path / f"{name} single", models[name])
        runs.append(exported(initial, mesh, tmp_path / f"{name} from single experts"))
    path = os.pathsep.join([str(libraries), os.environ.get("PYTHONPATH", "")])
    offline = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "PYTHONPATH": path}
    command = [
        sys.executable,
        Path(__file__).with_name("peft_logits.py"),
        tmp_path,
        qwen2,
        models["deepseek_v3"],
        *runs,
    ]
    done = subprocess.run(command, env=os.environ | offline, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr[-4000:]
    print(differences := json.loads((tmp_path / "differences.json").read_text()))
    assert [run.name for run in runs if not differences[run.name] < 1e-4] == []
    assert distance(tmp_path / "merged", qwen2, tmp_path / "made") < 1e-6
    for name in ("both", "down"):
        assert distance(tmp_path / f"{name} merged", models["deepseek_v3"], tmp_path / name) < 1e-6


@pytest.mark.full
@pytest.mark.processes
def test_a_run_from_an_adapter_names_its_reference_and_resumes_converts_and_evaluates(qwen2, mesh, tmp_path):
    initial, run = make_adapter(tmp_path / "tuned", qwen2), tmp_path / "run"
    sections = {
        "learner": {"lora": {"rank": 2, "targets": ["q_proj", "up_proj"]}},
        "rollout": {"max_response_tokens": 8},
    }
    sections |= {"recipe": {"name": "reinforce", "kl_coef": 0.1}, "eval": {"temperature": 0.0, "samples_per_prompt": 1}}
    config = write_config(tmp_path, initial, 1, **sections)
    done = train(config, run)
    assert "the KL refers to the model with this adapter" in done.stdout + done.stderr
    assert abs(metrics_of(run)[-1]["policy/kl_k3"]) < 1e-8
    train(config, run, "run.steps=2", "run.export=true", "--resume")
    convert("to-hf", run, tmp_path / "converted", None, mesh)
    assert distance(tmp_path / "converted", run / "hf") < 1e-6 < distance(run / "hf", qwen2, initial)
    assert (tmp_path / "converted/README.md").read_text() == (run / "hf/README.md").read_text()
    train(run / "config.yaml", tmp_path / "eval", f"model.path={run / 'adapter'}", command="eval")
    responses = [row["response"] for row in rows_of(tmp_path / "eval/problems.jsonl") if row["sample"] == 0]
    assert responses == [row["response"] for row in rows_of(run / "samples/eval_000002.jsonl")]
    make_adapter(initial, qwen2, seed=1)
    assert "adapter_model.safetensors has changed" in megarl("train", config, run, "run.steps=3", "--resume").stderr
    with pytest.raises(UserError, match="on top of the adapter .* gone or has changed"):
        convert("to-hf", run, tmp_path / "other", None, mesh)
