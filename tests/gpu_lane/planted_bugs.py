"""Bugs that only a GPU would show. Each is one edit of a function, with a case and the check that catches it."""

import ast
import importlib
import importlib.util
import inspect
import os
import textwrap
from functools import reduce
from pathlib import Path
from typing import NamedTuple

VARIABLE = "PLANTED_BUG"  # for the processes of a job, which run this file as their hook
STALL = r"(?s)[1-9]\d* responses unfinished.*has made no progress for"


class Bug(NamedTuple):
    function: str  # module:qualified name
    old: str
    new: str
    case: str  # of the lane, or a job
    caught_by: str  # a regular expression


BUGS = {
    "a mask stays on the host": Bug(
        "megarl.learner.heads:make_token_loss",
        "inputs.values()]), device)",
        "inputs.values()]), tokens.device)",
        "qwen2 1",
        "expected all tensors on cuda:0",
    ),
    "the output layer's gradient is overwritten": Bug(
        "megarl.ops.linear:add_product",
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
    "the FP8 loss is 10% too large": Bug(
        "megarl.learner.heads:policy_head",
        "*linear_inputs, tile_loss,",
        "*linear_inputs, lambda *tile: tile_loss(*tile) * (1.1 if module.config.fp8 else 1),",
        "qwen2 1 tensorwise",
        "norm: ",
    ),
    "logits are rounded to bf16": Bug(
        "megarl.ops.linear:linear_logits",
        "torch.mm(hidden, weight.t(), out_dtype=out.dtype, out=out)",
        "out.copy_(hidden @ weight.t())",
        "qwen2 1 tensorwise",
        "float32: .*linear_logits",
    ),
    "the output layer's gradient is summed from bf16": Bug(
        "megarl.ops.linear:add_product",
        "torch.addmm(total, left, right, out_dtype=total.dtype, out=total)",
        "total.add_(left @ right)",
        "qwen2 1 tensorwise",
        "float32: .*add_product",
    ),
    "routes are read before their download has finished": Bug(
        "megarl.learner.modules.routing:Routes.keep",
        "start_download(chosen.to(torch.int16))",
        "start_download(chosen.to(torch.int16)).clone()",
        "gpt_oss 2 tp=2 replay_routes=true",
        "race: the host at megarl.learner.modules.routing.* copy_ at megarl.ops.transfer",
    ),
    "a stage's weights are read before they have arrived": Bug(
        "megarl.learner.weights:_point_to_point",
        "work.wait()",
        "work.works[0].wait()",  # the data are there, but no stream has waited for them
        "glm4_moe 2 pp=2 lora share_prompts=true",
        "race: .* nccl recv at megarl.learner.weights",
    ),
    "uploads go to GPU 0": Bug(
        "megarl.ops.transfer:upload", ".to(device, non", ".to(0, non", "mistral 2 overlap", "this process has cuda:1"
    ),
    "a rank hands over a buffer that it is still filling": Bug(
        "megarl.rollout.weight_sync.sender:Sender.send",
        "synchronize(self._device)",
        "pass",
        "readme",
        "race: megarl.rollout.weight_sync.inbox.* may still write",
    ),
    "a worker hands back a buffer that it is still reading": Bug(
        "megarl.rollout.weight_sync.receiver:Receiver._load",
        "synchronize(model.device)",
        "pass",
        "readme",
        "race: megarl.rollout.weight_sync.inbox.* may still read",
    ),
    "a worker reads weights that NCCL is still receiving": Bug(
        "megarl.rollout.weight_sync.group:SyncGroup._all_to_all",
        "options).wait()",
        "options).works[0].wait()",
        "fp8 apart",
        "race: .* nccl alltoall",
    ),
    "an IPC handle keeps the rank's device index": Bug(
        "megarl.rollout.weight_sync.inbox:_open_ipc_handle",
        "arguments[IPC_DEVICE] = device.index",
        "pass",
        "readme",
        "invalid device ordinal 1",
    ),
    "a rank waits for GPU 0": Bug(
        "megarl.rollout.weight_sync.transfer:synchronize", "stream(device)", "stream(0)", "readme", "race: "
    ),
    "the KV cache isn't woken": Bug(  # so vLLM's scheduler stays paused
        "megarl.rollout.engines.vllm_engine:Engine.wake", "sorted(wanted)", '["weights"]', "qwen2", STALL
    ),
    "the weights' memory isn't woken": Bug(
        "megarl.rollout.engines.vllm_engine:Engine.wake", "sorted(wanted)", '["kv_cache"]', "qwen2", "sleeping memory"
    ),
    "a sync moves the embedding from under the graphs": Bug(
        "megarl.rollout.weight_sync.vllm_model:EngineModel._derive",
        "layer.quant_method.process_weights_after_loading(layer)",
        "weight = self.model.model.embed_tokens.weight; weight.data = weight.data.clone()",
        "readme",
        "log-prob",
    ),
    "quantized weights aren't copied to where the graphs read them": Bug(
        "megarl.rollout.weight_sync.vllm_model:EngineModel._process",
        "layerwise._layerwise_process(",
        "layerwise.get_layerwise_info(layer).kernel_tensors = None; layerwise._layerwise_process(",
        "fp8 apart",
        "log-prob",
    ),
    "FP8 rollout's weights are 10% too large": Bug(
        "megarl.rollout.weight_sync.vllm_model:EngineModel._process",
        "synchronize(self.device)",
        "[scale.mul_(1.1) for name, scale in layer.named_parameters() if name.endswith('weight_scale')]",
        "fp8 apart",
        r"is 1\.\d+ times the model's",
    ),
    "FP8 rollout's last down projections are 10% too small": Bug(
        "megarl.rollout.weight_sync.vllm_model:EngineModel._process",
        "synchronize(self.device)",
        "[s.mul_(0.9) for of, s in layer.named_parameters() if of.endswith('w2_weight_scale') and '.3.' in name]",
        "fp8 apart",
        r"is 0\.\d+ times the model's",
    ),
    "async scheduling's batch stays in flight during a sleep": Bug(
        "megarl.rollout.engines.vllm_engine:Engine.settle",
        "if self._core.batch_queue:",
        "if self._core.batch_queue and not self._running:",
        "qwen2 carried over with n-grams",
        "a token in flight",
    ),
    "the last token before a sleep gets the next weight version": Bug(
        "megarl.rollout.engines.vllm_engine:Engine.finish_update",
        "changes.append((tokens, version))",
        "changes.append((tokens - 1, version))",
        "qwen2 carried over with n-grams",
        "log-prob",
    ),
    "two experts' adapters are swapped": Bug(
        "megarl.learner.modules.lora:unmerged",
        "adapters, i = of_experts[param]",
        "adapters, i = of_experts[param][0], of_experts[param][1] ^ 1",
        "qwen3_moe adapters",
        "log-prob|the engines don't serve|mismatch",
    ),
    "the shards of a latent cache are weighted by each other's log-sum-exp": Bug(
        "vllm.v1.attention.ops.dcp:_cp_lse_common",
        "cp_group.rank_in_group,",
        "1 - cp_group.rank_in_group,",
        "moonlight DCP",
        "log-prob",
    ),
    "a prefill sees only its own shard of a cached prefix": Bug(
        "vllm.v1.attention.ops.dcp:MLADCPManager.kv_gather",
        "self._kv_gather(gathered_kv, local_kv)",
        "gathered_kv.copy_(local_kv.repeat(2, 1))",
        "moonlight DCP",
        "log-prob",
    ),
}


def edit(name):
    """Return the edited source of the bug's function. It imports nothing, so any process may call it."""
    bug = BUGS[name]
    module, _, qualified = bug.function.partition(":")
    package = Path(importlib.util.find_spec(module.partition(".")[0]).origin).parent
    text = (package.parent / f"{module.replace('.', '/')}.py").read_text()
    node = ast.parse(text)
    for part in qualified.split("."):
        if not (named := [one for one in node.body if getattr(one, "name", None) == part]):
            raise LookupError(f"can't plant the bug: there is no {bug.function}")
        node = named[-1]
    source = textwrap.dedent("".join(text.splitlines(keepends=True)[node.lineno - 1 : node.end_lineno]))
    if source.count(bug.old) != 1:
        raise LookupError(f"can't plant the bug: {bug.function} must contain {bug.old!r} once")
    return "from __future__ import annotations\n" + source.replace(bug.old, bug.new)


def plant(name):
    """Give the function its edited code, wherever it has been imported to."""
    module, _, qualified = BUGS[name].function.partition(":")
    function = inspect.unwrap(reduce(getattr, qualified.split("."), importlib.import_module(module)))
    edited = {}
    exec(edit(name), function.__globals__, edited)
    function.__code__ = edited[function.__name__].__code__


if __name__ == "hook":
    name = os.environ[VARIABLE]
    importlib.import_module("megarl.rollout.engines.supervisor").RESTARTS = 0  # each new engine would fail alike
    function, in_engine = BUGS[name].function, bool(os.environ.get("MEGARL_PROCESS"))
    needs_vllm = function.startswith("vllm.") or "vllm_model" in function
    is_elsewhere = function.startswith("megarl.learner.") if in_engine else needs_vllm
    if not is_elsewhere:  # only engines and their workers import vLLM, and only ranks Megatron
        plant(name)
