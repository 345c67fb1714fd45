"""vLLM's arguments for speculative decoding, and the MTP head as a part of a worker's model."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from torch import nn

from megarl.config.rollout import RolloutConfig

HEAD = "mtp_head"  # its name among the modules of `with_head`
OF_HEAD = ("model_type", "architectures", "n_predict")  # keys of config.json by which vLLM builds a head
LOOKUP = {"prompt_lookup_min": 1, "prompt_lookup_max": 8}  # vLLM's default, 5-grams alone, gains a quarter as much
USUAL_GRAPH_TOKENS = 512  # up to which vLLM captures CUDA graphs by itself
OWN_SIZES = {"cudagraph_capture_sizes", "max_cudagraph_capture_size"}
Overrides = dict[str, Any] | Callable[[Any], Any]


def speculation_options(
    rollout: RolloutConfig,
    options: dict[str, Any],
    schedule: Sequence[tuple[int, int, int]] = (),
    has_head: bool = True,
) -> dict[str, Any]:
    """Return the changes to these arguments of vllm.LLM for speculation, and for the CUDA graphs of large steps.

    `schedule` has the drafts for each range of batch sizes; without it, all batches get rollout.speculative_tokens.
    """
    changes: dict[str, Any] = {"per_request_spec_decode_metrics": "summary"}
    if not rollout.speculative_tokens:
        return changes if options.get("speculative_config") else _larger_graphs(options, ())
    drafts: dict[str, Any] = {"method": "mtp"} if has_head else {"method": "ngram_gpu", **LOOKUP}
    drafts["num_speculative_tokens"] = rollout.speculative_tokens
    if any(count != rollout.speculative_tokens for *_, count in schedule):
        drafts["num_speculative_tokens_per_batch_size"] = [*schedule]
    if has_head:
        changes["hf_overrides"] = partial(_for_policy_and_head, options["hf_overrides"])
    return changes | {"speculative_config": drafts} | _larger_graphs(options, schedule)


def _larger_graphs(options: dict[str, Any], schedule: Sequence[tuple[int, int, int]]) -> dict[str, Any]:
    """Return the argument with which CUDA graphs cover every decode step, unless the user has chosen sizes."""
    fullest = {options.get("max_num_seqs", 1), *(sequences * (1 + drafts) for _, sequences, drafts in schedule)}
    compilation = options.get("compilation_config") or {}
    if options.get("enforce_eager") or max(fullest) <= USUAL_GRAPH_TOKENS:
        return {}
    if not isinstance(compilation, dict) or OWN_SIZES & {*compilation, *options}:
        return {}
    sizes = {1, 2, 4, *range(8, 256, 8), *range(256, 512, 16), *range(512, 1024, 32), *range(1024, max(fullest), 128)}
    sizes = {size for size in sizes if size < max(fullest)} | fullest
    return {"compilation_config": compilation | {"cudagraph_capture_sizes": sorted(sizes)}}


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
