"""Tiny models that take images, with their processors, and pictures for them."""

import json
import os
import sys
from pathlib import Path

import numpy as np
from model_families import WITH_IMAGES
from multimodal import PROCESSOR, wrap
from tiny_models import make_model

TORCHVISION = os.pathsep.join([str(Path(__file__).parent / "with_torchvision"), str(Path(sys.prefix, "torchvision"))])
if not Path(sys.prefix, "torchvision").exists():  # the current stack has it among its own packages
    TORCHVISION = str(Path(sys.prefix, "torchvision"))
TEXT_MODEL = {whole: text for text, whole in WITH_IMAGES.items()}
SIZES = [(16, 16), (24, 9), (10, 30)]  # width and height: 3 or 4 tokens for Qwen, 3 to 5 tiles of 4 for SmolVLM
CHAT = (
    "{% for m in messages %}{{ {'system': 'x', 'user': ';', 'assistant': '~', 'tool': '='}[m.role] }}"
    "{% if m.content is string %}{{ m.content }}{% else %}{% for part in m.content %}"
    "{% if part.type == 'image' %}IMAGE{% else %}{{ part.text }}{% endif %}{% endfor %}{% endif %}<eos>"
    "{% endfor %}{% if add_generation_prompt %}~{% if think %}x{% endif %}{% endif %}"
)
QWEN_TOKENS = {
    "vision_start_token_id": "<|vision_start|>",
    "image_token_id": "<|image_pad|>",
    "vision_end_token_id": "<|vision_end|>",
    "video_token_id": "<|video_pad|>",
}
TILE_TOKENS = ["<fake_token_around_image>", "<image>", "<global-img>", "<end_of_utterance>"]
TILE_TOKENS += [f"<row_{row}_col_{column}>" for row in (1, 2) for column in (1, 2)]
NORMALISED = {"image_mean": [0.5] * 3, "image_std": [0.5] * 3}
PATCHES = NORMALISED | {"patch_size": 4, "merge_size": 2, "temporal_patch_size": 2}
PATCHES |= {"size": {"shortest_edge": 64, "longest_edge": 1024}}
TILES = NORMALISED | {"max_image_size": {"longest_edge": 16}, "size": {"longest_edge": 32}}
TILES |= {"image_processor_type": "Idefics3ImageProcessor", "processor_class": "Idefics3Processor"}


def make_vision_model(folder, model_type, seed=0, splits=True, **changes):
    """`splits`: whether SmolVLM's processor cuts images into tiles."""
    from transformers import AutoTokenizer

    if model_type == "qwen3_vl_moe":  # experts that aren't square show whether they are transposed
        changes = {"moe_intermediate_size": 32} | changes
    tokenizer = AutoTokenizer.from_pretrained(make_model(folder, TEXT_MODEL[model_type], seed, **changes))
    wrap(folder, model_type)
    if model_type == "idefics3":
        tokenizer.add_tokens(["\n"])
        tokenizer.add_tokens(TILE_TOKENS, special_tokens=True)
        named, placeholder = {"image_token_id": "<image>"}, "<image>"
        files = {
            PROCESSOR: TILES | {"do_image_splitting": splits},
            "processor_config.json": {"image_seq_len": 4, "processor_class": "Idefics3Processor"},
        }
    else:
        tokenizer.add_tokens([*QWEN_TOKENS.values()], special_tokens=True)
        named, placeholder = QWEN_TOKENS, "<|vision_start|><|image_pad|><|vision_end|>"
        whole, video = ("Qwen2_5_VL", "Qwen2VL") if model_type == "qwen2_5_vl" else ("Qwen3VL", "Qwen3VL")
        patches = PATCHES | {"processor_class": f"{whole}Processor"}
        files = {
            PROCESSOR: patches | {"image_processor_type": "Qwen2VLImageProcessorFast"},
            "video_preprocessor_config.json": patches | {"video_processor_type": f"{video}VideoProcessor"},
        }
    ids = {key: tokenizer.convert_tokens_to_ids(token) for key, token in named.items()}
    files["config.json"] = json.loads((folder / "config.json").read_text()) | ids
    for name, keys in files.items():
        (folder / name).write_text(json.dumps(keys, indent=2))
    tokenizer.chat_template = CHAT.replace("IMAGE", placeholder)
    tokenizer.save_pretrained(folder)
    return folder


def picture(folder, number):
    """A PNG file of noise, of one of SIZES."""
    import PIL.Image

    (width, height), file = SIZES[number % len(SIZES)], Path(folder, f"picture_{number}.png")
    if not file.exists():
        PIL.Image.fromarray(np.random.default_rng(number).integers(256, size=(height, width, 3), dtype="u1")).save(file)
    return file


def with_pictures(rows, folder):
    """The rows with one, two or no images, in turn."""
    counts = ((i + 1) % 3 for i in range(len(rows)))
    numbers = [range(i, i + 2 * count, 2) for i, count in enumerate(counts)]
    return [row | {"images": [str(picture(folder, i)) for i in own]} for row, own in zip(rows, numbers, strict=True)]
