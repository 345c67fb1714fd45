"""The models of docs/models.md as they are published: a row for each layout of keys, tensors and tokenizer files.

Keys and sizes are those of the models' config.json; listed_folders.py writes a row as a small folder.
"""

from dataclasses import dataclass, field
from typing import Any

from model_families import REMOTE_CODE
from published_models import GEMMA4_12B, MODELS, NEMOTRON_3_NANO, QWEN3_5_4B, QWEN3_VL_4B, QWEN4_35B


@dataclass(frozen=True)
class Listed:
    billions: float  # of parameters of the text model, without MTP layers
    keys: dict[str, Any]
    tokenizer_class: str = "PreTrainedTokenizerFast"
    vocabulary: str = "bytes"  # or sentencepiece, or tiktoken (remote code)
    dtype: str = "bfloat16"
    dtypes: dict[str, str] = field(default_factory=dict)  # of the tensors whose names end like this
    stacked: tuple[str, ...] = ()  # beginnings of the names under which a tensor holds all experts
    extra: tuple[str, ...] = ()  # further tensors (inv_freq, lm_head) and files
    served_in: str = "fp32"  # the most exact precision in which vLLM's CPU build runs it


def sizes(layers, hidden, mlp, heads, kv_heads, vocabulary, positions):
    names = "num_hidden_layers hidden_size intermediate_size num_attention_heads num_key_value_heads vocab_size"
    keys = dict(zip(names.split(), (layers, hidden, mlp, heads, kv_heads, vocabulary), strict=True))
    return keys | {"max_position_embeddings": positions}


def causal(model_type, name, eps, theta, **more):
    """What transformers 4 wrote for every decoder."""
    keys = {"architectures": [f"{name}ForCausalLM"], "model_type": model_type, "rms_norm_eps": eps, "rope_theta": theta}
    keys |= {"attention_dropout": 0.0, "hidden_act": "silu", "initializer_range": 0.02, "use_cache": True}
    keys |= {"bos_token_id": 1, "eos_token_id": 2, TIE: False, "torch_dtype": "bfloat16"}
    return keys | {"transformers_version": "4.46.3"} | more


def without(keys, *names):
    return {key: value for key, value in keys.items() if key not in names}


TIE, QUANTIZED = "tie_word_embeddings", "quantization_config"
TIED = {TIE: True}
BLOCKS = {"quant_method": "fp8", "fmt": "e4m3", "activation_scheme": "dynamic", "weight_block_size": [128, 128]}
FLOAT8 = {"num_bits": 8, "type": "float", "symmetric": True}
CHANNELS = {"quant_method": "compressed-tensors", "format": "float-quantized", "ignore": ["lm_head"]}
CHANNELS["config_groups"] = {
    "group_0": {
        "targets": ["Linear"],
        "weights": FLOAT8 | {"strategy": "channel", "dynamic": False},
        "input_activations": FLOAT8 | {"strategy": "token", "dynamic": True},
    }
}

