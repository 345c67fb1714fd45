"""The keys of config.json: those of well-known models are understood, and none is ignored that changes the function."""

import json

import pytest
from model_families import REMOTE_CODE

from megarl.config import parse_config
from megarl.config.model_rules import check_generation
from megarl.models.family import architecture, read_hf_config
from megarl.types import UserError

SIZES = {
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "vocab_size": 99,
}
LLAMA = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_act": "silu",
    "initializer_range": 0.02,
    "max_position_embeddings": 2048,
    "rms_norm_eps": 1e-05,
    "tie_word_embeddings": False,
    "torch_dtype": "bfloat16",
    "transformers_version": "4.40.0",
    "use_cache": True,
    **SIZES,
}
QWEN2 = {
    **LLAMA,
    "architectures": ["Qwen2ForCausalLM"],
    "model_type": "qwen2",
    "attention_dropout": 0.0,
    "bos_token_id": 3,
    "eos_token_id": 4,
    "max_position_embeddings": 4096,
    "max_window_layers": 21,
    "rope_theta": 1000000.0,
    "sliding_window": 4096,
    "use_sliding_window": False,
}
QWEN3 = {
    **{key: value for key, value in QWEN2.items() if key != "attention_dropout"},
    "architectures": ["Qwen3ForCausalLM"],
    "model_type": "qwen3",
    "attention_bias": False,
    "head_dim": 32,
    "rope_scaling": None,
    "sliding_window": None,
}
MISTRAL = {
    **LLAMA,
    "architectures": ["MistralForCausalLM"],
    "model_type": "mistral",
    "head_dim": 32,
    "rope_theta": 1000000.0,
    "sliding_window": None,
}
QWEN3_MOE = {
    **QWEN3,
    "architectures": ["Qwen3MoeForCausalLM"],
    "model_type": "qwen3_moe",
    "decoder_sparse_step": 1,
    "mlp_only_layers": [],
    "moe_intermediate_size": 48,
    "norm_topk_prob": True,
    "num_experts": 8,
    "num_experts_per_tok": 2,
    "output_router_logits": False,
    "router_aux_loss_coef": 0.001,
}
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 1024}
GPT_OSS = {  # of the copies in bf16
    **SIZES,
    "architectures": ["GptOssForCausalLM"],
    "model_type": "gpt_oss",
    "attention_bias": True,
    "attention_dropout": 0.0,
    "eos_token_id": 4,
    "experts_per_token": 4,
    "head_dim": 16,
    "hidden_act": "silu",
    "initial_context_length": 1024,
    "initializer_range": 0.02,
    "layer_types": ["sliding_attention", "full_attention"],
    "max_position_embeddings": 4096,
    "num_experts_per_tok": 4,
    "num_local_experts": 8,
    "output_router_logits": False,
    "pad_token_id": 5,
    "rms_norm_eps": 1e-05,
    "rope_scaling": {**YARN, "beta_fast": 32.0, "beta_slow": 1.0, "truncate": False},
    "rope_theta": 150000,
    "router_aux_loss_coef": 0.9,
    "sliding_window": 128,
    "swiglu_limit": 7.0,
    "tie_word_embeddings": False,
    "use_cache": True,
}
GEMMA3 = {
    **SIZES,
    "architectures": ["Gemma3ForCausalLM"],
    "model_type": "gemma3_text",
    "attention_bias": False,
    "attention_dropout": 0.0,
    "attn_logit_softcapping": None,
    "cache_implementation": "hybrid",
    "eos_token_id": [1, 5],
    "final_logit_softcapping": None,
    "head_dim": 32,
    "hidden_activation": "gelu_pytorch_tanh",
    "max_position_embeddings": 32768,
    "num_key_value_heads": 1,
    "query_pre_attn_scalar": 32,
    "rms_norm_eps": 1e-06,
    "rope_local_base_freq": 10000,
    "rope_scaling": None,
    "rope_theta": 1000000,
    "sliding_window": 512,
    "sliding_window_pattern": 6,
    "tie_word_embeddings": True,
    "use_cache": True,
}
DEEPSEEK_V3 = {
    **SIZES,
    "architectures": ["DeepseekV3ForCausalLM"],
    "model_type": "deepseek_v3",
    "attention_bias": False,
    "auto_map": REMOTE_CODE,
    "aux_loss_alpha": 0.001,
    "ep_size": 1,
    "first_k_dense_replace": 1,
    "kv_lora_rank": 512,
    "moe_intermediate_size": 16,
    "moe_layer_freq": 1,
    "n_group": 8,
    "n_routed_experts": 256,
    "n_shared_experts": 1,
    "norm_topk_prob": True,
    "num_experts_per_tok": 8,
    "num_key_value_heads": SIZES["num_attention_heads"],
    "num_nextn_predict_layers": 1,
    "pretraining_tp": 1,
    "q_lora_rank": 1536,
    "qk_nope_head_dim": 128,
    "qk_rope_head_dim": 64,
    "rope_scaling": {**YARN, "beta_fast": 32, "beta_slow": 1, "mscale": 1.0, "mscale_all_dim": 1.0},
    "rope_theta": 10000,
    "routed_scaling_factor": 2.5,
    "scoring_func": "sigmoid",
    "seq_aux": True,
    "tie_word_embeddings": False,
    "topk_group": 4,
    "topk_method": "noaux_tc",
    "v_head_dim": 128,
}
GLM_FLASH = {
    **{
        key: value
        for key, value in DEEPSEEK_V3.items()
        if key not in ("auto_map", "aux_loss_alpha", "ep_size", "seq_aux")
    },
    "architectures": ["Glm4MoeLiteForCausalLM"],
    "model_type": "glm4_moe_lite",
    "n_group": 1,
    "n_routed_experts": 64,
    "num_experts_per_tok": 4,
    "partial_rotary_factor": 1.0,
    "qk_nope_head_dim": 192,
    "rope_scaling": None,
    "topk_group": 1,
    "v_head_dim": 256,
}
LLAMA3_ROPE = {
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 1024,
    "rope_type": "llama3",
}
LLAMA31 = {
    **LLAMA,
    "attention_bias": False,
    "attention_dropout": 0.0,
    "bos_token_id": 3,
    "eos_token_id": [4, 5],
    "mlp_bias": False,
    "pretraining_tp": 1,
    "rope_scaling": LLAMA3_ROPE,
    "rope_theta": 500000.0,
}
# The keys of published models, with the sizes of a small one.
UNDERSTOOD = {
    "Qwen3-Coder-480B": {**QWEN3_MOE, "qkv_bias": False, "use_qk_norm": True, "shared_expert_intermediate_size": 0},
    "a fine-tuned Llama": {**LLAMA, "gradient_checkpointing": False},
    "Llama 2": {**LLAMA, "bos_token_id": 1, "eos_token_id": 2, "pretraining_tp": 1, "rope_scaling": None},
    "Llama 2 chat": {**LLAMA, "_name_or_path": "x", "max_length": 4096, "pad_token_id": 0, "temperature": 0.9},
    "Vicuna": {**LLAMA, "max_sequence_length": 2048, "pad_token_id": 0},
    "Llama 3": {**LLAMA, "attention_bias": False, "attention_dropout": 0.0, "pretraining_tp": 1, "rope_theta": 5e5},
    "Llama 3.1": LLAMA31,
    "Llama 3.2": {**LLAMA31, "head_dim": 16, "tie_word_embeddings": True},
    "DeepSeek-R1-Distill-Llama": {**LLAMA31, "eos_token_id": 4},
    "TinyLlama": {**LLAMA, "attention_bias": False, "bos_token_id": 1, "pretraining_tp": 1, "rope_scaling": None},
    "DeepSeek-Coder": {**LLAMA, "rope_scaling": {"factor": 4.0, "type": "linear"}, "rope_theta": 100000},
    "Gemma 3 1B": GEMMA3,
    "SmolLM2": {
        **LLAMA,
        "attention_bias": False,
        "is_llama_config": True,
        "mlp_bias": False,
        "pad_token_id": 2,
        "pretraining_tp": 1,
        "rope_interleaved": False,
        "rope_scaling": None,
        "rope_theta": 100000,
        "transformers.js_config": {"kv_cache_dtype": {"q4f16": "float16", "fp16": "float16"}},
    },
    "SmolLM2 of a GGUF file": {**LLAMA, "_model_name_or_path": "x", "unk_token_id": 0, "head_dim": 16},
    "Qwen2": QWEN2,
    "Qwen2.5-Math": {**QWEN2, "use_mrope": False, "rope_theta": 10000, "tie_word_embeddings": True},
    "Qwen2.5 with long contexts": {**QWEN2, "rope_scaling": YARN},
    "gpt-oss": GPT_OSS,
    "DeepSeek-R1-Distill-Qwen": {**QWEN2, "use_mrope": False, "rope_theta": 10000, "pad_token_id": 5},
    "Qwen3": QWEN3,
    "Qwen3-30B-A3B": QWEN3_MOE,
    "Mistral 7B, version 0.3": {key: value for key, value in MISTRAL.items() if key != "head_dim"},
    "Mistral Nemo": MISTRAL,
    "an unsloth export": {**QWEN2, "unsloth_fixed": True, "unsloth_version": "2025.2.1", "pad_token_id": 5},
    "transformers 5": {
        **{key: value for key, value in QWEN2.items() if key not in ("torch_dtype", "rope_theta")},
        "dtype": "float32",
        "layer_types": ["full_attention"] * 2,
        "pad_token_id": None,
        "rope_parameters": {"rope_theta": 1000000.0, "rope_type": "default"},
        "sliding_window": None,
    },
    "every default, written by transformers 4": {
        **LLAMA,
        "add_cross_attention": False,
        "bad_words_ids": None,
        "chunk_size_feed_forward": 0,
        "do_sample": False,
        "id2label": {"0": "LABEL_0", "1": "LABEL_1"},
        "is_decoder": False,
        "is_encoder_decoder": False,
        "label2id": {"LABEL_0": 0, "LABEL_1": 1},
        "output_attentions": False,
        "problem_type": None,
        "pruned_heads": {},
        "return_dict": True,
        "top_k": 50,
        "torchscript": False,
    },
    "DeepSeek-V3": DEEPSEEK_V3,
    "GLM-4.7-Flash": GLM_FLASH,
    "Moonlight": {**DEEPSEEK_V3, "q_lora_rank": None, "rope_scaling": None, "n_group": 1, "topk_group": 1},
    "a fine-tune of DeepSeek-V3": {**DEEPSEEK_V3, "auto_map": {k: f"org/base--{v}" for k, v in REMOTE_CODE.items()}},
    "saved by Unsloth": {**LLAMA, "model_name": "unsloth/Llama-3.2-1B", "unsloth_version": "2026.4.1"},
    "keys that say the usual": {**LLAMA, "partial_rotary_factor": 1.0, "quantization_config": None, "mlp_bias": False},
}
# name -> (the file, the key that the refusal names)
SMALL = {"hidden_size": 64, "num_attention_heads": 4, "num_hidden_layers": 2}
OLMO3, GRANITE, PHI3 = (SMALL | {"model_type": model_type} for model_type in ("olmo3", "granite", "phi3"))
GRANITE4 = SMALL | {"model_type": "granitemoehybrid", "layer_types": ["attention"] * 2}
GRANITE4 |= {"num_local_experts": 0, "position_embedding_type": "rope"}
LONG_ROPE = {"type": "longrope", "short_factor": [1.0] * 8, "long_factor": [2.0] * 8}
REFUSED = {
    "a bias that the family lacks": ({**QWEN3_MOE, "qkv_bias": True}, "qkv_bias=true is not supported"),
    "no bias where the family has one": ({**QWEN2, "qkv_bias": False}, "qkv_bias=false is not supported"),
    "a shared expert": ({**QWEN3_MOE, "shared_expert_intermediate_size": 8}, "shared_expert_intermediate_size=8"),
    "some layers without experts": ({**QWEN3_MOE, "mlp_only_layers": [0]}, "mlp_only_layers=[0]"),
    "Mistral 7B, version 0.1": ({**MISTRAL, "sliding_window": 4096}, "max_position_embeddings is at most 4096"),
    "rotary part": ({**LLAMA, "partial_rotary_factor": 0.5}, "partial_rotary_factor=0.5"),
    "sequence classification": ({**LLAMA, "architectures": ["LlamaForSequenceClassification"]}, "architectures"),
    "a reward model": ({**QWEN2, "architectures": ["Qwen2ForRewardModel"]}, "architectures"),
    "another family's head": ({**LLAMA, "architectures": ["MistralForCausalLM"]}, "architectures"),
    "two heads": ({**LLAMA, "architectures": ["LlamaForCausalLM", "X"]}, "architectures"),
    "labels": ({**LLAMA, "id2label": {"0": "bad", "1": "good"}}, "id2label"),
    "code of its own": ({**QWEN2, "auto_map": {"AutoModelForCausalLM": "modeling.Model"}}, "auto_map"),
    "other code than DeepSeek's": ({**DEEPSEEK_V3, "auto_map": {"AutoModel": "modeling.Model"}}, "auto_map"),
    "softmax scores": ({**DEEPSEEK_V3, "scoring_func": "softmax"}, 'scoring_func="softmax"'),
    "rotated halves, which vLLM ignores": ({**DEEPSEEK_V3, "rope_interleave": False}, "rope_interleave=false"),
    "one mscale": ({**DEEPSEEK_V3, "rope_scaling": {**YARN, "mscale": 0.7}}, "mscale and mscale_all_dim"),
    "MLA with linear RoPE": ({**DEEPSEEK_V3, "rope_scaling": {"type": "linear", "factor": 2.0}}, "rope_type=linear"),
    "groups that Megatron ranks otherwise": ({**DEEPSEEK_V3, "topk_group": 2}, "only 2 x topk_group (4)"),
    "dense layers that only vLLM builds": ({**GLM_FLASH, "first_k_dense_replace": 2}, "does not fit mlp_layer_types"),
    "experts that only transformers builds": ({**GLM_FLASH, "mlp_layer_types": ["sparse"] * 2}, "does not fit"),
    "MLA with partial RoPE": ({**GLM_FLASH, "partial_rotary_factor": 0.5}, "partial_rotary_factor=0.5"),
    "unequal groups": ({**DEEPSEEK_V3, "n_group": 7}, "n_group=7"),
    "one expert a token": ({**DEEPSEEK_V3, "topk_group": 8, "num_experts_per_tok": 1}, "num_experts_per_tok=1"),
    "one normalised expert": ({**QWEN3_MOE, "num_experts_per_tok": 1}, "num_experts_per_tok=1"),
    "MLA with grouped queries": ({**DEEPSEEK_V3, "num_key_value_heads": 1}, "num_key_value_heads=1"),
    "values wider than keys": ({**DEEPSEEK_V3, "v_head_dim": 256}, "v_head_dim=256"),
    "no latent": ({**DEEPSEEK_V3, "kv_lora_rank": 0}, "kv_lora_rank=0 is not a number above 0"),
    "a family of its own": ({**LLAMA, "model_type": "mine", "auto_map": {"AutoConfig": "m.Config"}}, "'mine' is not"),
    "scaled logits": ({**LLAMA, "logit_scale": 0.5}, "logit_scale=0.5"),
    "encoder": ({**LLAMA, "is_causal": False}, "is_causal=false"),
    "whatever comes": ({**QWEN2, "gated_attention": None}, "gated_attention=null"),
    "attention over chunks": (
        {**QWEN2, "dual_chunk_attention_config": {"chunk_size": 1}},
        "dual_chunk_attention_config",
    ),
    "biased attention": ({**LLAMA, "attention_bias": True}, "attention_bias=true"),
    "unbiased attention": ({**QWEN2, "attention_bias": False}, "attention_bias=false"),
    "biased MLP": ({**QWEN2, "mlp_bias": True}, "mlp_bias=true"),
    "dropout": ({**LLAMA, "attention_dropout": 0.1}, "attention_dropout=0.1"),
    "window": ({**QWEN2, "use_sliding_window": True}, "use_sliding_window=true"),
    "window of a Llama": ({**LLAMA, "sliding_window": 64}, "sliding_window=64"),
    "windows by layer": (
        {**QWEN2, "layer_types": ["full_attention", "sliding_attention"]},
        'layer_types=["full_attention", "sliding_attention"]',
    ),
    "interleaved rotation": ({**LLAMA, "rope_interleaved": True}, "rope_interleaved=true"),
    "images": ({**QWEN2, "use_mrope": True}, "use_mrope=true"),
    "activation": ({**LLAMA, "hidden_act": "gelu"}, 'hidden_act="gelu"'),
    "heads": ({**LLAMA, "num_key_value_heads": 3}, "num_key_value_heads=3 does not divide num_attention_heads=4"),
    "head of its own size": ({**QWEN2, "head_dim": 32}, "head_dim=32"),
    "yarn, rounded otherwise": ({**QWEN2, "rope_scaling": {**YARN, "truncate": False}}, "truncate=false"),
    "yarn by vLLM's own name": (
        {**QWEN2, "rope_scaling": {**YARN, "attn_factor": 0.8782488562869419}},
        'write "attention_factor": 1 in its place',
    ),
    "Gemma with yarn": ({**GEMMA3, "rope_scaling": YARN}, 'rope_type="yarn"'),
    "OLMo's yarn for no type of layer": ({**OLMO3, "rope_parameters": YARN}, "move its keys into"),
    "OLMo's yarn in windows": ({**OLMO3, "rope_parameters": {"sliding_attention": YARN}}, "only for full_attention"),
    "Granite that vLLM gives sinks": ({**GRANITE, "layer_types": ["full_attention"] * 2}, "layer_types"),
    "Granite's logits over zero": ({**GRANITE, "logits_scaling": 0}, "logits_scaling=0 is not a number above 0"),
    "Granite 4.0 with Mamba": ({**GRANITE4, "layer_types": ["mamba", "attention"]}, "has Mamba layers (layer_types"),
    "Granite 4.0 with experts": ({**GRANITE4, "num_local_experts": 4}, "has experts (num_local_experts is not 0);"),
    "Granite 4.0 without RoPE": ({**GRANITE4, "position_embedding_type": "nope"}, "has no RoPE (position_embedding"),
    "Granite 4.0 by transformers' defaults": (
        {**SMALL, "model_type": "granitemoehybrid"},
        'has Mamba layers (layer_types is not all "attention"), experts (num_local_experts is not 0), no RoPE',
    ),
    "Granite 4.0 without an MLP": ({**GRANITE4, "shared_intermediate_size": 0}, "shared_intermediate_size=0"),
    "Granite 4.0 with heads that vLLM lacks": ({**GRANITE4, "head_dim": 32}, "head_dim=32"),
    "Phi-3's window": ({**PHI3, "sliding_window": 2047}, "sliding_window=2047"),
    "a factor of LongRoPE that vLLM ignores": (
        {**PHI3, "rope_scaling": {**LONG_ROPE, "attention_factor": 1.5}},
        "attention_factor=1.5",
    ),
    "LongRoPE over zero": ({**PHI3, "rope_scaling": {**LONG_ROPE, "long_factor": [0] * 8}}, "long_factor=[0,"),
    "Gemma with soft caps": ({**GEMMA3, "final_logit_softcapping": 30.0}, "final_logit_softcapping=30.0"),
    "Gemma that sees ahead": ({**GEMMA3, "use_bidirectional_attention": True}, "use_bidirectional_attention=true"),
    "gpt-oss with windows everywhere": ({**GPT_OSS, "layer_types": ["sliding_attention"] * 2}, "layer_types"),
    "dynamic": ({**LLAMA, "rope_scaling": {"type": "dynamic", "factor": 2.0}}, 'rope_type="dynamic"'),
    "longrope": (
        {
            **LLAMA,
            "rope_scaling": {
                "rope_type": "longrope",
                "short_factor": [1.0] * 8,
                "long_factor": [2.0] * 8,
                "original_max_position_embeddings": 1024,
            },
        },
        'rope_type="longrope"',
    ),
    "sections": ({**QWEN2, "rope_scaling": {"type": "default", "mrope_section": [2, 3, 3]}}, "mrope_section"),
    "rotary part, nested": (
        {**LLAMA, "rope_parameters": {"rope_type": "default", "rope_theta": 1e4, "partial_rotary_factor": 0.5}},
        "partial_rotary_factor=0.5",
    ),
    "rotation by layer": (
        {**LLAMA, "rope_parameters": {"full_attention": {"rope_type": "default", "rope_theta": 1e4}}},
        "full_attention",
    ),
    "theta": ({**LLAMA, "rope_theta": -1.0}, "rope_theta=-1.0"),
    "two thetas": (
        {**LLAMA, "rope_theta": 5e5, "rope_parameters": {"rope_type": "default", "rope_theta": 1e4}},
        "rope_theta=500000.0 and rope_parameters (10000.0) differ",
    ),
    "two scalings": (
        {
            **LLAMA,
            "rope_scaling": {"rope_type": "linear", "factor": 2.0},
            "rope_parameters": {"rope_type": "default", "rope_theta": 1e4},
        },
        "rope_scaling",
    ),
    "no layers": ({**LLAMA, "num_hidden_layers": 0}, "num_hidden_layers=0 is not a number above 0"),
    "heads below zero": ({**LLAMA, "num_attention_heads": -4}, "num_attention_heads=-4 is not a number above 0"),
    "a head below zero": ({**LLAMA, "head_dim": -16}, "head_dim=-16 is not a number above 0"),
    "no number": ({**QWEN2, "rms_norm_eps": float("nan")}, "rms_norm_eps=NaN is not a number above 0"),
    "a list of types": ({**LLAMA, "rope_scaling": {"rope_type": ["linear"], "factor": 2.0}}, 'rope_type=["linear"]'),
    "two types": ({**LLAMA, "rope_scaling": {"type": "linear", "rope_type": "default", "factor": 2.0}}, "rope_type"),
}


