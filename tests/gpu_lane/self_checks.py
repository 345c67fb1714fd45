"""The checks that a run makes at its start, on the ranks of a lane's case, with or without a planted backward fault."""

import importlib
import itertools
import json
import signal
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import torch
import transformer_engine_torch as extension
from emulated_gpu import fla, flash, nccl, runtime
from emulated_gpu.replay import first_fault
from emulated_gpu.te import gemm
from lane_cases import Case
from megatron.core.distributed import param_and_grad_buffer
from megatron.core.fusions.fused_swiglu_triton import TritonSwiGLUFunction
from megatron.core.pipeline_parallel.p2p_communication import P2PCommunicator
from megatron.core.tensor_parallel import VocabParallelEmbedding, mappings
from megatron.core.tensor_parallel.random import CheckpointFunction, get_cuda_rng_tracker
from megatron.core.transformer.mlp import MLP

import megarl.config.attention
from megarl.learner import megatron_patches
from megarl.learner.learner import Learner
from megarl.learner.mesh import Mesh
from megarl.learner.modules.experts import GroupedProduct
from megarl.learner.trainable import Trainable
from megarl.loop import self_check
from megarl.models.family import read_hf_config
from megarl.ops import kernels, rotary
from megarl.ops.linear import VocabularySlice
from megarl.types import UserError

HANG_SECONDS = 900


def check_itself(text, fault, folder, scratch):
    """Write to scratch/errors what the run would say, and each result of the gradient check."""
    signal.alarm(HANG_SECONDS)
    case, lines, results = Case(text), [], []
    config = case.config(folder)
    mesh = Mesh(config.learner)
    if fault:
        globals()[fault](mesh)
    change(self_check, "check_gradient", lambda result, *_, **__: results.append(vars(result)) or result)
    job = SimpleNamespace(config=config, mesh=mesh, log=SimpleNamespace(say=lines.append))
    try:
        learner = Learner(config, config.recipe, read_hf_config(config.model.path), mesh)
        before = state_of(learner)
        self_check.check_learner(job, learner)
        assert all(map(torch.equal, before, state_of(learner), strict=True)), "the check has left a trace"
    except (UserError, self_check.WrongGradient) as error:
        lines.append(f"{type(error).__name__}: {error}")
    if traces := mesh.collect(list(nccl.trace)):
        assert not first_fault(traces), first_fault(traces)
        Path(scratch, "errors").write_text(json.dumps({"said": "\n".join(lines), "results": results}))


def state_of(learner):
    random_states = [torch.get_rng_state(), torch.cuda.get_rng_state(), *get_cuda_rng_tracker().get_states().values()]
    policy = learner.policy
    return [
        x.detach().cpu().clone() for x in (*policy.weights, *policy.optimizer_state, *policy.gradients, *random_states)
    ]


def change(owner, name, changed):
    """Pass a function's result, followed by its arguments, through `changed`."""
    function = getattr(owner, name)
    setattr(owner, name, lambda *args, **kwargs: changed(function(*args, **kwargs), *args, **kwargs))


# The faults. Unless they say otherwise, they leave the forward pass right.


def softmax_statistics_in_another_layout(mesh):
    """As TransformerEngine#3333: written as [sequence, token, head], and read as [sequence, head, token]."""
    right = extension.fused_attn_bwd

    def backward(*arguments):
        longest, ends, (statistics, *rest) = arguments[0], arguments[17].tolist(), arguments[25]
        statistics = statistics.cpu()
        for first, last in itertools.pairwise(ends):
            written = torch.zeros(longest, statistics.size(1))
            written[: last - first] = statistics[first:last, :, 0]
            statistics[first:last, :, 0] = written.view(-1, longest).T[: last - first]
        return right(*arguments[:25], [statistics.cuda(), *rest], *arguments[26:])

    extension.fused_attn_bwd = backward


def keys_gradient_halved_on_the_last_rank(mesh):
    if mesh.rank == mesh.world_size - 1:
        change(extension, "fused_attn_bwd", lambda result, *_: [result[0], result[1] / 2, *result[2:]])


def flash_masks_aligned_to_the_top_left(mesh):
    """This one changes the forward pass too, but only that of a tree."""
    change(flash, "_problem", lambda problem, *_: replace(problem, mask="CAUSAL"))


