"""Count the parameters of a model, of its pipeline stages and of its adapters, from the shapes of its tensors."""

import math
from dataclasses import dataclass, replace
from functools import cache

from megarl.config import Config
from megarl.models.adapters import adapted_rows, expert_rows
from megarl.models.architecture import Architecture
from megarl.models.family import architecture, read_hf_config
from megarl.models.layouts import Layout
from megarl.models.weights import hf_names, hf_shape
from megarl.planner.activations import expert_layers_of


@dataclass(frozen=True)
class Parameters:
    """Numbers of parameters of a model."""

    all: float
    experts: float
    active: float  # multiplied with each token: not the embedding, which is looked up, nor the experts passed over
    unquantized: float = 0.0  # of the layers that this family keeps in bf16 in FP8 engines


@dataclass(frozen=True)
class AdapterParameters:
    """Numbers of parameters of a model's LoRA adapters."""

    dense: int = 0  # both factors of all adapters but the routed experts'
    sharded_experts: int = 0  # the routed experts' factors that tensor parallelism cuts
    replicated_experts: int = 0  # their other factors

    @property
    def all(self) -> int:
        return self.dense + self.sharded_experts + self.replicated_experts

    def dense_per_rank(self, tensor_parallel_size: int) -> float:
        """One of an adapter's two factors is sharded. The other, at most about half of it, is whole on every rank."""
        return self.dense * (1 + 1 / tensor_parallel_size) / 2


def planned_architecture(path: str) -> Architecture:
    """Return the architecture of a model, also of a quantized one: a run would load it dequantized."""
    return architecture(read_hf_config(path, dequantized=True))


def value_bytes(config: Config) -> int:
    """Return the bytes of a weight or an activation that isn't quantized."""
    return 4 if config.model.precision == "fp32" else 2


@cache
def parameters(arch: Architecture) -> Parameters:
    sizes = {name: math.prod(hf_shape(name, arch)) for name in hf_names(arch)}
    total = sum(sizes.values())
    experts = sum(size for name, size in sizes.items() if ".experts." in name)
    idle = experts * (1 - arch.experts.per_token / arch.experts.count) if arch.experts else 0
    looked_up = 0 if arch.tied_embeddings else sizes["model.embed_tokens.weight"]
    looked_up += sum(sizes[row.hf[0]] for row in arch.embedding_weights() if row.layout is Layout.VOCAB)
    unquantized = sum(size for name, size in sizes.items() if arch.stays_unquantized(name))
    return Parameters(total, experts, total - idle - looked_up, unquantized)


def layer_parameters(arch: Architecture) -> float:
    """Count all parameters but those of the embedding and the output layer."""
    vocabulary_matrices = 1 if arch.tied_embeddings else 2
    return parameters(arch).all - arch.vocab_size * arch.hidden_size * vocabulary_matrices


def dense_layer_parameters(arch: Architecture) -> float:
    """Count the layers' parameters without the routed experts."""
    return layer_parameters(arch) - parameters(arch).experts


@cache
def projection_parameters(arch: Architecture) -> int:
    """Count the parameters of the matrices of all layers' attention."""
    rows = (row for layer in range(arch.num_layers) for row in arch.attention_weights(layer, False))
    return sum(math.prod(shape) for row in rows for shape in row.shapes if len(shape) > 1)


@cache
def stream_parameters(arch: Architecture) -> int:
    """Count the parameters that mix the layers' residual streams. Every tensor-parallel rank has all of them."""
    rows = (row for layer in range(arch.num_layers) for row in arch.stream_weights(layer))
    return sum(math.prod(shape) for row in rows for shape in row.shapes)


def of_stage(arch: Architecture, layers: list[int], stage: int) -> Parameters:
    """Count the parameters of one of the pipeline stages that have so many layers.

    The first stage also has the embedding, and the last the output layer, which is as large.
    """
    model = parameters(arch)
    if len(layers) == 1:
        return model
    experts = model.experts * expert_layers_of(arch, layers)[stage] / max(arch.expert_layers, 1)
    dense = layers[stage] / arch.num_layers * dense_layer_parameters(arch)
    if stage in (0, len(layers) - 1):
        dense += arch.vocab_size * arch.hidden_size
    return Parameters(dense + experts, experts, model.active)


@cache
def adapter_parameters(arch: Architecture, rank: int, targets: tuple[str, ...]) -> int:
    """Count the parameters of the adapters (A and B) of all layers that have them."""
    shapes = [row.shapes for row in adapted_rows(arch, targets)]
    return sum(rank * (shape[0][1] + sum(rows for rows, _ in shape)) for shape in shapes)


@cache
def expert_adapters(arch: Architecture, rank: int) -> AdapterParameters:
    """Count the parameters of the routed experts' adapters; a rank of 0 gives them none."""
    if not rank:
        return AdapterParameters()
    sharded = replicated = 0
    for row in expert_rows(arch):
        inputs = row.shapes[0][1]
        outputs = sum(rows for rows, _ in row.shapes)
        if row.layout is Layout.ROW:
            sharded += rank * inputs
            replicated += rank * outputs
        else:
            sharded += rank * outputs
            replicated += rank * inputs
    return AdapterParameters(sharded_experts=sharded, replicated_experts=replicated)


def adapters_of(config: Config, arch: Architecture) -> AdapterParameters:
    """Count the parameters of the adapters that the config trains, if any."""
    lora = config.learner.lora
    if not lora:
        return AdapterParameters()
    dense = adapter_parameters(arch, lora.rank, tuple(lora.targets))
    return replace(expert_adapters(arch, lora.rank_of_experts), dense=dense)


def trained_parameters(config: Config, arch: Architecture) -> float:
    """Count the policy's parameters that have optimizer state."""
    return adapters_of(config, arch).all if config.learner.lora else parameters(arch).all
