"""Qwen2 and Qwen2.5 (dense): Llama with a bias on queries, keys and values."""

from megarl.models.keys import Family

FAMILY = Family(
    "qwen2",
    "Qwen2ForCausalLM",
    qkv_bias=True,
    own_head_dim=False,  # vLLM computes it from the hidden size
    fixed={"attention_bias": (True, None), "mlp_bias": (False, None)},
)