LLAMA = causal("llama", "Llama", 1e-5, 500000.0, attention_bias=False, pretraining_tp=1, rope_scaling=None)
LLAMA_2 = without(LLAMA, "attention_bias", "attention_dropout", "rope_theta") | {"pad_token_id": 0}
LLAMA3_ROPE = {"rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0}
LLAMA3_ROPE["original_max_position_embeddings"] = 8192
LLAMA_3_1 = LLAMA | {"mlp_bias": False, "rope_scaling": LLAMA3_ROPE, "eos_token_id": [128001, 128008, 128009]}
FBGEMM = {"quant_method": "fbgemm_fp8", "activation_scale_ub": 1200.0, "modules_to_not_convert": ["lm_head"]}
SMOLLM2 = LLAMA | sizes(30, 576, 1536, 9, 3, 49152, 8192) | {"rope_theta": 100000, "mlp_bias": False}
SMOLLM2 |= {"is_llama_config": True, "rope_interleaved": False, "pad_token_id": 2}
SMOLLM2["transformers.js_config"] = {"kv_cache_dtype": {"fp16": "float16"}}

MISTRAL = causal("mistral", "Mistral", 1e-5, 1000000.0, sliding_window=None)
NATIVE = ("consolidated.safetensors", "params.json")  # Mistral's own format, in the same folder

QWEN2 = causal("qwen2", "Qwen2", 1e-6, 1000000.0, use_sliding_window=False, max_window_layers=28)
QWEN2_MATH = QWEN2 | MODELS["qwen2_5_math_7b"][1] | {"rope_theta": 10000, "sliding_window": 4096, "use_mrope": False}
OF_QWEN3 = {"attention_bias": False, "rope_scaling": None, "sliding_window": None, "use_sliding_window": False}
QWEN3 = causal("qwen3", "Qwen3", 1e-6, 1000000, head_dim=128, max_window_layers=28, **OF_QWEN3)
QWEN3_MOE = QWEN3 | {"mlp_only_layers": [], "output_router_logits": False, "router_aux_loss_coef": 0.001}
CODER = without(QWEN3_MOE, "attention_bias", "bos_token_id") | MODELS["qwen3_235b_a22b"][1]
CODER |= sizes(62, 6144, 8192, 96, 8, 151936, 262144) | {"num_experts": 160, "moe_intermediate_size": 2560}
CODER |= {"qkv_bias": False, "use_qk_norm": True, "shared_expert_intermediate_size": 0}

PATCHES = {"patch_size": 16, "spatial_merge_size": 2, "temporal_patch_size": 2, "num_position_embeddings": 2304}
IMAGE_TOKENS = dict.fromkeys(("image_token_id", "video_token_id", "vision_start_token_id", "vision_end_token_id"), 3)
QWEN_TEXT = {"attention_bias": False, "attention_dropout": 0.0, "dtype": "bfloat16", "eos_token_id": 2}
QWEN_TEXT |= {"hidden_act": "silu", "initializer_range": 0.02, "rms_norm_eps": 1e-6, "use_cache": True}


def qwen_with_images(model_type, name, text, tied=False, **more):
    """Before Qwen3.6, text_config mentions tied embeddings only if it has them."""
    vision = QWEN3_VL_4B["vision_config"] | PATCHES | {"model_type": model_type, "out_hidden_size": text["hidden_size"]}
    vision |= {} if model_type.startswith("qwen3_vl") else {"deepstack_visual_indexes": []}
    text = QWEN_TEXT | without(text, "architectures") | (TIED if tied else {}) | {"model_type": f"{model_type}_text"}
    keys = {"architectures": [f"{name}ForConditionalGeneration"], "model_type": model_type, TIE: tied, **IMAGE_TOKENS}
    return keys | {"text_config": text, "vision_config": vision, "transformers_version": "4.57.0.dev0"} | more


def hybrid(text, **changes):
    text = text | changes
    kinds = ["linear_attention"] * 3 + ["full_attention"]
    return text | {"layer_types": kinds * (text["num_hidden_layers"] // 4)}


def qwen3_5_moe(layers, hidden, heads, value_heads, experts, per_token, features, **more):
    text = without(QWEN3_5_4B | sizes(layers, hidden, 0, heads, 2, 248320, 262144), "intermediate_size", TIE)
    text |= {"linear_num_value_heads": value_heads, "num_experts": experts, "num_experts_per_tok": per_token}
    text |= {"moe_intermediate_size": features, "shared_expert_intermediate_size": features}
    return qwen_with_images("qwen3_5_moe", "Qwen3_5Moe", hybrid(text, router_aux_loss_coef=0.001, **more))


QWEN3_VL = without(QWEN3_VL_4B["text_config"], TIE) | {"bos_token_id": 1}
QWEN3_VL_8B = QWEN3_VL | sizes(36, 4096, 12288, 32, 8, 151936, 262144)
QWEN3_6 = {"bos_token_id": 2, "pad_token_id": None, "partial_rotary_factor": 0.25, TIE: False}
QWEN3_8 = without(QWEN3_5_4B, "mlp_only_layers") | sizes(64, 5120, 17408, 24, 4, 248320, 262144) | QWEN3_6
QWEN3_8 = hybrid(QWEN3_8, linear_num_value_heads=48, output_gate_type="swish")
QWEN4 = QWEN4_35B | {"bos_token_id": 2, "pad_token_id": None, "output_router_logits": False}
QWEN4 |= {"mtp": {"hybrid": True, "layer_types": ["full_attention"], "num_hidden_layers": 1}}
FLASH_NEXT = hybrid(QWEN4, num_hidden_layers=48, hidden_size=2560, num_attention_heads=24, linear_num_value_heads=48)
FLASH_NEXT |= {"num_experts": 512, "num_experts_per_tok": 10, "hc_lowrank": 320, "max_position_embeddings": 262144}
FLASH_NEXT |= {"moe_intermediate_size": 640, "shared_expert_intermediate_size": 640}
FLASH_NEXT |= {"ple_embed_dim": 2560, "ngram_vocab_size_base": 20_000_000}
DELTA_NET = {"tokenizer_class": "Qwen2Tokenizer", "served_in": "bf16"}
FLOAT32 = {"A_log": "float32", "linear_attn.norm.weight": "float32"}  # in Qwen3.5, not in 3.6

# transformers 4.46 wrote every key of its base class into a nested config.
NESTED = dict.fromkeys(("bad_words_ids", "finetuning_task", "prefix", "problem_type", "task_specific_params"))
NESTED |= dict.fromkeys(("add_cross_attention", "is_decoder", "tf_legacy_loss", "torchscript", "use_bfloat16"), False)
NESTED |= {"id2label": {"0": "LABEL_0", "1": "LABEL_1"}, "label2id": {"LABEL_0": 0, "LABEL_1": 1}}
NESTED |= {"pruned_heads": {}, "top_k": 50, "max_length": 20}
VLLAMA = SMOLLM2 | NESTED | {"architectures": ["VLlama3ForCausalLM"], "_flash_attn_2_enabled": True, "head_dim": 64}
VLLAMA |= {"neftune_noise_alpha": 0.0, "qk_layer_norms": False, "use_resampler": False}
VLLAMA |= {"perceiver_config": {"model_type": "vllama3", "resampler_depth": 6}}
SIGLIP = {"hidden_size": 1152, "intermediate_size": 4304, "num_attention_heads": 16, "num_hidden_layers": 27}


def smolvlm(text, **more):
    keys = {"architectures": ["Idefics3ForConditionalGeneration"], "model_type": "idefics3", "image_token_id": 3}
    keys |= {"scale_factor": 4, TIE: False, "use_cache": True, "vocab_size": text["vocab_size"]}
    vision = SIGLIP | {"model_type": "idefics3", "image_size": 512, "patch_size": 16}
    return keys | {"text_config": text, "vision_config": vision, "torch_dtype": "bfloat16"} | more


SIGMOID = {"norm_topk_prob": True, "n_group": 1, "topk_group": 1, "n_shared_experts": 1, "first_k_dense_replace": 1}
SIGMOID |= {"num_experts_per_tok": 8, "num_nextn_predict_layers": 1}
GLM = without(causal("glm4_moe", "Glm4Moe", 1e-5, 1000000, rope_scaling=None, **SIGMOID), "bos_token_id")
GLM |= {"eos_token_id": [151329, 151336, 151338], "pad_token_id": 151329}
GLM_AIR = GLM | sizes(46, 4096, 10944, 96, 8, 151552, 131072) | {"head_dim": 128, "partial_rotary_factor": 0.5}
GLM_AIR |= {"attention_bias": True, "use_qk_norm": False, "routed_scaling_factor": 1.0}
GLM_AIR |= {"n_routed_experts": 128, "moe_intermediate_size": 1408}
GLM_4_5 = GLM_AIR | sizes(92, 5120, 12288, 96, 8, 151552, 131072) | {"use_qk_norm": True, "first_k_dense_replace": 3}
GLM_4_5 |= {"n_routed_experts": 160, "moe_intermediate_size": 1536, "routed_scaling_factor": 2.5}
MLA = {"attention_bias": False, "kv_lora_rank": 512, "qk_rope_head_dim": 64, "topk_method": "noaux_tc"}
FLASH = without(GLM, "torch_dtype", "use_cache") | MLA | sizes(47, 2048, 10240, 20, 20, 154880, 202752)
FLASH |= {"architectures": ["Glm4MoeLiteForCausalLM"], "model_type": "glm4_moe_lite", "dtype": "bfloat16"}
FLASH |= {"q_lora_rank": 768, "qk_nope_head_dim": 192, "v_head_dim": 256, "partial_rotary_factor": 1.0}
FLASH |= {"n_routed_experts": 64, "num_experts_per_tok": 4, "moe_intermediate_size": 1536, "routed_scaling_factor": 1.8}

DEEPSEEK = causal("deepseek_v3", "DeepseekV3", 1e-6, 10000, auto_map=REMOTE_CODE, moe_layer_freq=1, **SIGMOID, **MLA)
DEEPSEEK |= {"scoring_func": "sigmoid", "ep_size": 1, "q_lora_rank": 1536, "qk_nope_head_dim": 128, "v_head_dim": 128}
YARN = {"type": "yarn", "mscale": 1.0, "mscale_all_dim": 1.0, "original_max_position_embeddings": 4096}
V3 = DEEPSEEK | sizes(61, 7168, 18432, 128, 128, 129280, 163840) | {"n_group": 8, "topk_group": 4}
V3 |= {"first_k_dense_replace": 3, "n_routed_experts": 256, "moe_intermediate_size": 2048, "routed_scaling_factor": 2.5}
V3 |= {"rope_scaling": YARN | {"factor": 40, "beta_fast": 32, "beta_slow": 1}}
MOONSHOT = {"aux_loss_alpha": 0.001, "seq_aux": True, "pretraining_tp": 1, "rope_theta": 50000.0}
KIMI = without(DEEPSEEK, "ep_size") | MOONSHOT | sizes(61, 7168, 18432, 64, 64, 163840, 131072)
KIMI |= {"model_type": "kimi_k2", "n_routed_experts": 384, "moe_intermediate_size": 2048, QUANTIZED: BLOCKS}
KIMI |= {"num_nextn_predict_layers": 0, "routed_scaling_factor": 2.827}
KIMI |= {"rope_scaling": YARN | {"factor": 32.0, "beta_fast": 1.0, "beta_slow": 1.0}}
REMOTE_TOKENIZER = {"tokenizer_class": "TikTokenTokenizer", "vocabulary": "tiktoken"}
BIAS = {"e_score_correction_bias": "float32"}

GPT_OSS = without(causal("gpt_oss", "GptOss", 1e-5, 150000, attention_bias=True), "bos_token_id", "torch_dtype")
GPT_OSS |= sizes(24, 2880, 2880, 64, 8, 201088, 131072) | {"head_dim": 64, "sliding_window": 128, "swiglu_limit": 7.0}
GPT_OSS |= {"num_local_experts": 32, "num_experts_per_tok": 4, "experts_per_token": 4, "initial_context_length": 4096}
GPT_OSS |= {"output_router_logits": False, "router_aux_loss_coef": 0.9, "pad_token_id": 199999}
GPT_OSS["layer_types"] = ["sliding_attention", "full_attention"] * 12
GPT_OSS["rope_scaling"] = {"rope_type": "yarn", "factor": 32.0, "beta_fast": 32.0, "beta_slow": 1.0, "truncate": False}
GPT_OSS["rope_scaling"]["original_max_position_embeddings"] = 4096
MXFP4 = {"quant_method": "mxfp4", "modules_to_not_convert": ["model.layers.*.self_attn", "lm_head"]}

GEMMA = without(causal("gemma3_text", "Gemma3", 1e-6, 1000000, attention_bias=False), "hidden_act", TIE)
GEMMA |= {"attn_logit_softcapping": None, "final_logit_softcapping": None, "hidden_activation": "gelu_pytorch_tanh"}
GEMMA |= {"head_dim": 256, "query_pre_attn_scalar": 256, "rope_local_base_freq": 10000, "rope_scaling": None}
GEMMA |= {"sliding_window": 512, "eos_token_id": [1, 106], "pad_token_id": 0}
GEMMA_270M = GEMMA | sizes(18, 640, 2048, 4, 1, 262144, 32768) | {"use_bidirectional_attention": False}
GEMMA_270M |= {"_sliding_window_pattern": 6, "layer_types": (["sliding_attention"] * 5 + ["full_attention"]) * 3}
GEMMA_1B = GEMMA | sizes(26, 1152, 6912, 4, 1, 262144, 32768)
GEMMA_1B |= {"sliding_window_pattern": 6, "cache_implementation": "hybrid"}
GEMMA_27B = {"head_dim": 128, "num_attention_heads": 32, "num_key_value_heads": 16, "query_pre_attn_scalar": 168}
IN_FULL = without(GEMMA, "architectures", "bos_token_id", "eos_token_id", "pad_token_id", "transformers_version")
IN_FULL |= GEMMA_27B | {"vocab_size": 262208, "max_position_embeddings": 131072}
IN_FULL["layer_types"] = [*GEMMA_270M["layer_types"] * 4][:62]
GEMMA_TOKENIZER = {"tokenizer_class": "GemmaTokenizer", "vocabulary": "sentencepiece"}


def gemma_with_images(layers, hidden, mlp, **text):
    """text_config has only the keys that differ from their defaults, unless `text` adds the others."""
    text |= {"model_type": "gemma3_text", "num_hidden_layers": layers, "hidden_size": hidden, "intermediate_size": mlp}
    text |= {"rope_scaling": {"factor": 8.0, "rope_type": "linear"}, "sliding_window": 1024}
    vision = SIGLIP | {
        "model_type": "siglip_vision_model",
        "image_size": 896,
        "patch_size": 14,
        "vision_use_head": False,
    }
    keys = {"architectures": ["Gemma3ForConditionalGeneration"], "model_type": "gemma3", "eos_token_id": [1, 106]}
    keys |= {"boi_token_index": 255999, "eoi_token_index": 256000, "image_token_index": 262144}
    keys |= {"mm_tokens_per_image": 256, "initializer_range": 0.02, "torch_dtype": "bfloat16"}
    return keys | {"text_config": text, "vision_config": vision}


GEMMA4 = without(GEMMA4_12B, "architectures") | {"attention_bias": False, "rms_norm_eps": 1e-6, "eos_token_id": 1}
GEMMA4 |= {"enable_moe_block": False, "num_kv_shared_layers": 0, "use_double_wide_mlp": False}
GEMMA4 |= dict.fromkeys(("num_experts", "top_k_experts", "expert_intermediate_size"))
GEMMA4 |= {"hidden_activation": "gelu_pytorch_tanh", "vocab_size_per_layer_input": 262144}
GEMMA4["rope_parameters"] = {
    "full_attention": {"partial_rotary_factor": 0.25, "rope_theta": 1000000.0, "rope_type": "proportional"},
    "sliding_attention": {"rope_theta": 10000.0, "rope_type": "default"},
}
GEMMA4_A4B = sizes(30, 2816, 2112, 16, 8, 262144, 262144) | {"num_global_key_value_heads": 2, "enable_moe_block": True}
GEMMA4_A4B |= {"num_experts": 128, "top_k_experts": 8, "moe_intermediate_size": 704}
GEMMA4_E2B = sizes(35, 1536, 6144, 8, 1, 262144, 131072) | {"num_global_key_value_heads": None, "sliding_window": 512}
GEMMA4_E2B |= {"hidden_size_per_layer_input": 256, "num_kv_shared_layers": 20, "use_double_wide_mlp": True}
GEMMA4_E2B["attention_k_eq_v"] = False


def gemma4(text, period=6, model_type="gemma4", **more):
    text = GEMMA4 | text | {"model_type": f"{model_type}_text"}
    kinds = ["sliding_attention"] * (period - 1) + ["full_attention"]
    text["layer_types"] = kinds * (text["num_hidden_layers"] // period)
    vision = {"model_type": f"{model_type}_vision", "patch_size": 16}
    if model_type == "gemma4":
        vision |= SIGLIP | {"num_key_value_heads": 16, "head_dim": 72, "position_embedding_size": 10240}
        more |= {"architectures": ["Gemma4ForConditionalGeneration"], "vision_soft_tokens_per_image": 280}
    keys = dict.fromkeys(("audio_token_id", "image_token_id", "video_token_id"), 3) | {"eos_token_id": [1, 106]}
    return keys | {"model_type": model_type, "text_config": text, "vision_config": vision, "audio_config": None} | more


NEMOTRON = NEMOTRON_3_NANO | dict.fromkeys(("attention_bias", "mamba_proj_bias", "mlp_bias", "use_bias"), False)
NEMOTRON |= {"chunk_size": 128, "conv_kernel": 4, "expand": 2, "layer_norm_epsilon": 1e-5, "mlp_hidden_act": "relu2"}
NEMOTRON |= {"time_step_floor": 1e-4, "time_step_max": 0.1, "time_step_min": 1e-3, "use_mamba_kernels": True}
NEMOTRON |= {"bos_token_id": 1, "eos_token_id": 2, "pad_token_id": 0, "hidden_dropout": 0.0, "sliding_window": None}
NEMOTRON["auto_map"] = {
    "AutoConfig": "configuration_nemotron_h.NemotronHConfig",
    "AutoModelForCausalLM": "modeling_nemotron_h.NemotronHForCausalLM",
}
NANO = NEMOTRON | {"n_group": 1, "topk_group": 1, "n_shared_experts": 1, "norm_topk_prob": True, "norm_eps": 1e-5}
NANO |= {"num_hidden_layers": 52, "partial_rotary_factor": 1.0, "rope_theta": 10000}
ULTRA = without(NANO, "hybrid_override_pattern", "num_hidden_layers") | {"time_step_limit": [0.0, 1e308]}
ULTRA |= {"hidden_size": 8192, "num_attention_heads": 64, "mamba_num_heads": 256, "n_routed_experts": 512}
ULTRA |= {"moe_intermediate_size": 5120, "moe_shared_expert_intermediate_size": 10240, "moe_latent_size": 2048}
ULTRA |= {"num_experts_per_tok": 22, "num_nextn_predict_layers": 1, "mtp_layers_block_type": ["attention", "moe"]}
ULTRA["layers_block_type"] = (["mamba", "moe"] * 3 + ["mamba", "attention", "moe"]) * 12  # in a like order
NEMOTRON_H = {key: value for key, value in NEMOTRON.items() if "expert" not in key and key[:4] not in ("moe_", "rout")}
NEMOTRON_H = without(NEMOTRON_H, "head_dim") | sizes(118, 8192, 32768, 64, 8, 131072, 8192)
NEMOTRON_H |= {"attention_head_dim": 128, "mamba_num_heads": 256, "ssm_state_size": 256, "rms_norm_eps": 1e-5}
NEMOTRON_H |= {"time_step_limit": [0.0, float("inf")], "time_step_rank": 512}
NEMOTRON_H["hybrid_override_pattern"] = "M-M-M-M*-" + "M-M-M-M-M*-" * 9 + "M-" * 5

QWEN2_5_VL = QWEN2 | sizes(28, 3584, 18944, 28, 4, 152064, 128000) | IMAGE_TOKENS | {"vision_token_id": 3}
QWEN2_5_VL |= {"architectures": ["Qwen2_5_VLForConditionalGeneration"], "model_type": "qwen2_5_vl"}
QWEN2_5_VL |= {"sliding_window": 32768, "rope_scaling": {"type": "mrope", "mrope_section": [16, 24, 24]}}
QWEN2_5_VL["vision_config"] = {"depth": 32, "hidden_size": 1280, "intermediate_size": 3420, "num_heads": 16}
QWEN2_5_VL["vision_config"] |= {"in_chans": 3, "out_hidden_size": 3584, "spatial_patch_size": 14, "window_size": 112}
QWEN3_VL_MOE = QWEN3_VL | sizes(48, 2048, 6144, 32, 4, 151936, 262144) | {"norm_topk_prob": True}
QWEN3_VL_MOE |= {"num_experts": 128, "num_experts_per_tok": 8, "moe_intermediate_size": 768}
QWEN3_VL_MOE |= {"decoder_sparse_step": 1, "mlp_only_layers": []}
SMOLLM3 = causal("smollm3", "SmolLM3", 1e-6, 5000000.0, attention_bias=False, mlp_bias=False, pretraining_tp=2, **TIED)
SMOLLM3 |= sizes(36, 2048, 11008, 16, 4, 128256, 65536) | {"layer_types": ["full_attention"] * 36, "rope_scaling": None}
SMOLLM3 |= {"no_rope_layer_interval": 4, "no_rope_layers": [1, 1, 1, 0] * 9}
SMOLLM3 |= {"sliding_window": None, "use_sliding_window": False, "pad_token_id": 128004, "max_window_layers": 28}
SMOLLM3_BASE = without(SMOLLM3, "layer_types", "max_window_layers", "mlp_bias", "no_rope_layers")
SMOLLM3_BASE["bos_token_id"] = None
OLMO3_ROPE = {"rope_type": "yarn", "factor": 8.0, "original_max_position_embeddings": 8192, "beta_fast": 32}
OLMO3_ROPE |= {"beta_slow": 1, "attention_factor": 1.2079441541679836}
GRANITE = causal("granite", "Granite", 1e-5, 1e7, attention_bias=False, mlp_bias=False, rope_scaling=None, **TIED)
GRANITE |= {"attention_multiplier": 0.0078125, "embedding_multiplier": 12.0, "residual_multiplier": 0.22}
GRANITE |= {"logits_scaling": 16.0, "pad_token_id": 0}
GRANITE_4_1 = GRANITE | sizes(64, 4096, 32768, 32, 8, 100352, 131072) | {"rope_theta": 50000000}
GRANITE_4_1 |= {"init_method": "mup", "initializer_range": 0.1, "residual_multiplier": 0.175}
GRANITE_4_2 = GRANITE | sizes(40, 2560, 8192, 40, 8, 100352, 131072) | {"initializer_range": 0.1, TIE: False}
GRANITE_4_2 |= dict.fromkeys(("embedding_multiplier", "residual_multiplier", "logits_scaling"), 1.0)
GRANITE_4_2 |= {"attention_multiplier": 0.015625, "rope_parameters": {"rope_theta": 10000000, "rope_type": "default"}}
GRANITE_4_0 = (
    without(GRANITE, "mlp_bias") | sizes(28, 1024, 2048, 16, 4, 100352, 32768) | {"residual_multiplier": 0.263}
)
GRANITE_4_0 |= {"model_type": "granitemoehybrid", "architectures": ["GraniteMoeHybridForCausalLM"]}
GRANITE_4_0 |= {"attention_multiplier": 0.015625, "logits_scaling": 4, "init_method": "mup", "initializer_range": 0.1}
GRANITE_4_0 |= {"layer_types": ["attention"] * 28, "position_embedding_type": "rope", "shared_intermediate_size": 2048}
GRANITE_4_0 |= {"num_local_experts": 0, "num_experts_per_tok": 0, "normalization_function": "rmsnorm"}
GRANITE_4_0 |= {"output_router_logits": False, "router_aux_loss_coef": 0.01}
GRANITE_4_0 |= {"mamba_n_heads": 128, "mamba_d_head": 16, "mamba_expand": 2, "mamba_n_groups": 1, "mamba_d_state": 256}
GRANITE_4_0 |= {"mamba_chunk_size": 256, "mamba_d_conv": 4, "mamba_conv_bias": True, "mamba_proj_bias": False}
PHI = causal("phi3", "Phi3", 1e-5, 10000.0, attention_bias=False, embd_pdrop=0.0, resid_pdrop=0.0, pad_token_id=0)
PHI_4 = PHI | sizes(40, 5120, 17920, 40, 10, 100352, 16384) | {"rope_theta": 250000, "rope_scaling": None}
PHI_4 |= {"auto_map": {}, "original_max_position_embeddings": 16384, "sliding_window": None}
PHI_4_MINI = PHI | sizes(32, 3072, 8192, 24, 8, 200064, 131072) | TIED | {"sliding_window": 262144}
PHI_4_MINI |= {"full_attn_mod": 1, "interpolate_factor": 1, "lm_head_bias": False, "mlp_bias": False}
PHI_4_MINI |= {"original_max_position_embeddings": 4096, "partial_rotary_factor": 0.75}
# Its long factors rise like these, from 1 to 47.77.
PHI_4_MINI["rope_scaling"] = {"type": "longrope", "short_factor": [1.0] * 48, "long_factor": [*range(1, 49)]}
PHI_4_MINI["auto_map"] = {
    "AutoConfig": "configuration_phi3.Phi3Config",
    "AutoModelForCausalLM": "modeling_phi3.Phi3ForCausalLM",
    "AutoTokenizer": "Xenova/gpt-4o",
}


def olmo3(layers, hidden, mlp, heads, kv_heads):
    keys = causal("olmo3", "Olmo3", 1e-6, 500000, attention_bias=False, rope_scaling=OLMO3_ROPE, pad_token_id=100277)
    keys |= {"layer_types": (["sliding_attention"] * 3 + ["full_attention"]) * (layers // 4), "sliding_window": 4096}
    return without(keys, "bos_token_id") | sizes(layers, hidden, mlp, heads, kv_heads, 100278, 65536)


LISTED = {
    "Llama-2-7b": Listed(
        6.74,
        LLAMA_2 | sizes(32, 4096, 11008, 32, 32, 32000, 4096) | {"torch_dtype": "float16"},
        "LlamaTokenizer",
        "sentencepiece",
        dtype="float16",
        dtypes={"inv_freq": "float32"},
        extra=("inv_freq",),
    ),
    "TinyLlama-1.1B": Listed(
        1.1,
        LLAMA | sizes(22, 2048, 5632, 32, 4, 32000, 2048) | {"rope_theta": 10000.0},
        "LlamaTokenizer",
        "sentencepiece",
    ),
    "Llama-3.1-405B-FP8": Listed(
        405.85, LLAMA_3_1 | sizes(126, 16384, 53248, 128, 8, 128256, 131072) | {QUANTIZED: FBGEMM}
    ),
    "Llama-3.2-3B": Listed(
        3.21, LLAMA_3_1 | MODELS["llama_3_2_3b"][1] | {"rope_scaling": LLAMA3_ROPE | {"factor": 32.0}}
    ),
    "SmolLM2-135M": Listed(0.135, SMOLLM2 | TIED, "GPT2Tokenizer"),
    "DeepSeek-R1-Distill-Llama-8B": Listed(
        8.03, LLAMA_3_1 | sizes(32, 4096, 14336, 32, 8, 128256, 131072), "LlamaTokenizerFast"
    ),
    "Mistral-7B-v0.3": Listed(
        7.25,
        MISTRAL | sizes(32, 4096, 14336, 32, 8, 32768, 32768),
        "LlamaTokenizer",
        "sentencepiece",
        extra=(*NATIVE, "tokenizer.model.v3"),
    ),
    "Mistral-Nemo": Listed(
        12.25,
        MISTRAL | sizes(40, 5120, 14336, 32, 8, 131072, 131072) | {"head_dim": 128},
        extra=(*NATIVE, "tekken.json"),
    ),
    "Qwen2.5-0.5B": Listed(
        0.494, QWEN2 | sizes(24, 896, 4864, 14, 2, 151936, 32768) | TIED | {"sliding_window": 32768}, "Qwen2Tokenizer"
    ),
    "DeepSeek-R1-Distill-Qwen-7B": Listed(7.62, QWEN2_MATH | {"max_position_embeddings": 131072}, "LlamaTokenizerFast"),
    "Qwen3-0.6B": Listed(
        0.596, QWEN3 | sizes(28, 1024, 3072, 16, 8, 151936, 40960) | TIED, "Qwen2Tokenizer", extra=("lm_head",)
    ),
    "Qwen3-32B-FP8": Listed(32.8, QWEN3 | MODELS["qwen3_32b"][1] | {QUANTIZED: BLOCKS}, "Qwen2Tokenizer"),
    "Qwen3-235B-A22B-FP8": Listed(
        235.1, QWEN3_MOE | MODELS["qwen3_235b_a22b"][1] | {QUANTIZED: BLOCKS}, "Qwen2Tokenizer"
    ),
    "Qwen3-Coder-480B-A35B": Listed(480.2, CODER, "Qwen2Tokenizer"),
    "Qwen3-VL-4B": Listed(4.02, qwen_with_images("qwen3_vl", "Qwen3VL", QWEN3_VL, tied=True), "Qwen2Tokenizer"),
    "Qwen3-VL-8B": Listed(8.19, qwen_with_images("qwen3_vl", "Qwen3VL", QWEN3_VL_8B), "Qwen2Tokenizer"),
    "Qwen3.5-4B": Listed(
        4.21, qwen_with_images("qwen3_5", "Qwen3_5", hybrid(QWEN3_5_4B), tied=True), dtypes=FLOAT32, **DELTA_NET
    ),
    "Qwen3.8-27B": Listed(
        26.9, qwen_with_images("qwen3_5", "Qwen3_5", QWEN3_8, language_model_only=False), **DELTA_NET
    ),
    "Qwen3.5-397B-A17B": Listed(
        396.3, qwen3_5_moe(60, 4096, 32, 64, 512, 10, 1024), dtypes=FLOAT32, stacked=("model.",), **DELTA_NET
    ),
    "Qwen3.5-122B-A10B-FP8": Listed(
        122.1, qwen3_5_moe(48, 3072, 32, 64, 256, 8, 1024) | {QUANTIZED: BLOCKS}, dtypes=FLOAT32, **DELTA_NET
    ),
    "Qwen3.6-35B-A3B": Listed(
        34.66,
        qwen3_5_moe(40, 2048, 16, 32, 256, 8, 512, output_router_logits=False, **QWEN3_6),
        stacked=("model.", "mtp."),
        **DELTA_NET,
    ),
    "Qwen3.8-Flash-Next": Listed(
        125.7,  # without the n-gram table, like the next
        qwen_with_images("qwen4_exp", "Qwen4Exp", FLASH_NEXT, language_model_only=False),
        stacked=("model.", "mtp."),
        **DELTA_NET,
    ),
    "Qwen4-35B-A3B": Listed(
        35.04, qwen_with_images("qwen4_moe", "Qwen4Moe", hybrid(QWEN4)), stacked=("model.", "mtp."), **DELTA_NET
    ),
    "SmolVLM-256M": Listed(0.163, smolvlm(VLLAMA | {"vocab_size": 49280, "pixel_shuffle_factor": 4}), "GPT2Tokenizer"),
    "SmolVLM-2.2B": Listed(
        1.81,
        smolvlm(VLLAMA | sizes(24, 2048, 8192, 32, 32, 49155, 16384), image_seq_len=81, scale_factor=3),
        "GPT2Tokenizer",
    ),
    "GLM-4.5-Air": Listed(106.85, GLM_AIR, "PreTrainedTokenizer", dtypes=BIAS),
    "GLM-4.5-FP8": Listed(352.8, GLM_4_5 | {QUANTIZED: CHANNELS}, "PreTrainedTokenizer", dtypes=BIAS),
    "GLM-4.6": Listed(352.8, GLM_4_5 | {"max_position_embeddings": 202752}, "PreTrainedTokenizer", dtypes=BIAS),
    "GLM-4.7-Flash": Listed(29.94, FLASH, "PreTrainedTokenizer", dtypes=BIAS),
    "DeepSeek-V3": Listed(671.0, V3 | {QUANTIZED: BLOCKS}, "LlamaTokenizerFast", dtypes=BIAS),
    "Moonlight-16B-A3B": Listed(
        15.96, DEEPSEEK | MOONSHOT | MODELS["moonlight_16b_a3b"][1] | {"rms_norm_eps": 1e-5}, **REMOTE_TOKENIZER
    ),
    "Kimi-K2": Listed(1026.4, KIMI, dtypes=BIAS, extra=("inv_freq",), **REMOTE_TOKENIZER),
    "Kimi-K2-BF16": Listed(1026.4, without(KIMI, QUANTIZED), dtypes=BIAS, **REMOTE_TOKENIZER),  # stays a kimi_k2
    "gpt-oss-20b": Listed(20.91, GPT_OSS | {QUANTIZED: MXFP4}),
    "gpt-oss-20b-bf16": Listed(20.91, GPT_OSS, dtypes=dict.fromkeys(("gate_up_proj", "down_proj"), "float8_e5m2")),
    "gemma-3-270m": Listed(0.268, GEMMA_270M, **GEMMA_TOKENIZER),
    "gemma-3-1b": Listed(1.0, GEMMA_1B, **GEMMA_TOKENIZER),
    "gemma-3-4b": Listed(3.88, gemma_with_images(34, 2560, 10240), **GEMMA_TOKENIZER),
    "gemma-3-27b": Listed(27.0, gemma_with_images(62, 5376, 21504, **GEMMA_27B), **GEMMA_TOKENIZER),
    "medgemma-27b": Listed(27.0, gemma_with_images(62, 5376, 21504, **IN_FULL), **GEMMA_TOKENIZER),
    "gemma-4-E2B": Listed(4.63, gemma4(GEMMA4_E2B, period=5, **TIED), **GEMMA_TOKENIZER),
    "gemma-4-12B": Listed(11.91, gemma4({}, model_type="gemma4_unified"), **GEMMA_TOKENIZER),
    "gemma-4-26B-A4B": Listed(25.23, gemma4(GEMMA4_A4B, **TIED), stacked=("model.",), **GEMMA_TOKENIZER),
    "SmolLM3-3B": Listed(3.075, SMOLLM3),
    "SmolLM3-3B-Base": Listed(3.075, SMOLLM3_BASE),
    "Olmo-3-7B": Listed(7.298, olmo3(32, 4096, 11008, 32, 32), "GPT2Tokenizer"),
    "Olmo-3-32B": Listed(32.23, olmo3(64, 5120, 27648, 40, 8), "GPT2Tokenizer"),
    "granite-3.3-8b": Listed(8.17, GRANITE | sizes(40, 4096, 12800, 32, 8, 49159, 131072), "GPT2Tokenizer"),
    "granite-4.0-350m": Listed(0.3524, GRANITE_4_0, "GPT2Tokenizer"),
    "granite-4.1-30b": Listed(28.87, GRANITE_4_1, "GPT2Tokenizer"),
    "granite-4.2-3b": Listed(3.66, GRANITE_4_2, "GPT2Tokenizer"),
    "phi-4": Listed(14.66, PHI_4, "GPT2Tokenizer"),
    "Phi-4-mini": Listed(3.836, PHI_4_MINI, "GPT2Tokenizer"),
    "Nemotron-3-Nano": Listed(31.58, NANO, dtypes=BIAS),
    "Nemotron-3-Ultra": Listed(549.3, ULTRA, dtypes=BIAS),
    "Nemotron-H-56B": Listed(56.3, NEMOTRON_H),
    "Qwen2.5-VL-7B": Listed(7.62, QWEN2_5_VL, "Qwen2Tokenizer"),
    "Qwen3-VL-30B-A3B": Listed(
        30.53, qwen_with_images("qwen3_vl_moe", "Qwen3VLMoe", QWEN3_VL_MOE), "Qwen2Tokenizer", stacked=("model.",)
    ),
}
