"""Whole runs with images: sft, and an environment whose tool returns them."""

import json

import PIL.Image
import pytest
import torch
from pictures import write_rows
from small_runs import metrics_of, rows_of, write_config
from vision_models import picture, with_pictures
from whole_runs import megarl, train

pytestmark = [pytest.mark.processes, pytest.mark.full]

ZOOMING = """
import asyncio, zlib

def zoom(image, words):
    left = zlib.crc32(words.encode()) % 4
    return image.open().crop((left, 0, left + 6, 6))

async def play(episode):
    words = await episode.generate(max_tokens=3)
    forks = [episode.fork() for _ in episode.columns["images"]]
    for fork, image in zip(forks, episode.columns["images"]):
        fork.reply([{"role": "tool", "content": [zoom(image, words), "1"]}])
    said = await asyncio.gather(*(fork.generate(max_tokens=3) for fork in forks))
    return float(zlib.crc32("".join([words, *said]).encode()) % 2)
"""


@pytest.fixture
def data(tmp_path):
    rows = with_pictures([{"question": f"{i}+1=", "answer": f"{i + 1}"} for i in range(6)], tmp_path)
    usual = {"images": True, "chat_template": True, "max_prompt_tokens": 100, "image_cache": str(tmp_path / "cache")}
    return usual | {"train": write_rows(tmp_path / "rows.jsonl", *rows)}


def loss_by_transformers(folder, rows, pictures):
    from transformers import AutoModelForImageTextToText, AutoTokenizer, Idefics3ImageProcessorPil, Idefics3Processor

    model, tokenizer = AutoModelForImageTextToText.from_pretrained(folder), AutoTokenizer.from_pretrained(folder)
    processor = Idefics3Processor(Idefics3ImageProcessorPil.from_pretrained(folder), tokenizer, image_seq_len=4)
    losses = []
    for row in rows:
        images = [PIL.Image.open(pictures / name) for name in row["images"]]
        text = f";{'<image>' * len(images)}{row['question']}<eos>~{row['answer']}<eos>"
        inputs = processor(text=[text], images=[images] if images else None, return_tensors="pt")
        with torch.no_grad():
            logits = model(**inputs).logits[0, -3:-1]
        losses.append(torch.nn.functional.cross_entropy(logits, inputs["input_ids"][0, -2:]))
    return torch.stack(losses).mean().item()


def test_sft_has_the_loss_of_transformers_before_and_after(vision_model, data, tmp_path):
    model, run = vision_model("idefics3"), tmp_path / "run"
    config = write_config(tmp_path, model, 3, data=data | {"validation": data["train"]})
    train(config, run, "run.export=true", command="sft")
    rows, losses = rows_of(tmp_path / "rows.jsonl"), rows_of(run / "metrics.jsonl")
    before, after = (loss_by_transformers(folder, rows, tmp_path) for folder in (model, run / "hf"))
    assert losses[0]["validation/loss"] == pytest.approx(before, abs=2e-5)
    assert losses[1]["optim/loss"] == pytest.approx(before, abs=2e-5)
    assert losses[-1]["validation/loss"] == pytest.approx(after, abs=2e-5) and after < before


def test_engine_and_learner_agree_on_a_tools_images_and_a_resume_needs_the_same_rows(vision_model, data, tmp_path):
    (tmp_path / "zooming.py").write_text(ZOOMING)
    sections = {"environment": {"name": "zooming:play", "workers": 1}, "rollout": {"max_response_tokens": 200}}
    config = write_config(
        tmp_path, vision_model("idefics3"), 2, data=data | {"eval": data["train"], "decontaminate": False}, **sections
    )
    train(config, run := tmp_path / "run", folder=tmp_path)
    steps = [row for row in metrics_of(run) if row["step"]]
    assert len(steps) == 2 and all(row["mismatch/mean"] < 1e-5 and row["optim/grad_norm"] > 0 for row in steps)
    for name in ("step_000002", "eval_000002"):
        samples = rows_of(run / f"samples/{name}.jsonl")
        assert {len(sample.get("images", ())) for sample in samples} == {0, 1, 2}
        for sample in samples:
            assert sample["status"] != "error", sample["reason"]
            assert json.dumps(sample["turns"]).count('"width": 6') == len(sample.get("images", ()))
    picture(tmp_path, 0).write_bytes(picture(tmp_path, 3).read_bytes())
    refused = megarl("train", config, run, "run.steps=3", "--resume", folder=tmp_path)
    assert refused.returncode and "has changed since" in refused.stderr
