"""Qwen3 (dense): Llama with a norm on every head's queries and keys."""

from megarl.models.keys import Family

FAMILY = Family(
    "qwen3",
    "Qwen3ForCausalLM",
    qk_norm=True,
    fixed={"attention_bias": (False, None), "mlp_bias": (False, None)},
)
