"""vLLM's arguments for speculative decoding, and a worker's MTP head or drafter."""

import copy
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from torch import Tensor, nn

from megarl.config import Config
from megarl.config.drafts import drafter_of, most_drafts, uses_head
from megarl.models.drafter import method_of

HEAD = "mtp_head"  # its name among the modules of `with_head`
OF_HEAD = ("model_type", "architectures", "n_predict")  # keys of config.json by which vLLM builds a head
LOOKUP = {"prompt_lookup_min": 1, "prompt_lookup_max": 8}  # vLLM's default, 5-grams alone, gains a quarter as much
USUAL_GRAPH_TOKENS = 512  # up to which vLLM captures CUDA graphs by itself
SIZE_OPTIONS = "cudagraph_capture_"  # in the name of each of vLLM's options for the graphs' sizes
Overrides = dict[str, Any] | Callable[[Any], Any]


def speculation_options(
    config: Config, options: dict[str, Any], schedule: Sequence[tuple[int, int, int]] = ()
) -> dict[str, Any]:
    """Return the changes to these arguments of vllm.LLM for speculation, and for the CUDA graphs of large steps.

    `schedule` has the drafts for each range of batch sizes; without it, all batches get the most.
    """
    changes: dict[str, Any] = {"per_request_spec_decode_metrics": "summary"}
    most, drafter = most_drafts(config), drafter_of(config)
    if not most:
        return changes if options.get("speculative_config") else _larger_graphs(options, ())
    drafts: dict[str, Any] = {"num_speculative_tokens": most}
    if any(count != most for *_, count in schedule):
        drafts["num_speculative_tokens_per_batch_size"] = [*schedule]
    if drafter:
        drafts |= {"method": drafter.method, "model": str(drafter.folder.absolute())}
        drafts["draft_load_config"] = {"load_format": "hf"}  # else it would get dummy weights, like the policy
        drafts["draft_sample_method"] = "probabilistic" if config.rollout.sample_drafts else "greedy"
        changes["hf_overrides"] = partial(_for_policy_and_drafts, options["hf_overrides"], drafter.hf_overrides)
        if drafter.block:  # its own pass has a whole block for every sequence
            schedule = [*schedule, (1, config.max_sequences, most)]
    elif uses_head(config):
        drafts["method"] = "mtp"
        changes["hf_overrides"] = partial(_for_policy_and_drafts, options["hf_overrides"], {})
    else:
        drafts |= {"method": "ngram_gpu", **LOOKUP}
    return changes | {"speculative_config": drafts} | _larger_graphs(options, schedule)


def _larger_graphs(options: dict[str, Any], schedule: Sequence[tuple[int, int, int]]) -> dict[str, Any]:
    """Return the argument with which CUDA graphs cover every decode step, unless the user has chosen sizes."""
    fullest = {options.get("max_num_seqs", 1), *(sequences * (1 + drafts) for _, sequences, drafts in schedule)}
    compilation = options.get("compilation_config") or {}
    if options.get("enforce_eager") or max(fullest) <= USUAL_GRAPH_TOKENS:
        return {}
    if not isinstance(compilation, dict) or any(SIZE_OPTIONS in name for name in (*compilation, *options)):
        return {}
    sizes = {1, 2, 4, *range(8, 256, 8), *range(256, 512, 16), *range(512, 1024, 32), *range(1024, max(fullest), 128)}
    sizes = {size for size in sizes if size < max(fullest)} | fullest
    return {"compilation_config": compilation | {"cudagraph_capture_sizes": sorted(sizes)}}


def _for_policy_and_drafts(overrides: Overrides, of_drafter: dict[str, Any], hf_config: Any) -> Any:
    """vLLM applies a function to a head's or drafter's configuration too, after its own changes, but no mapping."""
    if hf_config.model_type == "speculators" or method_of(vars(hf_config)):
        hf_config.update(of_drafter)
        return hf_config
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


class DrafterBackup:
    """A host copy of the tensors that a worker's drafter doesn't share with the policy, which a sleep discards.

    Some are neither parameters nor buffers, such as DFlash's fused key and value projections.
    """

    def __init__(self, drafter: nn.Module | None, policy: nn.Module) -> None:
        shared = set(policy.modules())
        self.tensors: dict[str, Tensor] = {}  # on the GPU
        for path, module in drafter.named_modules(prefix="drafter") if drafter else ():
            attributes = vars(module) | dict(module.named_parameters(recurse=False))
            attributes["cos_sin_cache"] = getattr(module, "cos_sin_cache", None)  # vLLM may change other buffers
            for name, value in attributes.items() if module not in shared else ():
                if isinstance(value, Tensor) and value.is_cuda and value.numel() and name != "kv_cache":
                    self.tensors[f"{path}.{name}"] = value.data
        self._copies = {name: tensor.cpu() for name, tensor in self.tensors.items()}

    def restore(self) -> None:
        """Copy the values back in place, since CUDA graphs hold the tensors' addresses."""
        for name, tensor in self.tensors.items():
            tensor.copy_(self._copies[name])
