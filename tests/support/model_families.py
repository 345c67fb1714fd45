"""The model families that tests run. A row gives a family its tiny model, a fixture of its name, and its cases in every
test that goes through the families."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import torch
from multimodal import as_gemma_is_published, as_qwen4_is_published
from safetensors.torch import load_file, save_file

TWO_RANKS = {  # the learner's keys, by kind of parallelism
    kind: {"world_size": 2, f"{name}_model_parallel_size": 2}
    for kind, name in {"TP": "tensor", "PP": "pipeline", "EP": "expert"}.items()
}


@dataclass(frozen=True)
class Family:
    tied: bool = False  # embeddings
    keys: dict[str, Any] = field(default_factory=dict)  # of config.json, over tiny_models.SHAPE
    model_type: str | None = None  # where that isn't the row's name
    experts: bool = False
    latent: bool = False  # MLA
    hybrid: bool = False  # with recurrent layers
    passes_on: bool = False  # layers take more than hidden states, which rules out PP and full recomputation
    may_tie: bool = True
    wraps: str | None = None  # of a multimodal checkpoint, the row of its text model
    served_in: str = "fp32"  # the most exact precision in which vLLM's CPU build runs it
    needs_gpu: bool = False  # vLLM's CPU build doesn't run it
    finish: Callable[[Path], object] | None = None  # makes the saved folder like a published one

    @property
    def parallelism(self) -> tuple[str, ...]:
        """Those of TWO_RANKS that can shard its weights."""
        kinds = {"TP": True, "PP": not self.passes_on, "EP": self.experts}
        return tuple(kind for kind, is_possible in kinds.items() if is_possible)


def with_mtp_layer(folder: Path) -> None:
    """transformers doesn't save one."""
    from transformers import AutoConfig

    file, layer = folder / "model.safetensors", f"model.layers.{AutoConfig.from_pretrained(folder).num_hidden_layers}."
    mtp = {layer + "eh_proj.weight": torch.randn(128, 256), layer + "shared_head.norm.weight": torch.randn(128)}
    save_file({name: t.clone() for name, t in load_file(file).items()} | mtp, file, metadata={"format": "pt"})


def with_named_mtp_head(folder: Path) -> None:
    file, head = folder / "model.safetensors", {"mtp.layers.0.eh_proj.weight": torch.randn(128, 256)}
    save_file({name: t.clone() for name, t in load_file(file).items()} | head, file, metadata={"format": "pt"})


def with_remote_code(folder: Path) -> None:
    for name in REMOTE_CODE.values():
        (folder / f"{name.partition('.')[0]}.py").write_text("raise SystemExit('remote code was run')\n")


