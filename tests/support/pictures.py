"""Image files, and model folders that have only a tokenizer and an image processor."""

import io
import json

import numpy as np
import PIL.Image
from chat_templates import TEMPLATES, tokenizer_for
from odd_tokenizers import SPECIAL, byte_level
from tiny_models import SHAPE

from megarl.types import data_url

QWEN_IMAGE = "<|vision_start|><|image_pad|><|vision_end|>"
_PARTS = "{% for p in c %}{{ p.text if p.type == 'text' else 'IMAGE' }}{% endfor %}"
# Reads a content only as a list of parts, as SmolVLM's first templates do.
ONLY_PARTS = (
    "<|im_start|>{% for m in messages %}{{ m.role | capitalize }}: {% set c = m.content %}"
    "{% for p in c %}{% if p.type == 'text' %}{{ p.text }}{% elif p.type == 'image' %}<image>{% endif %}{% endfor %}"
    "<|im_end|>\n{% endfor %}{% if add_generation_prompt %}Assistant: {% endif %}"
)


def seeing(template):
    """Return one of TEMPLATES, changed to write image parts as Qwen's do."""
    return (
        "{% set seen = namespace(all=[]) %}{% for m in messages %}{% set c = m.content %}{% set text %}"
        "{% if c is string %}{{ c }}{% else %}" + _PARTS.replace("IMAGE", QWEN_IMAGE) + "{% endif %}{% endset %}"
        "{% set seen.all = seen.all + [dict(m, content=text)] %}{% endfor %}{% set messages = seen.all %}" + template
    )


def with_patches(folder, family="qwen2_5", template=None):
    """Save a Qwen processor that makes a token of 8 x 8 pixels, and a tokenizer with that family's template."""
    tokenizer = tokenizer_for(seeing(TEMPLATES[family]))
    tokenizer.chat_template = template or tokenizer.chat_template
    tokenizer.save_pretrained(folder)
    keys = {"model_type": "qwen3_vl", "image_token_id": tokenizer.convert_tokens_to_ids("<|image_pad|>")}
    keys["text_config"] = SHAPE | {"model_type": "qwen3_vl_text", "head_dim": 32, "eos_token_id": None}
    size = {"shortest_edge": 256, "longest_edge": 4096}
    (folder / "config.json").write_text(json.dumps(keys))
    (folder / "preprocessor_config.json").write_text(json.dumps({"patch_size": 4, "merge_size": 2, "size": size}))
    return folder


def with_tiles(folder):
    """Save a SmolVLM processor that makes 4 tokens of a tile of 16 x 16 pixels."""
    grid = [f"<row_{i}_col_{j}>" for i in range(1, 7) for j in range(1, 7)]
    own = ("<image>", "<fake_token_around_image>", "<global-img>", "<end_of_utterance>", *grid)
    tokenizer = byte_level(ONLY_PARTS, special=(*SPECIAL, *own))
    tokenizer.save_pretrained(folder)
    keys = {"model_type": "idefics3", "image_token_id": tokenizer.convert_tokens_to_ids("<image>"), "scale_factor": 2}
    sizes = {"size": {"longest_edge": 48}, "max_image_size": {"longest_edge": 16}}
    (folder / "config.json").write_text(json.dumps(keys | {"vision_config": {"image_size": 16, "patch_size": 4}}))
    (folder / "preprocessor_config.json").write_text(json.dumps(sizes))
    return folder


def pixels(seed, width=24, height=16, mode="RGB"):
    noise = np.random.default_rng(seed).integers(0, 256, (height, width, 4), np.uint8)
    return PIL.Image.fromarray(noise).convert(mode)


def encoded(image, kind="PNG", **options):
    image.save(file := io.BytesIO(), kind, **options)
    return file.getvalue()


def png(seed, width=24, height=16):
    return encoded(pixels(seed, width, height))


def url_part(content):
    return {"type": "image_url", "image_url": {"url": data_url(content)}}


def write_rows(path, *rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)
