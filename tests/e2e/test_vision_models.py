"""Models that take images, through the commands. Generated configs compare whole runs with the oracle."""

import json
import random
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from pictures import write_rows
from safetensors.torch import load_file, save_file
from small_runs import metrics_of, rows_of, write_config
from transformers import AutoModelForImageTextToText
from vision_models import TEXT_MODEL, make_vision_model, with_pictures
from whole_runs import megarl, train

from megarl.config import load_config
from megarl.learner.conversion.convert import convert
from megarl.loop.preflight.model import check_model, check_reference
from megarl.types import UserError

ROOT = Path(__file__).parents[2]
IMAGES = ["data.images=true", "data.chat_template=true"]
NEW_WRAPPERS = ("idefics3", "qwen3_vl")
SWAP = """
import dataclasses, os
if os.environ.get("MEGARL_PROCESS", "").startswith("engine"):
    from megarl.rollout.engines.vllm_images import ImageInputs
    from megarl.config import DataConfig
    from megarl.data.images import ImageStore
    from pathlib import Path
    one, other = (ImageStore(DataConfig(train="none")).reference(name, Path(FOLDER)) for name in ("2.png", "7.png"))
    call, swapped = ImageInputs.__call__, {(one,): (other,), (other,): (one,)}
    ImageInputs.__call__ = lambda self, asked: call(self, dataclasses.replace(asked, images=swapped[asked.images]))
"""
VLLM = """
import sys, PIL.Image, vllm
llm = vllm.LLM(sys.argv[1], enforce_eager=True, max_model_len=256, kv_cache_memory_bytes=2**28, dtype="bfloat16",
               limit_mm_per_prompt={"video": 0})
chat = [{"role": "user", "content": [{"type": "image_pil", "image_pil": PIL.Image.open(sys.argv[2])}]}]
print("tokens:", len(llm.chat(chat, vllm.SamplingParams(max_tokens=3, ignore_eos=True))[0].outputs[0].token_ids))
"""


def without_a_tensor(model):
    tensors = {name: one.clone() for name, one in load_file(model / "model.safetensors").items()}
    del tensors["model.visual.merger.norm.bias"]
    save_file(tensors, model / "model.safetensors")


def with_chunked_mrope(model):
    (file := model / "config.json").write_text(file.read_text().replace('interleaved": true', 'interleaved": false'))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("damage", "setting", "words"),
    [
        (without_a_tensor, "run.seed=0", "encoder's model.visual.merger.norm.bias are missing"),
        (with_chunked_mrope, "run.seed=0", "images need mrope_interleaved=true"),
        (lambda model: None, "learner.packing=false", "images need packed micro-batches; use true"),
    ],
)
def test_what_cannot_take_images_is_refused(damage, setting, words, vision_model, tmp_path):
    shutil.copytree(vision_model("qwen3_vl"), tmp_path / "model")
    damage(tmp_path / "model")
    with pytest.raises(UserError, match=words):
        check_model(load_config("quickstart", [f"model.path={tmp_path / 'model'}", *IMAGES, setting]), "sft")


@pytest.mark.full
def test_a_reference_must_turn_images_into_the_same_tokens(vision_model, tmp_path):
    other = make_vision_model(tmp_path / "other", "idefics3", splits=False)
    models = [f"model.path={vision_model('idefics3')}", f"model.reference={other}", "run.track_kl=true"]
    with pytest.raises(UserError, match="tokenizes images differently from the policy"):
        check_reference(load_config("quickstart", [*models, *IMAGES]))


