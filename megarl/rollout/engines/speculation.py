"""vLLM's arguments for speculative decoding, and the MTP head as a part of a worker's model."""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from typing import Any

from torch import nn

from megarl.config.rollout import RolloutConfig

HEAD = "mtp_head"  # its name among the modules of `with_head`
OF_HEAD = ("model_type", "architectures", "n_predict")  # keys of config.json by which vLLM builds a head
# Of a step with drafts, at most. Beyond, an H100's GEMMs are compute-bound, so rejected drafts cost as much as tokens.
# vLLM's CUDA graphs cover twice as many.
DRAFTED_TOKENS = 256
Overrides = dict[str, Any] | Callable[[Any], Any]


def speculation_options(rollout: RolloutConfig, options: dict[str, Any]) -> dict[str, Any]:
    """Return the changes to these arguments of vllm.LLM; none unless they, or `rollout`, ask for speculation."""
    counted = {"per_request_spec_decode_metrics": "summary"}
    if not rollout.speculative_tokens:
        return counted if options.get("speculative_config") else {}
    count, slots = rollout.speculative_tokens, rollout.max_sequences
    drafts: dict[str, Any] = {"method": "mtp", "num_speculative_tokens": count}
    if (few := DRAFTED_TOKENS // (1 + count)) < slots:
        drafts["num_speculative_tokens_per_batch_size"] = [(1, few, count), (few + 1, slots, 0)]
    return counted | {
        "speculative_config": drafts,
        "hf_overrides": partial(_for_policy_and_head, options["hf_overrides"]),
    }


def _for_policy_and_head(overrides: Overrides, hf_config: Any) -> Any:
    """vLLM applies a function to the head's configuration too, after its own changes, but no mapping."""
    own = {key: getattr(hf_config, key) for key in OF_HEAD if hf_config.model_type.endswith("_mtp")}
    if callable(overrides):
        hf_config = overrides(hf_config)
    else:
        for key, value in overrides.items():
            if hasattr(getattr(hf_config, key, None), "model_type"):
                getattr(hf_config, key).update(value)
            else:
                setattr(hf_config, key, value)
    hf_config.update(own)
    return hf_config


def with_head(model: nn.Module, head: nn.Module | None) -> nn.Module:
    """Return a model with the same modules, and the head as one more. vLLM's own stays as it is."""
    if head is None:
        return model
    joined = copy.copy(model)
    joined._modules = {**model._modules, HEAD: head}
    return joined