def every_attention_kernel_wrong(mesh):
    keys_gradient_halved_on_the_last_rank(mesh)
    flash_masks_aligned_to_the_top_left(mesh)

    def to_the_next_token(output, *_, **__):
        if output.requires_grad:
            output.register_hook(lambda gradient: gradient.roll(1, -2))
        return output

    change(torch.nn.functional, "scaled_dot_product_attention", to_the_next_token)


def recurrent_values_gradient_of_the_next_token(mesh):
    def changed(gradients, ctx, *_):
        is_scan = ctx.name in ("fla delta rule", "fla simple GLA")
        return (*gradients[:7], gradients[7].roll(1, 1), *gradients[8:]) if is_scan else gradients

    change(fla.Kernel, "backward", changed)


def final_states_get_no_gradient(mesh):
    right = fla.Kernel.backward
    fla.Kernel.backward = lambda ctx, grad, *of_states: right(ctx, grad, *map(torch.zeros_like, of_states))


def loss_kernel_drops_the_entropy_term(mesh):
    right = kernels.logit_grad
    kernels.logit_grad = lambda *arguments, **options: right(*arguments[:6], None, *arguments[7:], **options)


def experts_get_each_others_gradients(mesh):
    change(GroupedProduct, "backward", lambda gradients, *_: (*gradients[:2], *reversed(gradients[2:])))


def norm_gradient_of_the_next_token(mesh):
    change(extension, "rmsnorm_bwd", lambda result, *_: [result[0].roll(1, 0), result[1]])


def tp_sums_the_heads_gradient_twice(mesh):
    change(VocabularySlice, "sum", lambda values, shard, _: values.mul_(shard.size))


def tp_leaves_norms_gradients_unreduced(mesh):
    module = importlib.import_module("megatron.core.distributed.finalize_model_grads")
    module._allreduce_non_tensor_model_parallel_grads = lambda *_, **__: None


def gradients_averaged_over_ranks(mesh):
    right = param_and_grad_buffer.dist_reduce_scatter_func

    def averaged(output, source, *, group, **options):
        return right(output, source.div_(group.size()), group=group, **options)

    param_and_grad_buffer.dist_reduce_scatter_func = averaged


def gradients_not_reduced_over_ranks(mesh):
    right = param_and_grad_buffer.dist_reduce_scatter_func

    def without_the_others(output, source, *, group, **options):
        kept = output.clone()
        source.zero_()
        output.copy_(kept)
        return right(output, source, group=group, **options)

    param_and_grad_buffer.dist_reduce_scatter_func = without_the_others


def pipeline_sends_the_next_tokens_gradient(mesh):
    right = P2PCommunicator._communicate

    def communicate(self, *, tensor_send_prev, **others):
        rolled = None if tensor_send_prev is None else tensor_send_prev.roll(1, 0)
        return right(self, tensor_send_prev=rolled, **others)

    P2PCommunicator._communicate = communicate


def with_backward_of(forward, other):
    """Return `forward`'s values, with the gradient of `other`."""
    return forward.detach() + (other - other.detach())


def rope_turns_the_wrong_way(mesh):
    """In Transformer Engine's kernel, and in megarl's own layers, which the reference has too."""
    backward, rotate = extension.fused_rope_backward, rotary.rotated_pair
    extension.fused_rope_backward = lambda gradient, angles, *rest: backward(gradient, -angles, *rest)
    rotary.rotated_pair = lambda *tensors_and_direction: rotate(*tensors_and_direction[:4], False)


def fused_rope_turns_the_wrong_way(mesh):
    backward = extension.fused_rope_backward
    extension.fused_rope_backward = lambda gradient, angles, *rest: backward(gradient, -angles, *rest)


def fused_rope_has_other_angles(mesh):
    """Forward and backward alike, so finite differences agree."""
    forward, backward = extension.fused_rope_forward, extension.fused_rope_backward
    extension.fused_rope_forward = lambda x, angles, *rest: forward(x, angles / 2, *rest)
    extension.fused_rope_backward = lambda gradient, angles, *rest: backward(gradient, angles / 2, *rest)


def silus_derivative_lacks_a_term(mesh):
    def backward(ctx, gradient):
        gate, up = ctx.saved_tensors[0].chunk(2, -1)
        wrong = torch.cat([gradient * gate.sigmoid() * up, gradient * torch.nn.functional.silu(gate)], -1)
        return wrong, None, None, None

    TritonSwiGLUFunction.backward = staticmethod(backward)