@pytest.mark.full
@pytest.mark.parametrize("model_type", NEW_WRAPPERS)
def test_a_conversion_and_back_is_bit_exact(model_type, vision_model, mesh, tmp_path):
    convert("to-megatron", source := vision_model(model_type), tmp_path / "checkpoint", None, mesh, certify=True)
    convert("to-hf", tmp_path / "checkpoint", tmp_path / "out", None, mesh, certify=True)
    before, after = (load_file(folder / "model.safetensors") for folder in (source, tmp_path / "out"))
    assert before.keys() == after.keys() and all(torch.equal(before[name], after[name]) for name in before)


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize("model_type", NEW_WRAPPERS)
def test_without_images_engine_learner_and_transformers_agree_on_the_text_model(model_type, vision_model):
    command = [sys.executable, "-m", "megarl", "diff", vision_model(model_type), "--tokens", "24", "--prompt", "1+1="]
    done = subprocess.run([*map(str, command), "--precision", "fp32"], capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stdout + done.stderr[-3000:]


@pytest.fixture
def config_for(vision_model, with_torchvision, tmp_path):
    def write(model_type):
        rows = with_pictures([{"question": f"{i}+1=", "answer": f"{i + 1}"} for i in range(6)], tmp_path)
        data = {"images": True, "chat_template": True, "max_prompt_tokens": 100}
        data["train"] = data["eval"] = write_rows(tmp_path / "rows.jsonl", *rows)
        sections = {"data": data, "recipe": "reinforce", "rollout": {"max_response_tokens": 6}}
        return write_config(tmp_path, vision_model(model_type), 1, **sections)

    return write


@pytest.mark.full
@pytest.mark.processes
def test_a_rehearsal_passes(config_for, tmp_path):
    done = train(config_for("qwen3_vl"), tmp_path / "run", "data.decontaminate=false", command="rehearse")
    assert done.stdout.endswith("rehearsal passed.\n")


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize("model_type", TEXT_MODEL)
def test_transformers_and_plain_vllm_load_an_export_with_its_encoder(model_type, vision_model, config_for, tmp_path):
    config, source = config_for(model_type), vision_model(model_type)
    train(config, tmp_path / "run", "run.export=true", "data.decontaminate=false", command="sft")
    trained, report = AutoModelForImageTextToText.from_pretrained(
        export := tmp_path / "run/hf", output_loading_info=True
    )
    assert not any(report.values()), report
    for name, first in AutoModelForImageTextToText.from_pretrained(source).model.named_children():
        pairs = zip(first.parameters(), trained.model.get_submodule(name).parameters(), strict=True)
        assert all(torch.equal(*pair) for pair in pairs) == (name not in ("language_model", "text_model")), name
    (tmp_path / "plain.py").write_text(VLLM)
    command = ["env", "VLLM_ENABLE_V1_MULTIPROCESSING=0", "TORCH_COMPILE_DISABLE=1", sys.executable, "plain.py", export]
    done = subprocess.run([*command, "picture_0.png"], cwd=tmp_path, capture_output=True, text=True, timeout=600)
    assert "tokens: 3" in done.stdout, done.stderr[-3000:]


@pytest.mark.full
@pytest.mark.processes
def test_on_smolvlms_weights_the_log_prob_check_catches_an_engine_that_swaps_images(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    from examples.counting.pictures import draw

    rows = [{"question": "How many circles are there?", "answer": str(n), "image": f"{n}.png"} for n in (2, 7)]
    for row in rows:
        draw(int(row["answer"]), random.Random(0)).save(tmp_path / row["image"])
    given = [f"data.train={write_rows(tmp_path / 'rows.jsonl', *rows)}", "data.eval=null", "run.steps=1"]
    given += ["schedule.prompts_per_step=2", "schedule.samples_per_prompt=4", "run.export=false"]
    given += ["run.checkpoint_every=0", "rollout.max_response_tokens=8"]
    given += ["rollout.max_logprob_difference=0.1"]  # bf16's, the usual precision
    config = ROOT / "examples/counting/rl.yaml"
    train(config, tmp_path / "sound", *given, folder=ROOT, seconds=900)
    assert metrics_of(tmp_path / "sound")[-1]["mismatch/probe"] < 1e-4
    (tmp_path / "swap.py").write_text(SWAP.replace("FOLDER", json.dumps(str(tmp_path))))
    hook = {"MEGARL_TEST_HOOK": str(tmp_path / "swap.py")}
    done = megarl("train", config, tmp_path / "swapped", *given, folder=ROOT, variables=hook, seconds=900)
    print(done.stderr)
    assert done.returncode and "rollout engine 0" in done.stderr and "differ from the learner's" in done.stderr
    recorded = tmp_path / "swapped/metrics.jsonl"
    assert not recorded.exists() or not rows_of(recorded), "it has learned from those samples"
