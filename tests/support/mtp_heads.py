"""Gives a tiny model a whole MTP head, under the published names. transformers saves none."""

import json
import re

import torch
from safetensors.torch import load_file, save_file

WITH_HEAD = ("deepseek_v3", "glm4_moe", "glm4_moe_lite", "qwen3_5_text", "qwen3_5_moe_text")
LAYER = re.compile(r"model\.(?:language_model\.)?layers\.(\d+)\.(.+)")


def add_head(folder, sharpness=3.0):
    """The policy is changed so that its last token mostly decides the next. So does the head's, which is its last layer
    behind a projection of that token's embedding: it drafts well, but not always right.

    `sharpness`: the standard deviation of the logits.
    """
    tensors = {name: one.clone() for name, one in load_file(folder / "model.safetensors").items()}
    keys = json.loads((folder / "config.json").read_text())
    text, is_qwen = keys.get("text_config", keys), "qwen" in keys["model_type"]
    layers, hidden, generator = text["num_hidden_layers"], text["hidden_size"], torch.Generator().manual_seed(0)
    (embedding,) = (name for name in tensors if name.endswith("embed_tokens.weight"))
    tensors[embedding] *= 8 / tensors[embedding].std()
    tensors["lm_head.weight"] = torch.randn(tensors[embedding].shape, generator=generator) * sharpness / hidden**0.5
    keys["tie_word_embeddings"] = text["tie_word_embeddings"] = False
    text["mtp_num_hidden_layers" if is_qwen else "num_nextn_predict_layers"] = 1

    head, layer = ("mtp.", "mtp.layers.0.") if is_qwen else (f"model.layers.{layers}.",) * 2
    tensors = {name: one for name, one in tensors.items() if not name.startswith(head)}
    for found in filter(None, map(LAYER.fullmatch, list(tensors))):
        if int(found[1]) == layers - 1:
            tensors[layer + found[2]] = tensors[found[0]].clone()
    norms = (
        ("pre_fc_norm_embedding", "pre_fc_norm_hidden", "norm") if is_qwen else ("enorm", "hnorm", "shared_head.norm")
    )
    tensors |= {f"{head}{norm}.weight": torch.full((hidden,), 0.0 if is_qwen else 1.0) for norm in norms}
    tensors[f"{head}{'fc' if is_qwen else 'eh_proj'}.weight"] = torch.cat([8 * torch.eye(hidden), torch.eye(hidden)], 1)
    if not is_qwen:  # as published; engines use the policy's instead
        tensors[f"{head}embed_tokens.weight"] = torch.zeros_like(tensors[embedding])
        tensors[f"{head}shared_head.head.weight"] = torch.zeros_like(tensors[embedding])
    save_file(tensors, folder / "model.safetensors", metadata={"format": "pt"})
    (folder / "config.json").write_text(json.dumps(keys, indent=2))
