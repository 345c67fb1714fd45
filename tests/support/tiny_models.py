"""Random models of every family, small enough for a test."""

from pathlib import Path

import torch
from multimodal import as_gemma_is_published, wrap

VOCABULARY = 51  # odd, so that tensor-parallel shards are padded


TIED = {"llama": True, "mistral": False, "qwen2": False, "qwen3": True, "qwen3_moe": False, "glm4_moe": False}
TIED |= {"gpt_oss": False, "gemma3_text": True}

GPT_OSS_ROPE = {"rope_type": "yarn", "rope_theta": 150000.0, "factor": 4.0, "beta_fast": 32.0, "beta_slow": 1.0}
GPT_OSS_ROPE |= {"original_max_position_embeddings": 128, "truncate": False}


def make_model(folder: Path, family: str, seed: int = 0, **changes: object) -> Path:
    """A random model with 4 layers (qwen3: 5, which no pipeline divides), 4 query heads, 2 key-value heads; every
    parameter differs from its neighbours."""
    from transformers import AutoConfig, AutoModelForCausalLM

    from megarl.data import arithmetic

    if family == "gemma3":  # from 4B up: beside a vision tower; one layer of six sees all tokens, with scaled RoPE
        text = {"num_hidden_layers": 6, "sliding_window_pattern": 6} | changes
        return as_gemma_is_published(wrap(make_model(folder, "gemma3_text", seed, **text), family))
    shape = {
        "hidden_size": 128,  # heads of 32: the smallest that vLLM serves on a CPU
        "intermediate_size": 96,
        "num_hidden_layers": 5 if family == "qwen3" else 4,
        "num_attention_heads": 4,
        "num_key_value_heads": 2,
        "max_position_embeddings": 512,
        "vocab_size": VOCABULARY,
        "eos_token_id": 1,
        "pad_token_id": 0,
        "bos_token_id": None,
    }
    torch.manual_seed(seed)
    given = {"head_dim": 32, "sliding_window": None} if family in ("mistral", "qwen3", "qwen3_moe") else {}
    if family == "glm4_moe":  # a layer without experts, then three with a bias that decides
        given = {"head_dim": 32, "n_routed_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 64}
        given |= {"use_qk_norm": True, "attention_bias": True, "routed_scaling_factor": 1.5}
    if family == "qwen3_moe":
        given |= {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 64, "norm_topk_prob": True}
    if family == "gpt_oss":  # a window shorter than the sequences, positions that are scaled
        given = {"head_dim": 32, "num_local_experts": 4, "num_experts_per_tok": 2, "sliding_window": 8}
        given["rope_parameters"] = GPT_OSS_ROPE
    if family == "gemma3_text":  # a layer of four sees more than eight tokens
        given = {"head_dim": 32, "sliding_window": 8, "sliding_window_pattern": 4, "query_pre_attn_scalar": 24}
    config = AutoConfig.for_model(family, **shape | given | {"tie_word_embeddings": TIED[family]} | changes)
    model = AutoModelForCausalLM.from_config(config)
    with torch.no_grad():
        for param in model.parameters():
            param.add_(torch.randn_like(param) * 0.08)
        for name, buffer in model.named_buffers():
            if name.endswith("e_score_correction_bias"):
                buffer.copy_(torch.randn_like(buffer) * 0.1)
    model.save_pretrained(folder)
    arithmetic.tokenizer().save_pretrained(folder)
    return folder
