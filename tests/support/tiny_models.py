"""Random models of every family, small enough for a test."""

from copy import deepcopy
from pathlib import Path

import torch
from model_families import FAMILIES
from multimodal import wrap

VOCABULARY = 51  # odd, so that tensor-parallel shards are padded
BUFFERS = ("e_score_correction_bias", "layer_scalar")  # stored, but never trained
BUFFERS += ("index_qk_proj.weight", "indexer.q_layernorm.weight", "indexer.k_layernorm.weight")
SHAPE = {
    "hidden_size": 128,  # heads of 32: the smallest that vLLM serves on a CPU
    "intermediate_size": 96,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 512,
    "vocab_size": VOCABULARY,
    "eos_token_id": 1,
    "pad_token_id": 0,
    "bos_token_id": None,
}


def served_in(family: str) -> str:
    """The most exact precision in which vLLM's CPU build runs a family."""
    return FAMILIES[family].served_in


def make_model(folder: Path, family: str, seed: int = 0, **changes: object) -> Path:
    """A random model of SHAPE, changed by the family's row; every parameter differs from its neighbours."""
    row = FAMILIES[family]
    if row.wraps:
        wrap(make_model(folder, row.wraps, seed, **row.keys | changes), family)
    else:
        keys = SHAPE | row.keys | {"tie_word_embeddings": row.tied} | changes
        _save(folder, row.model_type or family, seed, {key: value for key, value in keys.items() if value is not ...})
    if row.finish:
        row.finish(folder)
    return folder


def config_only(folder: Path, positions: int = 8192) -> Path:
    """A model's folder without weights, for what reads only its number of positions."""
    from transformers import AutoConfig

    AutoConfig.for_model("llama", **SHAPE | {"max_position_embeddings": positions}).save_pretrained(folder)
    return folder


def _keep_ngram_scores_from_zero(decoder) -> None:
    """Their gate takes a root, whose slope near 0 amplifies float32's rounding, in transformers too. So all tokens
    get a common feature, with which the keys of every other stream agree, and those of the rest disagree."""
    layer, hidden = decoder.layers[decoder.config.ple_layer_ids[0] - 1].ple, decoder.config.hidden_size
    decoder.embed_tokens.weight[:, 0] = 0.5
    for name, param in decoder.layers.named_parameters():
        if name.removesuffix(".weight").endswith(("out_proj", "o_proj", "down_proj")):  # no block writes to it
            param[..., 0, :] = 0
    layer.norm_query.weight[::hidden] = 5 if layer.layer_idx else 0  # by then, the other features have grown
    layer.ple_embedding.ngram_embedding.weight[:, 0] = 1
    layer.key_proj.weight[::hidden, 0] = 1
    layer.key_proj.weight[:: 2 * hidden, 0] = -1
    layer.norm_key.weight[::hidden] = 1


def _save(folder: Path, model_type: str, seed: int, keys: dict[str, object]) -> None:
    from transformers import AutoConfig, AutoModelForCausalLM

    from megarl.data.generators import arithmetic

    torch.manual_seed(seed)
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(model_type, **deepcopy(keys)))
    with torch.no_grad():
        for name, param in model.named_parameters():
            param.add_(torch.randn_like(param) * 0.08)
            if name.endswith("A_log"):  # states that last for 5 to 25 tokens, so that a leak would show
                param.uniform_(-3.5, -2)
            elif name.endswith("k_norm.weight") and model_type == "gemma4_text":  # its attention has no other scale
                param.mul_(0.25)
            elif name.endswith("mixer.dt_bias"):  # time steps from below time_step_min to about 1
                param.copy_(torch.linspace(-8, 1, len(param)))
            elif name.endswith("out_proj.weight"):  # it has four times the inputs of o_proj
                param.mul_(0.5)
        for name, buffer in model.named_buffers():
            if name.endswith("e_score_correction_bias"):
                buffer.copy_(torch.randn_like(buffer) * 0.1)
            elif name.endswith("layer_scalar"):
                buffer.uniform_(0.6, 1.2)
        if model_type == "qwen4_exp_text":
            _keep_ngram_scores_from_zero(model.model)
    model.save_pretrained(folder)
    arithmetic.tokenizer().save_pretrained(folder)


QWEN_ROPE = {"rope_parameters": {"rope_type": "default", "rope_theta": 1e6}}


def plant_large_biases(tensors, seed):
    """Give a tiny Qwen2's layer 0 attention scores in the thousands, by biases where RoPE turns the least."""
    generator = torch.Generator().manual_seed(seed)
    for projection, largest in (("q_proj", 80), ("k_proj", 130)):
        halves_of_heads = tensors[f"model.layers.0.self_attn.{projection}.bias"].view(-1, 2, 16)
        slowest = halves_of_heads[..., -2:]
        slowest.copy_((largest * (2 * torch.rand(slowest.shape, generator=generator) - 1)).bfloat16())
