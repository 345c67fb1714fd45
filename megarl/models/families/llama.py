"""Llama: Llama 2 and 3, SmolLM2 and whatever else declares model_type llama."""

from megarl.models.keys import Family

FAMILY = Family(
    "llama",
    "LlamaForCausalLM",
    fixed={"attention_bias": (False, None), "mlp_bias": (False, None), "sliding_window": (None,)},
)
