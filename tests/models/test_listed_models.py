"""Every model of docs/models.md works with its published keys, tensor names, dtypes and tokenizer files."""

import json
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import chdir
from pathlib import Path

import pytest
import torch
from listed_folders import write_listed
from listed_models import LISTED
from safetensors.torch import load_file, save_file
from tokenizers import Regex, Tokenizer, pre_tokenizers

from megarl.config import parse_config
from megarl.data.chat.tiktoken_model import convert_tokenizer
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.loop.preflight.model import check_model
from megarl.models.family import FAMILIES, architecture, read_hf_config
from megarl.models.storage.dequantize import dequantize
from megarl.models.storage.hugging_face import HuggingFaceFiles, copy_model_files, save_hf_model
from megarl.models.vision import check_encoder
from megarl.models.weights import manifest
from megarl.models.wrappers import WRAPPERS
from megarl.planner.parameters import parameters
from megarl.rollout.engines.messages import Request, Sampling
from megarl.rollout.engines.pool import RolloutPool
from megarl.types import UserError

TEXT = "Put the 12 pins in\nthe box, é"
QUICK = ("DeepSeek-R1-Distill-Llama-8B", "Mistral-Nemo", "Kimi-K2-BF16", "gpt-oss-20b-bf16", "Llama-3.1-405B-FP8")
NEED_GPUS = ("Qwen3.8-Flash-Next", "Qwen4-35B-A3B")  # for their engines


def following_advice(folder, precision, command="train"):
    """Return the folder that passes a run's checks after the commands that its errors name."""
    for _ in range(3):
        model = {"path": str(folder), "precision": precision}
        lengths = {"data": {"train": "arithmetic", "max_prompt_tokens": 64}, "rollout": {"max_response_tokens": 64}}
        try:
            check_model(parse_config({"model": model} | lengths), command)
            return folder
        except UserError as error:
            if not (advice := re.search(r"`megarl convert (.+?)`", str(error))):
                raise
        advised, *paths = shlex.split(advice[1])
        {"dequantize": dequantize, "tokenizer": convert_tokenizer}[advised](*map(Path, paths))
        folder = Path(paths[-1]).absolute()
    raise AssertionError(f"the advice goes in a circle: {advice[1]}")


@pytest.fixture
def listed(name, tmp_path):
    """A folder that megarl takes, and the values of its tensors."""
    values = write_listed(LISTED[name], tmp_path / name)
    with chdir(tmp_path):
        return following_advice(
            tmp_path / name, LISTED[name].served_in, "sft" if name in NEED_GPUS else "train"
        ), values


def test_every_model_type_of_the_manual_has_a_row():
    paragraphs = (Path(__file__).parents[2] / "docs/models.md").read_text().split("\n\n")
    table = next(paragraph for paragraph in paragraphs if paragraph.startswith("| `model_type`"))
    named = set(re.findall(r"`(\w+)`", " ".join(line.split("|")[1] for line in table.splitlines()[2:]))) - {"_text"}
    assert named == {row.keys["model_type"] for row in LISTED.values()}
    assert {
        kind for kind in (*FAMILIES, *WRAPPERS) if not re.fullmatch("(qwen3_5.*|qwen4_exp|gemma4)_text", kind)
    } <= named


@pytest.mark.parametrize("name", LISTED)
def test_the_config_at_full_size_has_the_published_number_of_parameters(name, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(LISTED[name].keys))
    arch = architecture(read_hf_config(tmp_path, dequantized=True))
    assert parameters(arch).all / 1e9 == pytest.approx(LISTED[name].billions, rel=4e-3)


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.full] * (name not in QUICK)) for name in LISTED]
)
def test_the_advice_leads_to_a_model_whose_tokenizer_keeps_the_text(name, listed):
    tokenizer = load_tokenizer(listed[0])
    tokens = tokenizer.encode(TEXT, add_special_tokens=False)
    assert tokenizer.decode(tokens) == TEXT and tokenizer.eos_token == "</s>"
    assert [tokenizer.convert_ids_to_tokens(i)[1:] for i in tokens].count("the") == 1, "with its space"
    assert tokenizer.apply_chat_template([{"role": "user", "content": "in"}], tokenize=False) == "in<end>"


