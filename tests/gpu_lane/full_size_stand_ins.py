"""What a shapes-only run replaces besides the device: weight files, compiled kernels, and ranks that aren't there."""

from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

import torch
from emulated_gpu import without_kernel_check
from emulated_gpu.device import launch, state
from megatron.core.fusions import fused_bias_swiglu
from megatron.core.pipeline_parallel.p2p_communication import P2PCommunicator
from megatron.core.ssm.gated_delta_net import GatedDeltaNet
from megatron.core.transformer.attention import Attention

import megarl.learner.mesh
from megarl.learner import learner, learner_models, scatter
from megarl.learner.families import nemotron_h, qwen4
from megarl.learner.mesh import Mesh
from megarl.learner.modules import delta_net, streams, vision_encoder
from megarl.learner.modules.ngram_embedding import NgramEmbedding
from megarl.learner.modules.selected_keys import KeySelection
from megarl.models.vision import encoder_shapes
from megarl.ops import rotary, rounding


def without_weight_files():
    """Build models from config.json alone."""
    without_kernel_check()
    learner_models.load_hf_weights = learner_models.open_table = lambda model, *_: _without_table_files(model)
    vision_encoder.encoder_tensors = lambda folder: {
        name: SimpleNamespace(read=partial(torch.empty, shape)) for name, shape in encoder_shapes(folder).items()
    }


def _without_table_files(model):
    """Qwen4's n-gram table has rows of zeros."""
    for module in model.modules():
        if isinstance(module, NgramEmbedding):
            zeros = partial(_zero_rows, module.ngrams.features)
            module.table = SimpleNamespace(row_ids=lambda recent: recent, rows=zeros)


def _zero_rows(features, ids):
    return torch.zeros(len(ids), features, dtype=torch.bfloat16)


def without_selected_values():
    """Scores without values select no keys that exist."""
    KeySelection.select = patch.object(state, "integers", False)(KeySelection.select)


def without_rounding_noise():
    """Merging adapters hashes the bits of every weight. These have no values, and it would take minutes."""
    rounding.round_stochastically = patch.object(state, "integers", False)(rounding.round_stochastically)


def _fused(name, inputs, results):
    launch(name, inputs, results)
    return results


def with_fused_swiglu():
    """Megatron fuses SwiGLU with torch.compile, which is off here: allocate only what the fused kernels return."""

    def forward(y, *_):
        return _fused("swiglu", [y], y.new_empty(*y.shape[:-1], y.size(-1) // 2))

    def backward(grad, y, *probs):
        results = (torch.empty_like(y), torch.empty_like(*probs)) if probs else torch.empty_like(y)
        return _fused("swiglu", [grad, y], results)

    fused_bias_swiglu.HAVE_TRITON = False  # its kernels keep the same tensors, but need their values
    fused_bias_swiglu.swiglu = fused_bias_swiglu.weighted_swiglu = forward
    fused_bias_swiglu.swiglu_back = fused_bias_swiglu.weighted_swiglu_back = backward


def with_fused_rms_norm():
    """torch's RMSNorm, which megarl's modules use, is one kernel on a GPU; on a CPU it would keep temporaries."""

    class RMSNorm(torch.autograd.Function):
        @staticmethod
        def forward(ctx, *inputs):
            ctx.save_for_backward(*inputs)
            return _fused("norm", inputs, inputs[0].new_empty(inputs[0].shape))

        @staticmethod
        def backward(ctx, grad):
            gradients = [x.new_empty(x.shape) for x in ctx.saved_tensors]
            return tuple(_fused("norm", [grad, ctx.saved_tensors], gradient) for gradient in gradients)  # a kernel each

    def rms_norm(x, shape, weight=None, eps=None):
        return RMSNorm.apply(x.contiguous()) if weight is None else RMSNorm.apply(x.contiguous(), weight)

    torch.nn.functional.rms_norm = rms_norm


def with_fused_rope():
    """torch.compile makes one kernel for the queries and one for the keys."""

    def rotated_pair(query, key, cos, sin, inverse):
        return tuple(_fused("rope", [x, cos, sin], x.new_empty(x.shape)) for x in (query, key))

    rotary._compiled = lambda: rotated_pair


def with_fused_gates():
    """torch.compile also fuses squared ReLU and the gates behind mixers: they keep only their inputs."""

    class Gated(torch.autograd.Function):
        @staticmethod
        def forward(ctx, *inputs):
            ctx.save_for_backward(*inputs)
            return _fused("gate", inputs, torch.empty_like(inputs[0]))

        @staticmethod
        def backward(ctx, grad):
            return _fused("gate", [grad, ctx.saved_tensors], tuple(map(torch.empty_like, ctx.saved_tensors)))

    class Mean(Gated):
        @staticmethod
        def forward(ctx, count, *inputs):
            ctx.save_for_backward(*inputs)
            return _fused("gate", inputs, torch.empty_like(inputs[0].chunk(count, -1)[0]))

        @staticmethod
        def backward(ctx, grad):
            return None, *Gated.backward(ctx, grad)

    delta_net.gated_rms_norm = lambda x, gate, weight, *_: Gated.apply(x, gate, weight)
    streams._normed = lambda x, weight, *_: Gated.apply(x, weight)
    streams._gated_mean = lambda x, gate, count: Mean.apply(count, x, gate)
    qwen4.with_output = Gated.apply
    nemotron_h._gated_group_norm = lambda x, gate, weight, *_: Gated.apply(x, gate, weight)
    nemotron_h.squared_relu = Gated.apply
    GatedDeltaNet._apply_gated_norm = lambda net, x, gate: Gated.apply(x, gate, net.out_norm.weight)
    Attention._apply_output_gate = lambda _, x, gate: Gated.apply(x, gate)


def _residual_features(chunk):
    mixers = (module for module in chunk.modules() if isinstance(module, streams.StreamMixer))
    return chunk.config.hidden_size * next((mixer.streams for mixer in mixers), 1)


def without_other_ranks():
    """Answer for absent ranks, whose micro-batches are like this rank's. The weight stream can't run without them."""
    real_pass, real_scatter, real_exchange = learner.run_pass, scatter.scatter, P2PCommunicator._communicate_shapes

    def gather(mesh, value):
        ranks = range(mesh.world_size)
        if isinstance(value, str):  # the GPUs' ids
            return [*map(str, ranks)]
        if type(value) is int:  # the data-parallel ranks
            return [rank // mesh.tp_size % mesh.copies // mesh.cp_size for rank in ranks]
        return [value]

    def exchange_shapes(shape, *args):
        real_exchange(*args)
        return shape, shape

    def run_pass(mesh, chunks, micros, *args, **kwargs):
        (rows, tokens), config = micros[0].inputs.shape, chunks[0].config
        tokens //= mesh.cp_size * (mesh.tp_size if config.sequence_parallel else 1)
        shape = [tokens, rows, _residual_features(chunks[0])]
        P2PCommunicator._communicate_shapes = lambda *args: exchange_shapes(shape, *args)
        return real_pass(mesh, chunks, micros, *args, **kwargs)

    def scatter_as_rank_0(one, batch):
        rank, one.mesh.rank = one.mesh.rank, 0
        rank_batch, one.mesh.rank = real_scatter(one, batch), rank
        return rank_batch

    megarl.learner.mesh.authenticate_ranks = lambda group, folder: None
    Mesh.gather, Mesh.broadcast = gather, lambda mesh, value: value
    Mesh.scatter = lambda mesh, parts: [*parts][mesh.dp_rank]
    learner.run_pass, scatter.scatter = run_pass, scatter_as_rank_0
