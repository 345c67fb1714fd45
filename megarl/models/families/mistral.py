"""Mistral (7B from version 0.2, Nemo, Small 2409 and 2501): Llama under another name.

The first 7B has sliding_window=4096; with null instead, it computes the same for texts of up to 4096 tokens.
"""

from megarl.models.keys import Family

FAMILY = Family(
    "mistral",
    "MistralForCausalLM",
    fixed={"attention_bias": (False, None), "mlp_bias": (False, None), "sliding_window": (None,)},
)