def read(folder, config):
    (folder / "config.json").write_text(json.dumps(config))
    return architecture(read_hf_config(folder))


@pytest.mark.parametrize("name", UNDERSTOOD)
def test_the_keys_of_published_models_are_understood(name, tmp_path):
    config = UNDERSTOOD[name]
    arch = read(tmp_path, config)
    assert arch.tied_embeddings == config["tie_word_embeddings"]
    assert arch.qkv_bias == (config["model_type"] in ("qwen2", "gpt_oss"))


@pytest.mark.parametrize("name", REFUSED)
def test_a_key_that_would_be_ignored_is_refused_by_name(name, tmp_path):
    config, words = REFUSED[name]
    with pytest.raises(UserError) as caught:
        read(tmp_path, config)
    message = str(caught.value)
    assert words in message and "config.json" in message and "\n" not in message


@pytest.mark.parametrize("family", ["qwen2", "llama"])
def test_what_transformers_writes_of_a_model_is_understood(family, request, tmp_path):
    from transformers import AutoConfig

    folder = request.getfixturevalue(family)
    config = AutoConfig.from_pretrained(folder)
    read(tmp_path, json.loads(config.to_json_string(use_diff=True)))
    read(tmp_path, json.loads(config.to_json_string(use_diff=False)))


def test_mla_is_refused_where_vllm_has_no_kernel_for_it(tmp_path):
    arch = read(tmp_path, DEEPSEEK_V3 | {"kv_lora_rank": 256})
    sections = [{"model": {"path": "m", "precision": x}, "data": {"train": "arithmetic"}} for x in ("fp32", "bf16")]
    fp32, bf16 = map(parse_config, sections)
    check_generation(arch, bf16, on_gpu=True)
    with pytest.raises(UserError, match="model.precision=fp32: vLLM's MLA kernels for GPUs"):
        check_generation(arch, fp32, on_gpu=True)
    with pytest.raises(UserError, match="needs kv_lora_rank=512 and qk_rope_head_dim=64, not 256 and 64"):
        check_generation(arch, bf16, on_gpu=False)


def test_an_engine_size_that_vllm_would_fail_on_is_refused(qwen2, gpt_oss):
    arch = architecture(read_hf_config(qwen2))  # 4 heads, 2 key-value heads
    for size in (1, 2, 4):
        arch.check_engine_layout(size, expert_parallel=False)
    with pytest.raises(UserError, match="rollout.tensor_parallel_size=3 .* allow 1, 2 or 4; use 2"):
        arch.check_engine_layout(3, expert_parallel=False)
    sections = {"model": {"path": "m"}, "data": {"train": "arithmetic"}, "rollout": {"tensor_parallel_size": 2}}
    arch = architecture(read_hf_config(gpt_oss))
    check_generation(arch, parse_config(sections), on_gpu=True)
    with pytest.raises(UserError, match="96 features to be a multiple of 32; use 1"):
        check_generation(arch, parse_config(sections), on_gpu=False)
