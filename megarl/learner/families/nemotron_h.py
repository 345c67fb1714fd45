"""Nemotron 3 in Megatron: GPT layers that have only their attention or only their MLP, and a Mamba-2 mixer.

Megatron's own hybrid model needs mamba-ssm, which runs only on CUDA, so nothing here could test it.
"""

from collections.abc import Callable
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from megatron.core.activations import squared_relu
from megatron.core.jit import jit_fuser
from megatron.core.models.gpt.gpt_model import GPTModel
from megatron.core.ssm import utils as ssm_utils
from megatron.core.tensor_parallel.layers import set_tensor_model_parallel_attributes
from megatron.core.transformer.identity_op import IdentityFuncOp, IdentityOp
from megatron.core.transformer.module import MegatronModule
from megatron.core.transformer.moe.moe_layer import MoELayer
from megatron.core.transformer.spec_utils import ModuleSpec
from megatron.core.transformer.transformer_block import TransformerBlockSubmodules
from megatron.core.transformer.transformer_config import TransformerConfig
from megatron.core.transformer.utils import make_sharded_tensors_for_checkpoint
from torch import Tensor

from megarl.config import LearnerConfig
from megarl.learner.families.builder import Builder
from megarl.learner.modules.layers import ContextExchange, ReplicatedLinear, layer_numbers, with_recurrent_mixer
from megarl.models.families.nemotron_h import ATTENTION, MAMBA, NemotronH
from megarl.ops import mamba
from megarl.ops.implementation import KernelTrials
from megarl.runtime.libraries.patches import expect, original
from megarl.types import UserError


class NemotronHBuilder(Builder):
    arch: NemotronH

    def check(self, learner: LearnerConfig, dtype: torch.dtype) -> None:
        if torch.cuda.is_available() and dtype is not torch.float32 and not mamba.has_kernels():
            raise UserError(
                "this model's Mamba layers need flash-linear-attention's kernels on a GPU; pip install "
                "'fla-core>=0.5.2,<0.6'"
            )
        if self.arch.latent_size and learner.megatron.get("moe_shared_expert_overlap"):
            raise UserError("learner.megatron.moe_shared_expert_overlap doesn't work with latent experts; remove it")

    def fields(self, hf_config: Any, learner: LearnerConfig, with_transformer_engine: bool) -> dict[str, Any]:
        return {
            "gated_linear_unit": False,
            "activation_func": squared_relu,
            "bias_activation_fusion": False,  # Megatron fuses only GELU and SwiGLU
            "apply_rope_fusion": False,
            "hetereogenous_dist_checkpoint": True,
        }

    def block_spec(self, config: TransformerConfig, virtual_stage: int | None) -> TransformerBlockSubmodules:
        block = super().block_spec(config, virtual_stage)
        layers = zip(layer_numbers(config, virtual_stage), block.layer_specs, strict=True)
        return replace(block, layer_specs=[self._layer_spec(number, spec) for number, spec in layers])

    def _layer_spec(self, number: int, spec: ModuleSpec) -> ModuleSpec:
        mixer, parts = self.arch.pattern[number], spec.submodules
        if mixer in (MAMBA, ATTENTION):
            parts = replace(parts, pre_mlp_layernorm=IdentityOp, mlp=IdentityOp, mlp_bda=IdentityFuncOp)
        else:
            parts = replace(parts, input_layernorm=IdentityOp, self_attention=IdentityOp, self_attn_bda=IdentityFuncOp)
        if self.arch.has_experts(number) and self.arch.latent_size:
            parts.mlp = partial(LatentMixture, latent_size=self.arch.latent_size, **parts.mlp.keywords)
        spec = replace(spec, submodules=parts)
        if mixer != MAMBA:
            return spec
        return with_recurrent_mixer(spec, ModuleSpec(Mamba2, {"arch": self.arch}, parts.self_attention.submodules))

    def model_options(self, config: TransformerConfig) -> dict[str, Any]:
        return {"position_embedding_type": "none"}

    def finish(self, model: GPTModel, device: torch.device) -> None:
        super().finish(model, device)
        expect("TransformerLayer.recompute_mlp")
        for layer in model.decoder.layers:
            layer.recompute_mlp &= not isinstance(layer.mlp, IdentityOp)

    def compared_parts(self, hf_layer: Any) -> tuple[torch.nn.Module | None, torch.nn.Module | None]:
        return (hf_layer.mixer, None) if "attention" in hf_layer.block_type else (None, hf_layer.mixer)


