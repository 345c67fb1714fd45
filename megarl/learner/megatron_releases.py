"""What only some supported releases of megatron-core need. Each function says when it can be deleted."""

from typing import Any

from megatron.core.transformer import multi_latent_attention

from megarl.runtime.libraries.patches import patch


def validated(config: Any) -> Any:
    """Return a config once it has passed Megatron's checks. 0.19 runs them in the constructor, and 0.21 only when the
    optimizer or DDP is built. Without 0.19, the condition can go."""
    if hasattr(config, "validate"):
        config.validate()
    return config


def allow_latent_attention_without_transformer_engine() -> None:
    """0.21's MLA calls isinstance with a class of Transformer Engine, which is None without it. No tensor is an
    instance of the empty tuple. Delete this when Megatron has corrected that."""
    if getattr(multi_latent_attention, "QuantizedTensor", ()) is None:
        patch(multi_latent_attention, "QuantizedTensor", ())
