"""Bugs that only a GPU would show. Each is one edit of megarl's source, with a case and the check that catches it."""

import importlib
import inspect
import textwrap
from functools import reduce
from typing import NamedTuple


class Bug(NamedTuple):
    function: str  # module:qualified name
    old: str
    new: str
    case: str
    caught_by: str  # a regular expression


BUGS = {
    "a mask stays on the host": Bug(
        "megarl.learner.learner:Learner.backward",
        "mask=of_token(batch.mask)",
        "mask=micro.of_token(batch.mask).flatten()",
        "qwen2 1",
        "expected all tensors on cuda:0",
    ),
    "the output layer's gradient is overwritten": Bug(
        "megarl.ops.linear:_add_product",
        "torch.addmm(total, left, right, out_dtype=total.dtype, out=total)",
        "torch.mm(left, right, out_dtype=total.dtype, out=total)",
        "qwen2 1 tensorwise micro_batch_tokens=128",
        "gradients: policy lm_head.weight",
    ),
    "fused RoPE keeps Megatron's default frequencies": Bug(
        "megarl.learner.families.builder:Builder.finish",
        "model.config.rotary_inv_freq.to(device)",
        "model.rotary_pos_emb.inv_freq",
        "llama 1",
        "log-probs",
    ),
    "micro-batches aren't padded for FP8": Bug(
        "megarl.learner.model:token_multiple",
        "else FP8_TOKENS",
        "else 8",
        "qwen2 1 tensorwise",
        "multiple of 16|divisible by",
    ),
    "grouped experts are numbered from the wrong end": Bug(
        "megarl.learner.weights:global_name",
        'GROUPED_EXPERT.sub(r"local_experts.\\2.\\1", own)',
        'GROUPED_EXPERT.sub(lambda m: f"local_experts.{3 - int(m[2])}.{m[1]}", own)',
        "qwen3_moe 1",
        "log-probs",
    ),
    "the norm fused into a linear layer is skipped by its adapter": Bug(
        "megarl.learner.modules.lora:Adapter.forward",
        "is not None:",
        "is not None and False:",
        "qwen2 1 lora",
        "log-probs|gradients",
    ),
    "a deferred gather isn't forced": Bug(
        "megarl.learner.trainable:Trainable.gather_weights",
        "if self._gather_is_due:",
        "if False:",
        "qwen2 2 overlap",
        "step: ",
    ),
    "decoupled gradients aren't clipped": Bug(
        "megarl.learner.trainable:Trainable._apply",
        "use_decoupled_grad=decoupled",
        "use_decoupled_grad=False",
        "qwen2 1 precision_aware_optimizer=true",
        "step: |must be equally long, not empty",
    ),
    "master weights' remainders aren't saved": Bug(
        "megarl.learner.checkpoints.optimizer_checkpoint:_get",
        "view(torch.int32) + tensor.int())",
        "view(torch.int32))",
        "qwen2 1 precision_aware_optimizer=true",
        "resume: ",
    ),
    "copies to the device block": Bug(
        "megarl.ops.transfer:upload", ".pin_memory()", "", "qwen2 1", "host syncs: .*megarl.ops.transfer"
    ),
    "FP8 weights stay on the GPU at rest": Bug(
        "megarl.learner.fast_paths:free_fp8_weights", ".clear()", "", "qwen2 1 blockwise", "rest: "
    ),
}


def edit(name):
    """Return the bug's function and its edited source."""
    bug = BUGS[name]
    module, _, qualified = bug.function.partition(":")
    function = inspect.unwrap(reduce(getattr, qualified.split("."), importlib.import_module(module)))
    source = textwrap.dedent(inspect.getsource(function))
    if source.count(bug.old) != 1:
        raise LookupError(f"can't plant the bug: {bug.function} must contain {bug.old!r} once")
    return function, source.replace(bug.old, bug.new)


def plant(name):
    """Give the function its edited code, wherever it has been imported to."""
    function, source = edit(name)
    edited = {}
    exec("from __future__ import annotations\n" + source, function.__globals__, edited)
    function.__code__ = inspect.unwrap(edited[function.__name__]).__code__