class LatentMixture(MoELayer):
    """Routed experts between two projections. Megatron's own moe_latent_size needs Transformer Engine."""

    def __init__(self, config: TransformerConfig, submodules: Any, *, latent_size: int, **kwargs: Any) -> None:
        def experts(count: int, _: TransformerConfig, **options: Any) -> torch.nn.Module:
            return submodules.experts(count, narrow, **options)

        expect("MoELayer.forward")
        narrow = copy(config)
        narrow.hidden_size = latent_size
        super().__init__(config, replace(submodules, experts=experts), **kwargs)
        self.fc1_latent_proj = ReplicatedLinear(config, latent_size)
        self.fc2_latent_proj = ReplicatedLinear(config, config.hidden_size, latent_size)

    def preprocess(self, hidden: Tensor, *args: Any, **kwargs: Any) -> tuple[Tensor, Tensor]:
        return super().preprocess(self.fc1_latent_proj(hidden)[0], *args, **kwargs)

    def postprocess(self, routed: Tensor, shared: Tensor) -> Tensor:
        return self.fc2_latent_proj(super().postprocess(routed, None))[0] + shared


class Mamba2(MegatronModule):
    """Mamba-2 (Dao and Gu, arXiv 2405.21060). Tensor parallelism shards its groups of heads.

    As in vLLM, the time steps have no lower limit. `submodules` are an attention's, for its kinds of linear layers.
    """

    def __init__(
        self, config: TransformerConfig, submodules: Any, arch: NemotronH, pg_collection: Any, **_: Any
    ) -> None:
        super().__init__(config)
        self.tp_group, tp = pg_collection.tp, config.tensor_model_parallel_size
        self.heads, self.groups, self.eps = arch.mamba_num_heads // tp, arch.n_groups // tp, arch.norm_eps
        self.convolved = {name: features // tp for name, features in arch.convolved.items()}
        linear = {"config": config, "init_method": config.init_method, "bias": False, "is_expert": False}
        linear |= {"skip_bias_add": False, "tp_group": self.tp_group}
        outputs, channels = sum(arch.projected.values()), sum(self.convolved.values())
        self.in_proj = submodules.linear_qkv(config.hidden_size, outputs, gather_output=False, **linear)
        self.in_proj.sections = {name: features // tp for name, features in arch.projected.items()}
        self.conv_weight, self.conv_bias = _sharded(channels, 1, arch.conv_kernel), _sharded(channels)
        self.dt_bias, self.A_log, self.D = _sharded(self.heads), _sharded(self.heads), _sharded(self.heads)
        self.norm_weight = _sharded(arch.inner_features // tp)
        self.linear_out = submodules.linear_proj(
            arch.inner_features, config.hidden_size, input_is_parallel=True, **linear
        )

    def forward(self, hidden: Tensor, packed_seq_params: Any = None, **_: Any) -> tuple[Tensor, None]:
        """[S or S/tp, B, H] -> the same. Without packing, padding must be at the end of a row."""
        gate, *streams, steps = self.in_proj(hidden)[0].split([*self.in_proj.sections.values()], -1)
        exchange, counts = ContextExchange(self.config, self.heads, packed_seq_params), (self.heads, *[self.groups] * 2)

        def of_all_tokens(stream: Tensor, count: int) -> Tensor:  # [S/cp, B, count D] -> [B, S, this rank's count, D]
            stream = stream.unflatten(-1, (count, -1)).transpose(0, 1)
            return stream if exchange.ranks == 1 else exchange.of_all_tokens(stream[0])[None]

        def convolved(stream: Tensor, count: int, weight: Tensor, bias: Tensor) -> Tensor:
            weight, bias = (exchange.own_share(part.unflatten(0, (count, -1))).flatten(0, 1) for part in (weight, bias))
            stream = of_all_tokens(stream, count)
            return mamba.convolve(stream.flatten(2), weight[:, 0], bias, packed_seq_params).view(stream.shape)

        weights, biases = (part.split([*self.convolved.values()]) for part in (self.conv_weight, self.conv_bias))
        x, b, c = map(convolved, streams, counts, weights, biases, strict=False)
        dt_bias, a_log, skip = (exchange.own_share(part) for part in (self.dt_bias, self.A_log, self.D))
        steps = F.softplus(of_all_tokens(steps, self.heads)[..., 0].float() + dt_bias.float())
        y = mamba.scan(x, steps, -a_log.float().exp(), b, c, packed_seq_params) + x * skip[:, None]
        y = y if exchange.ranks == 1 else exchange.of_own_tokens(y[0])[None]
        normed = _gated_group_norm(y.transpose(0, 1).flatten(2), gate, self.norm_weight, self.groups, self.eps)
        return self.linear_out(normed.flatten().view(normed.shape))  # plain strides, for one GEMM

    def kernel_trials(self, tokens: int, random: Callable[..., Tensor]) -> KernelTrials:
        """Return this layer's kernels, with inputs of its sizes, for the start-up check."""
        dtype, (channels, state_features, _) = self.config.params_dtype, self.convolved.values()

        def convolve(packed: Any, x: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
            return mamba.convolve(x[None], weight, bias, packed)[0]

        def scan(packed: Any, x: Tensor, steps: Tensor, b: Tensor, c: Tensor) -> Tensor:
            rates = steps.new_full((self.heads,), -1 / 8)
            return mamba.scan(x[None], steps[None], rates, b[None], c[None], packed)[0]

        convolved = {
            "input": random(tokens, channels).to(dtype),
            "weight": random(channels, self.conv_weight.size(-1)).to(dtype),
            "bias": random(channels).to(dtype),
        }
        scanned = {
            "input": random(tokens, self.heads, channels // self.heads).to(dtype),
            "time step": F.softplus(random(tokens, self.heads)),
            "B": random(tokens, self.groups, state_features // self.groups).to(dtype),
            "C": random(tokens, self.groups, state_features // self.groups).to(dtype),
        }
        return {"convolution": (convolve, convolved), "scan": (scan, scanned)}

    def sharded_state_dict(self, prefix: str = "", sharded_offsets: Any = (), metadata: Any = None) -> dict[str, Any]:
        """Store each section of a fused parameter apart, so that another tensor-parallel size can load it."""
        state = super().sharded_state_dict(prefix, sharded_offsets, metadata)
        params = dict(self.named_parameters(recurse=False))
        state |= make_sharded_tensors_for_checkpoint(params, prefix, dict.fromkeys(params, 0), sharded_offsets)
        fused = {"in_proj.weight": self.in_proj.sections, "conv_weight": self.convolved, "conv_bias": self.convolved}
        in_sections = original(ssm_utils, "_split_tensor_factory")
        for name, sections in fused.items():
            state[prefix + name] = in_sections(state[prefix + name], [*sections.values()], [*sections], 0)
        return state


def _sharded(*shape: int) -> torch.nn.Parameter:
    parameter = torch.nn.Parameter(torch.zeros(shape))
    set_tensor_model_parallel_attributes(parameter, True, 0, 1)
    return parameter


@jit_fuser
def _gated_group_norm(x: Tensor, gate: Tensor, weight: Tensor, groups: int, eps: float) -> Tensor:
    gated = (x.float() * F.silu(gate.float())).unflatten(-1, (groups, -1))
    return weight * F.rms_norm(gated, gated.shape[-1:], eps=eps).flatten(-2).to(x.dtype)