@pytest.mark.full
@pytest.mark.parametrize("name", LISTED)
def test_it_converts_both_ways(name, listed, mesh, tmp_path):
    from megarl.learner.conversion.convert import certificate_of, convert

    (folder, values), there, back = listed, tmp_path / "megatron", tmp_path / "back"
    convert("to-megatron", folder, there, "fp32" if LISTED[name].dtype == "float16" else None, mesh, certify=True)
    convert("to-hf", there, back, None, mesh, certify=True)
    for out in (there, back):
        assert json.loads(certificate_of(out).read_text())["logprobs_against_transformers"]["tokens"]
    found = load_file(back / "model.safetensors")
    if (arch := architecture(read_hf_config(back))).stacks_experts and not LISTED[name].stacked:
        files, found = HuggingFaceFiles(back), {n: t for n, t in found.items() if not re.match(r"model.*\.experts", n)}
        found |= {n.replace("model.", "model.language_model."): t for n, t in files.tensors(arch) if ".experts." in n}
    dropped = ("inv_freq", "lm_head.weight") if arch.tied_embeddings else ("inv_freq",)
    if shared := LISTED[name].keys.get("text_config", {}).get("num_kv_shared_layers") and (4, 5):
        dropped += tuple(f".{i}.self_attn.{part}.weight" for i in shared for part in ("k_proj", "v_proj", "k_norm"))
    assert found.keys() == {n for n in values if not n.endswith(dropped)}
    assert [n for n, tensor in found.items() if not torch.equal(tensor.double(), values[n].double())] == []


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize("name", [name for name in LISTED if name not in NEED_GPUS])
def test_engine_learner_and_transformers_agree_on_it(name, listed, without_torchvision):
    options = ["--prompt", TEXT, "--tokens", "24", "--precision", LISTED[name].served_in]
    command = [sys.executable, "-m", "megarl.cli", "diff", str(listed[0]), *options]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0 and "no part of the learner's model differs" in done.stdout, done.stdout + done.stderr


@pytest.mark.parametrize("name", ["DeepSeek-R1-Distill-Llama-8B"])
def test_transformers_reads_the_copy_of_a_misnamed_tokenizer_as_megarl_does(listed, tmp_path):
    from transformers import AutoTokenizer

    copy_model_files(listed[0], tmp_path / "export")
    source, export = (AutoTokenizer.from_pretrained(f).encode(TEXT) for f in (listed[0], tmp_path / "export"))
    assert export == Tokenizer.from_file(str(listed[0] / "tokenizer.json")).encode(TEXT).ids
    assert source != export, "transformers reads it now, and needs no correction"


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize("name", ["DeepSeek-R1-Distill-Llama-8B"])
def test_engines_find_stop_strings_with_a_misnamed_tokenizer(listed, tmp_path):
    config = parse_config({"model": {"path": str(listed[0])}, "data": {"train": "arithmetic"}})
    arch, tokenizer = architecture(read_hf_config(listed[0])), load_tokenizer(listed[0])
    sampling = Sampling(1.0, 1.0, 0, 200, stop=(" ", "\n"), ignore_eos=True)
    with RolloutPool(config, tmp_path, manifest(arch)) as pool:
        pool.update_weights(HuggingFaceFiles(listed[0]).tensors(arch), version=0)
        responses = pool.run(pool.generate([Request([5], seed) for seed in range(8)], sampling))
    assert not any(re.search("[ \n]", tokenizer.decode(one.token_ids[:-1])) for one in responses)
    assert any(one.finish_reason == "stop" for one in responses)


@pytest.mark.full
@pytest.mark.parametrize("name", ["Mistral-Nemo"])
def test_text_is_split_as_tekken_json_says_whatever_regex_tokenizer_json_has(listed):
    import mistral_common
    from mistral_common.tokens.tokenizers.tekken import Tekkenizer
    from transformers.integrations.mistral import convert_tekken_tokenizer

    folder, text = listed[0], "'The' camelCase 12"
    tekken = shutil.copy(Path(mistral_common.__file__).parent / "data/tekken_240718.json", folder / "tekken.json")
    converted = convert_tekken_tokenizer(str(tekken)).backend_tokenizer
    converted.pre_tokenizer[0] = pre_tokenizers.Split(Regex(r"(?i:'t)|[^\p{L}\p{N}]?\p{L}+|\p{N}|\s+|."), "isolated")
    converted.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps({"eos_token": "</s>"}))
    expected = Tekkenizer.from_file(tekken).encode(text, bos=False, eos=False)
    assert converted.encode(text, add_special_tokens=False).ids != expected
    assert load_tokenizer(folder).encode(text, add_special_tokens=False) == expected


@pytest.mark.parametrize("name", ["Qwen3.5-4B"])
def test_an_encoder_that_was_saved_inside_the_decoder_is_found_and_exported_in_its_place(listed, tmp_path):
    folder, values = listed
    misplaced = {n.replace("model.visual.", "model.language_model.visual."): tensor for n, tensor in values.items()}
    save_file(misplaced, folder / "model.safetensors")
    arch, files = architecture(read_hf_config(folder)), HuggingFaceFiles(folder)
    files.check_names(arch, folder)
    check_encoder(folder)
    save_hf_model(tmp_path / "export", folder, files.tensors(arch))
    assert load_file(tmp_path / "export/model.safetensors").keys() == values.keys() != misplaced.keys()


def test_a_text_model_that_still_names_its_multimodal_class_is_a_causal_lm(tmp_path):
    keys = LISTED["Qwen3.6-35B-A3B"].keys
    (tmp_path / "config.json").write_text(json.dumps(keys["text_config"] | {"architectures": keys["architectures"]}))
    assert read_hf_config(tmp_path).architectures == ["Qwen3_5MoeForCausalLM"]