def silus_gradient_ends_at_token_512(mesh):
    def cut(result, *_):
        result[0].flatten(0, -2)[512:] = 0
        return result

    change(TritonSwiGLUFunction, "backward", cut)


def compiled_rope_turns_the_wrong_way(mesh):
    rotary._compiled = lambda: lambda *tensors_and_direction: rotary.rotated_pair(*tensors_and_direction[:4], False)


def fused_norm_drops_its_weights_gradient(mesh):
    norm = torch.nn.functional.rms_norm

    def wrong(x, shape, weight, eps):
        return norm(x, shape, weight if x.dtype is torch.float32 else with_backward_of(weight, weight / 2), eps)

    torch.nn.functional.rms_norm = wrong


def accumulation_overwrites_the_gradient(mesh):
    add_product = megatron_patches.add_product
    megatron_patches.add_product = lambda total, *factors: add_product(total.zero_(), *factors)


def mlps_get_the_previous_micro_batchs_gradient(mesh):
    previous = {}

    def swapped(mlp, gradient):
        old, previous[mlp] = previous.get(mlp, gradient), gradient.clone()
        return torch.cat([old[: len(gradient)], gradient[len(old) :]])

    def watched(output, mlp, *_, **__):
        if output[0].requires_grad:
            output[0].register_hook(partial(swapped, mlp))
        return output

    change(MLP, "forward", watched)
    change(Trainable, "zero_grad", lambda *_: previous.clear())


def weight_gradients_times(factor, only_in_fp8):
    right = gemm._gemm

    def scaled(a, transa, b, transb, out, *rest):
        before = out.clone() if rest[-1] else 0
        right(a, transa, b, transb, out, *rest)
        if transb and (gemm.is_quantized(a) or not only_in_fp8):
            out.add_(out - before, alpha=factor - 1)

    gemm._gemm = scaled


def fp8_weight_gradient_scaled_by_four(mesh):
    weight_gradients_times(4, only_in_fp8=True)


def fp8_weight_gradient_negated(mesh):
    weight_gradients_times(-1, only_in_fp8=True)


def matrices_get_no_gradient(mesh):
    weight_gradients_times(0, only_in_fp8=False)


def final_norm_gets_no_gradient(mesh):
    def cut(_, learner, *__):
        learner.policy.module.chunks[-1].decoder.final_layernorm.weight.register_hook(torch.zeros_like)

    change(Learner, "__init__", cut)


def weight_gradients_too_large_on_the_last_rank(mesh):
    if mesh.rank == mesh.world_size - 1:
        weight_gradients_times(1.2, only_in_fp8=False)


def tied_embeddings_not_reduced(mesh):
    module = importlib.import_module("megatron.core.distributed.finalize_model_grads")
    module._allreduce_word_embedding_grads = lambda *_, **__: None


def norms_not_marked_as_partial(mesh):
    """The reductions do as the marks say, so only the copies show it."""

    def unmark(_, learner, *__):
        for param in learner.policy.module.chunks[-1].decoder.final_layernorm.parameters():
            param.sequence_parallel = False

    change(Learner, "__init__", unmark)


def experts_gradients_return_to_the_wrong_replica(mesh):
    change(
        mappings._AllToAll, "backward", lambda result, *_: (None, result[1].roll(len(result[1]) // 2, 0), *result[2:])
    )


def embeddings_gradient_of_the_next_token(mesh):
    def to_the_next_token(output, *_):
        if output.requires_grad:
            output.register_hook(lambda gradient: gradient.flatten(0, 1).roll(1, 0).view_as(gradient))
        return output

    change(VocabParallelEmbedding, "forward", to_the_next_token)


def recomputation_keeps_only_the_residuals_gradient(mesh):
    change(CheckpointFunction, "backward", lambda result, _, gradient, *__: (*result[:2], gradient, *result[3:]))


def on_sm120_with_its_defect(mesh):
    runtime.PROPERTIES |= {"major": 12, "minor": 0}
    megarl.config.attention.package_versions = lambda _: {"transformer-engine": "2.17.1"}  # the release that has it
    softmax_statistics_in_another_layout(mesh)
