"""Megatron's gated delta net as Qwen3.5 has it, on flash-linear-attention's kernels or on their torch versions."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from megatron.core.jit import jit_fuser
from megatron.core.packed_seq_params import PackedSeqParams
from megatron.core.ssm.gated_delta_net import GatedDeltaNet, common, gdn
from megatron.core.tensor_parallel.mappings import copy_to_tensor_model_parallel_region
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor

from megarl.learner.megatron_patches import choose_delta_rule_by_tensor
from megarl.learner.modules.packed import PackedSequences
from megarl.ops.implementation import KernelTrials
from megarl.ops.recurrent_tree import Kernel, run_recurrent
from megarl.runtime.libraries.patches import expect, original, patched


class DeltaNet(GatedDeltaNet):
    """in_proj.sections names the rows of a rank's shard, for an adapter's checkpoint."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        expect("_GDNBase._resolve_cu_seqlens", "_GDNBase._apply_gated_norm")
        choose_delta_rule_by_tensor()
        super().__init__(*args, **kwargs)
        self.in_proj.sections = dict(zip(self.in_proj_split_names, self.in_proj_split_sections, strict=True))
        self.out_proj.register_forward_pre_hook(_with_plain_strides)
        self.out_norm.weight.sum_gradients_across_tp_domain = False  # GatedNorm has summed it already

    def forward(
        self, hidden_states: Tensor, *args: Any, packed_seq_params: PackedSequences | None = None, **kwargs: Any
    ) -> tuple[Tensor, None]:
        # Megatron never calls conv1d, in whose hooks DDP waits for an overlapped parameter gather.
        for hook in self.conv1d._forward_pre_hooks.values():
            hook(self.conv1d, (hidden_states,))
        packed = sequences = packed_seq_params
        if packed is not None and packed.prefix is not None:  # context parallelism divides a tree as one sequence
            ends = packed.cu_seqlens_q[:: len(packed.prefix)]
            sequences = PackedSeqParams(qkv_format="thd", cu_seqlens_q=ends, cu_seqlens_kv=ends)
        with (
            patched(gdn, "causal_conv1d", partial(_convolve, original(gdn, "causal_conv1d"), packed)),
            patched(self, "GatedDeltaNet.gated_delta_rule", partial(_scan, self.gated_delta_rule, packed)),
        ):
            return super().forward(hidden_states, *args, packed_seq_params=sequences, **kwargs)

    def kernel_trials(self, tokens: int, random: Callable[..., Tensor]) -> KernelTrials:
        """Return this layer's kernels, with inputs of its sizes, for the start-up check."""
        config = self.config
        heads, dtype = config.linear_num_value_heads // config.tensor_model_parallel_size, config.params_dtype
        key_shape = tokens, heads, config.linear_key_head_dim
        channels = heads * config.linear_value_head_dim

        def convolve(packed: Any, x: Tensor, weight: Tensor) -> Tensor:
            return _convolve(original(gdn, "causal_conv1d"), packed, x[None], weight)[0][0]

        def scan(packed: Any, query: Tensor, key: Tensor, value: Tensor, g: Tensor, beta: Tensor) -> Tensor:
            query, key = (original(common, "l2norm")(x[None]) for x in (query, key))
            return _scan(self.gated_delta_rule, packed, query, key, value[None], g[None], beta[None])[0][0]

        convolved = {
            "input": random(tokens, channels).to(dtype),
            "weight": random(channels, config.linear_conv_kernel_dim).to(dtype),
        }
        scanned = {
            "query": random(key_shape).to(dtype),
            "key": random(key_shape).to(dtype),
            "value": random(tokens, heads, config.linear_value_head_dim).to(dtype),
            "decay": -random(tokens, heads).abs() / 8,
            "beta": random(tokens, heads).sigmoid().to(dtype),
        }
        return {"convolution": (convolve, convolved), "delta rule": (scan, scanned)}

    def _resolve_cu_seqlens(self, padded: Tensor | None, cu_seqlens: Tensor, *_: Any, **__: Any) -> Tensor:
        """Megatron's checks wait for the device four times a layer. packing.py lays out what they ask for."""
        return cu_seqlens

    def _apply_gated_norm(self, x: Tensor, gate: Tensor) -> Tensor:
        return self.out_norm(x, gate)


def _convolve(
    kernel: Kernel, packed: PackedSequences | None, x: Tensor, weight: Tensor, **_: Any
) -> tuple[Tensor, None]:
    """Megatron's other arguments are its own boundaries, and constants: SiLU, no bias and no states."""
    return run_recurrent(partial(kernel, activation="silu"), packed, [x], [weight], width=weight.size(1)), None


def _scan(
    kernel: Kernel, packed: PackedSequences | None, q: Tensor, k: Tensor, v: Tensor, g: Tensor, beta: Tensor, **_: Any
) -> tuple[Tensor, None]:
    return run_recurrent(kernel, packed, [q, k, v, g, beta]), None


def _with_plain_strides(_: torch.nn.Module, inputs: tuple[Tensor]) -> Tensor:
    """A packed input [T, 1, H] keeps a transposed stride. With a frozen weight, torch.matmul then makes T products in
    place of one GEMM, so the reference would round otherwise than an equal policy."""
    return inputs[0].flatten().view_as(inputs[0])


class GatedNorm(torch.nn.Module):
    """The RMSNorm of each value head, times the SiLU of a gate. Unlike the other norms, it isn't zero-centred."""

    is_sigmoid = False

    def __init__(self, config: TransformerConfig, hidden_size: int, eps: float) -> None:
        super().__init__()
        self.eps, self.weight = eps, torch.nn.Parameter(torch.ones(hidden_size))

    def forward(self, x: Tensor, gate: Tensor) -> Tensor:
        # Each tensor-parallel rank has the gradient of its own heads.
        # The weight is float32, as published, but engines round it to the activations' dtype.
        weight = copy_to_tensor_model_parallel_region(self.weight).to(x.dtype)
        return gated_rms_norm(x, gate, weight, self.eps, self.is_sigmoid)


class SigmoidGatedNorm(GatedNorm):
    """The same with the gate's sigmoid, as in Qwen4."""

    is_sigmoid = True


@jit_fuser
def gated_rms_norm(x: Tensor, gate: Tensor, weight: Tensor, eps: float, is_sigmoid: bool = False) -> Tensor:
    gate = gate.float().sigmoid() if is_sigmoid else F.silu(gate.float())
    return (F.rms_norm(x.float(), weight.shape, weight.float(), eps) * gate).to(x.dtype)
