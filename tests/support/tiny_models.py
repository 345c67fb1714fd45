"""Random models of every family, small enough for a test."""

from pathlib import Path

import torch
from multimodal import as_gemma_is_published, wrap
from safetensors.torch import load_file, save_file

VOCABULARY = 51  # odd, so that tensor-parallel shards are padded


TIED = {"llama": True, "mistral": False, "qwen2": False, "qwen3": True, "qwen3_moe": False, "glm4_moe": False}
TIED |= {"gpt_oss": False, "gemma3_text": True}
TIED |= {"deepseek_v3": False, "moonlight": False}
TIED |= {"qwen3_5_text": True, "qwen3_5_moe_text": False, "gemma3": True}
HYBRIDS = ("qwen3_5_text", "qwen3_5_moe_text")  # with gated delta nets

QWEN3_5 = {"head_dim": 32, "linear_num_key_heads": 4, "linear_num_value_heads": 8}
QWEN3_5 |= {"linear_key_head_dim": 64, "linear_value_head_dim": 64}  # the smallest that vLLM serves on a CPU
QWEN3_5_ROPE = {"rope_type": "default", "rope_theta": 100.0, "mrope_interleaved": True, "mrope_section": [2, 1, 1]}
GPT_OSS_ROPE = {"rope_type": "yarn", "rope_theta": 150000.0, "factor": 4.0, "beta_fast": 32.0, "beta_slow": 1.0}
GPT_OSS_ROPE |= {"original_max_position_embeddings": 128, "truncate": False}

# vLLM's kernel for CPUs needs the published sizes of the latent and of the rotated features.
MLA = {"num_key_value_heads": 4, "qk_nope_head_dim": 32, "v_head_dim": 48, "first_k_dense_replace": 1}
MLA |= {"n_routed_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 32, "topk_group": 1}
MLA_ROPE = {"rope_type": "yarn", "rope_theta": 10000.0, "factor": 4.0, "original_max_position_embeddings": 128}
MLA_ROPE |= {"mscale": 1.0, "mscale_all_dim": 0.7}
REMOTE_CODE = {
    "AutoConfig": "configuration_deepseek.DeepseekV3Config",
    "AutoModel": "modeling_deepseek.DeepseekV3Model",
    "AutoModelForCausalLM": "modeling_deepseek.DeepseekV3ForCausalLM",
}


def served_in(family: str) -> str:
    """The most exact precision in which vLLM's CPU build runs a family."""
    return "bf16" if family.startswith("qwen3_5") else "fp32"


def make_served_model(folder: Path, family: str, **changes: object) -> Path:
    """A model on which engine and learner agree in the precision of `served_in`. In bf16 it uses all experts: routes
    that flip would put a random model over the product's limit."""
    all_experts = {"num_experts_per_tok": 4} if family == "qwen3_5_moe_text" else {}
    return make_model(folder, family, **all_experts | changes)


def make_model(folder: Path, family: str, seed: int = 0, **changes: object) -> Path:
    """A random model with 4 layers (qwen3: 5, which no pipeline divides), 4 query heads, 2 key-value heads; every
    parameter differs from its neighbours."""
    from transformers import AutoConfig, AutoModelForCausalLM

    from megarl.data import arithmetic

    if f"{family}_text" in HYBRIDS:
        return wrap(make_model(folder, f"{family}_text", seed, **changes), family)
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
    if family in HYBRIDS:  # three delta nets, then attention; with experts, the two in turns
        given = QWEN3_5 | {"rope_parameters": dict(QWEN3_5_ROPE)}
    if family == "qwen3_5_moe_text":
        del shape["intermediate_size"]
        given |= {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 64}
        given |= {"shared_expert_intermediate_size": 96, "full_attention_interval": 2}
    if family == "deepseek_v3":  # as transformers saves it: without the routing keys that vLLM needs
        given = MLA | {"q_lora_rank": 64, "n_group": 2, "rope_parameters": MLA_ROPE}
    if family == "moonlight":  # as published, but with an epsilon that would show in the latent's norm
        given = MLA | {"q_lora_rank": None, "n_group": 1, "n_shared_experts": 2, "rms_norm_eps": 1e-3}
        given |= {"scoring_func": "sigmoid", "topk_method": "noaux_tc", "auto_map": REMOTE_CODE}
    model_type = "deepseek_v3" if family == "moonlight" else family
    config = AutoConfig.for_model(model_type, **shape | given | {"tie_word_embeddings": TIED[family]} | changes)
    model = AutoModelForCausalLM.from_config(config)
    with torch.no_grad():
        for name, param in model.named_parameters():
            param.add_(torch.randn_like(param) * 0.08)
            if name.endswith("A_log"):  # states that last for 5 to 25 tokens, so that a leak would show
                param.uniform_(-3.5, -2)
            elif name.endswith("out_proj.weight"):  # it has four times the inputs of o_proj
                param.mul_(0.5)
        for name, buffer in model.named_buffers():
            if name.endswith("e_score_correction_bias"):
                buffer.copy_(torch.randn_like(buffer) * 0.1)
    model.save_pretrained(folder)
    for name in given.get("auto_map", {}).values():
        (folder / f"{name.partition('.')[0]}.py").write_text("raise SystemExit('remote code was run')\n")
    if family == "deepseek_v3":  # an MTP layer, which transformers doesn't save
        file, layer = folder / "model.safetensors", f"model.layers.{config.num_hidden_layers}."
        mtp = {layer + "eh_proj.weight": torch.randn(128, 256), layer + "shared_head.norm.weight": torch.randn(128)}
        save_file({name: t.clone() for name, t in load_file(file).items()} | mtp, file, metadata={"format": "pt"})
    arithmetic.tokenizer().save_pretrained(folder)
    return folder