NO_WINDOW = {"head_dim": 32, "sliding_window": None}
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 64}
# A layer without experts, then three with a bias that decides.
GLM = {"head_dim": 32, "n_routed_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 64}
GLM |= {"use_qk_norm": True, "attention_bias": True, "routed_scaling_factor": 1.5}
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 128}
# A window shorter than the sequences, and positions that are scaled.
GPT_OSS = {"head_dim": 32, "num_local_experts": 4, "num_experts_per_tok": 2, "sliding_window": 8}
GPT_OSS["rope_parameters"] = YARN | {"rope_theta": 150000.0, "beta_fast": 32.0, "beta_slow": 1.0, "truncate": False}
# A layer of four sees more than eight tokens.
GEMMA = {"head_dim": 32, "sliding_window": 8, "sliding_window_pattern": 4, "query_pre_attn_scalar": 24}
# vLLM's kernel for CPUs needs the published sizes of the latent and of the rotated features.
MLA = {"num_key_value_heads": 4, "qk_nope_head_dim": 32, "v_head_dim": 48, "first_k_dense_replace": 1}
MLA |= {"n_routed_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 32, "topk_group": 1}
# As transformers saves it: without the routing keys that vLLM needs.
DEEPSEEK = MLA | {"q_lora_rank": 64, "n_group": 2}
DEEPSEEK["rope_parameters"] = YARN | {"rope_theta": 10000.0, "mscale": 1.0, "mscale_all_dim": 0.7}
REMOTE_CODE = {
    "AutoConfig": "configuration_deepseek.DeepseekV3Config",
    "AutoModel": "modeling_deepseek.DeepseekV3Model",
    "AutoModelForCausalLM": "modeling_deepseek.DeepseekV3ForCausalLM",
}
# As published, but with an epsilon that would show in the latent's norm.
MOONLIGHT = MLA | {"q_lora_rank": None, "n_group": 1, "n_shared_experts": 2, "rms_norm_eps": 1e-3}
MOONLIGHT |= {"scoring_func": "sigmoid", "topk_method": "noaux_tc", "auto_map": REMOTE_CODE}
# Values as wide as keys, and an epsilon that would show in the latents' norms. As transformers saves it: without the
# number of dense layers, which vLLM needs.
GLM_FLASH = MLA | {"q_lora_rank": 64, "v_head_dim": 96, "n_routed_experts": 4, "rms_norm_eps": 1e-3}
GLM_FLASH |= {"moe_intermediate_size": 64, "first_k_dense_replace": ..., "num_nextn_predict_layers": 1}
# Three delta nets, the smallest that vLLM serves on a CPU, then attention; with experts, the two in turns.
QWEN3_5 = {"head_dim": 32, "linear_num_key_heads": 4, "linear_num_value_heads": 8}
QWEN3_5 |= {"linear_key_head_dim": 64, "linear_value_head_dim": 64}
MROPE = {"mrope_interleaved": True, "mrope_section": [2, 1, 1]}
QWEN3_5["rope_parameters"] = {"rope_type": "default", "rope_theta": 100.0} | MROPE
QWEN3_5_MOE = QWEN3_5 | EXPERTS | {"shared_expert_intermediate_size": 96, "full_attention_interval": 2}
QWEN3_5_MOE["intermediate_size"] = ...  # it has no such key
# A budget of two blocks, n-grams in the second delta net, and so many heads in the indexer that no scores tie at 0.
QWEN4 = QWEN3_5_MOE | {"hc_count": 3, "hc_lowrank": 16, "output_gate_type": "sigmoid", "ple_layer_ids": [3]}
QWEN4 |= {"ple_embed_dim": 64, "heads_per_ngram": 2, "ngram_vocab_size_base": 200, "split_ngram_parts": 4}
QWEN4 |= {"indexer_n_heads": 16, "indexer_kv_heads": 1, "indexer_head_dim": 32}
QWEN4 |= {"indexer_budget": 8, "indexer_compress_ratio": 4}
QWEN4["rope_parameters"] = QWEN3_5["rope_parameters"] | {"partial_rotary_factor": 0.25}
# A window shorter than the sequences, wider heads and fewer groups in the global layers, and a cap that bends logits.
GEMMA4 = {"head_dim": 32, "global_head_dim": 64, "sliding_window": 8, "final_logit_softcapping": 2.0}
GEMMA4 |= {"layer_types": ["sliding_attention", "full_attention"] * 2, "hidden_size_per_layer_input": 0}
GEMMA4 |= {"attention_k_eq_v": True, "num_global_key_value_heads": 1}
GEMMA4_MOE = GEMMA4 | {"enable_moe_block": True, "num_experts": 4, "top_k_experts": 2, "moe_intermediate_size": 32}
GEMMA4_E = GEMMA4 | {"attention_k_eq_v": False, "num_global_key_value_heads": None, "num_key_value_heads": 1}
GEMMA4_E |= {"hidden_size_per_layer_input": 16, "vocab_size_per_layer_input": 51}
GEMMA4_E |= {"num_kv_shared_layers": 2, "use_double_wide_mlp": True}
NEMOTRON = {"head_dim": 32, "mamba_num_heads": 8, "mamba_head_dim": 32, "n_groups": 2, "ssm_state_size": 16}
NEMOTRON |= {"num_hidden_layers": ..., "hybrid_override_pattern": "M-*M", "chunk_size": 16}
NEMOTRON_MOE = NEMOTRON | {"n_routed_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 64}
NEMOTRON_MOE |= {"moe_shared_expert_intermediate_size": 96, "routed_scaling_factor": 2.5}
NEMOTRON_MOE["hybrid_override_pattern"] = "ME*EM"
NEMOTRON_LATENT = NEMOTRON_MOE | {"moe_latent_size": 96, "num_key_value_heads": 1, "num_nextn_predict_layers": 1}
NEMOTRON_LATENT["hybrid_override_pattern"] = "MEM*E"
# YaRN's factor misses the layer without RoPE, and in OLMo the layers with a window.
SMOLLM3 = {"rope_parameters": YARN | {"rope_theta": 10000.0}}
OLMO3 = {"sliding_window": 8, "rope_scaling": YARN | {"attention_factor": 1.2}}
GRANITE = {"embedding_multiplier": 3.0, "attention_multiplier": 0.1, "residual_multiplier": 0.5, "logits_scaling": 1.5}
# As published, but with an MLP whose size is not intermediate_size.
GRANITE4 = GRANITE | {"layer_types": ["attention"] * 4, "position_embedding_type": "rope"}
GRANITE4 |= {"num_local_experts": 0, "num_experts_per_tok": 0, "shared_intermediate_size": 64}
# Phi-4-mini's RoPE, but with one set of factors: transformers would choose by the batch. test_long_rope.py has two.
LONG_ROPE = {"rope_type": "longrope"} | dict.fromkeys(("short_factor", "long_factor"), [1 + i / 4 for i in range(12)])
PHI3 = {"partial_rotary_factor": 0.75, "original_max_position_embeddings": 128, "rope_parameters": LONG_ROPE}

FAMILIES = {
    "llama": Family(tied=True),
    "mistral": Family(keys=NO_WINDOW),
    "qwen2": Family(),
    "qwen3": Family(tied=True, keys=NO_WINDOW | {"num_hidden_layers": 5}),  # which no pipeline divides
    "qwen3_moe": Family(keys=NO_WINDOW | EXPERTS | {"norm_topk_prob": True}, experts=True),
    "glm4_moe": Family(keys=GLM, experts=True),
    "gpt_oss": Family(keys=GPT_OSS, experts=True),
    "gemma3_text": Family(tied=True, keys=GEMMA),
    "deepseek_v3": Family(keys=DEEPSEEK, experts=True, latent=True, finish=with_mtp_layer),
    "moonlight": Family(keys=MOONLIGHT, model_type="deepseek_v3", experts=True, latent=True, finish=with_remote_code),
    "qwen3_5_text": Family(tied=True, keys=QWEN3_5, hybrid=True, served_in="bf16"),
    "qwen3_5_moe_text": Family(keys=QWEN3_5_MOE, experts=True, hybrid=True, served_in="bf16"),
    "qwen4_exp_text": Family(keys=QWEN4, experts=True, hybrid=True, served_in="bf16", needs_gpu=True),
}


def wrapped(text: str, finish: Callable[[Path], object] | None = None, **keys: Any) -> Family:
    """A text model beside a vision tower, whose own keys are in multimodal.OUTER."""
    return replace(FAMILIES[text], wraps=text, model_type=None, keys=keys, finish=finish)


FAMILIES |= {
    # From 4B up: one layer of six sees all tokens, with scaled RoPE.
    "gemma3": wrapped("gemma3_text", as_gemma_is_published, num_hidden_layers=6, sliding_window_pattern=6),
    "qwen3_5": wrapped("qwen3_5_text"),
    "qwen3_5_moe": wrapped("qwen3_5_moe_text"),
    "qwen4_exp": wrapped("qwen4_exp_text"),
    "qwen4_moe": wrapped("qwen4_exp_text", as_qwen4_is_published),
    "glm4_moe_lite": Family(keys=GLM_FLASH, experts=True, latent=True, finish=with_mtp_layer),
    "gemma4_text": Family(tied=True, keys=GEMMA4),
    "gemma4_moe": Family(tied=True, keys=GEMMA4_MOE, model_type="gemma4_text", experts=True),
    "gemma4_e": Family(tied=True, keys=GEMMA4_E, model_type="gemma4_text", passes_on=True),
    "nemotron_h": (nemotron := Family(keys=NEMOTRON, model_type="nemotron_h", hybrid=True, may_tie=False)),
    "nemotron_moe": replace(nemotron, keys=NEMOTRON_MOE, experts=True),
    "nemotron_latent": replace(nemotron, keys=NEMOTRON_LATENT, experts=True, finish=with_named_mtp_head),
}
FAMILIES |= {"gemma4": wrapped("gemma4_e"), "gemma4_unified": wrapped("gemma4_text")}
FAMILIES |= {
    "smollm3": Family(tied=True, keys=SMOLLM3),
    "olmo3": Family(keys=OLMO3),
    "granite": Family(tied=True, keys=GRANITE),
    "phi3": Family(tied=True, keys=PHI3),
    "granitemoehybrid": Family(tied=True, keys=GRANITE4),
}


def families_with(**traits: bool) -> list[str]:
    """families_with(experts=True, wraps=False): the names of the rows that have and lack these traits."""
    return [name for name, row in FAMILIES.items() if all(bool(getattr(row, k)) == v for k, v in traits.items())]


# One of each learner: a wrapper changes only folders, unless its row has keys of its own.
DISTINCT = [name for name, row in FAMILIES.items() if not row.wraps or row.keys]
ON_CPUS = [name for name in DISTINCT if not FAMILIES[name].needs_gpu]  # those with engines there

# The checkpoints that take images (vision_models.py), by the rows of their text models.
WITH_IMAGES = {"llama": "idefics3", "qwen3": "qwen3_vl", "qwen3_5_text": "qwen3_5", "qwen3_5_moe_text": "qwen3_5_moe"}
WITH_IMAGES |= {"qwen2": "qwen2_5_vl", "qwen3_moe": "qwen3_vl_moe"}
