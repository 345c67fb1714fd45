"""What a rank of the learner keeps on its GPU between updates: weights, gradients and optimizer state."""

from dataclasses import replace

from megarl.config import Config
from megarl.models.architecture import Architecture
from megarl.planner.activations import has_local_layers, stage_layers
from megarl.planner.parameters import (
    Parameters,
    adapters_of,
    dense_layer_parameters,
    of_stage,
    parameters,
    planned_architecture,
    stream_parameters,
    value_bytes,
)
from megarl.runtime.memory import GIB

CUBLAS_GIB = 1 / 32  # a workspace of Transformer Engine's; grouped GEMMs have one more for each of four streams
GRADIENT_BYTES = 4
HOST_OPTIMIZER_BYTES = 16  # a master weight, two moments and a gradient, all in float32


class LearnerState:
    """Calculates the GiB of each part of the state, on one rank of a pipeline stage.

    The private methods count parameters in units of 2**30, so that the bytes of a parameter turn them into GiB.
    """

    def __init__(self, config: Config, arch: Architecture, ranks: int) -> None:
        self._config = config
        self._learner = config.learner
        self._arch = arch
        self._layers = stage_layers(config, arch)  # how many each stage has
        self._ranks_per_stage = ranks // len(self._layers)
        self._models = 2 if config.recipe.needs_critic else 1  # that are trained
        self._adapters = adapters_of(config, arch)
        self._reference = _local_reference(config, arch)

    def weights(self, stage: int) -> float:
        """Those of the policy and any critic, their adapters, and the reference model."""
        held = self._model_weights(stage) + self._adapter_weights(stage) + self._reference_weights(stage)
        return value_bytes(self._config) * held

    def gradients(self, stage: int) -> float:
        trained = self._adapter_weights(stage) if self._learner.lora else self._model_weights(stage)
        gradients = GRADIENT_BYTES * trained
        if self._config.lora_tokens and stage == len(self._layers) - 1:
            gradients += self._output_layer_copy_gib()
        return gradients

    def moments(self, stage: int) -> float:
        if self._learner.optimizer_cpu_offload:
            return 0.0
        return self._optimizer_shard(stage) * _optimizer_bytes(self._config)

    def host_optimizer(self, stage: int) -> float:
        if not self._learner.optimizer_cpu_offload:
            return 0.0
        return self._optimizer_shard(stage) * HOST_OPTIMIZER_BYTES

    def fp8_copies(self, stage: int) -> float:
        """A byte for each weight of the layers, and one for its transpose.

        A reference's copies are freed before the update, and have no transposes.
        """
        if self._config.model.precision != "fp8":
            return 0.0
        whole_stage = of_stage(self._arch, self._layers, stage)
        in_layers = self._layer_share(stage) * dense_layer_parameters(self._arch) + whole_stage.experts
        return 2 * self._models * self._of_rank(replace(whole_stage, all=in_layers))

    def _output_layer_copy_gib(self) -> float:
        """With trained token rows, a backward pass copies the output layer, and has its gradient in two precisions."""
        parameter_bytes = GRADIENT_BYTES + 2 * value_bytes(self._config)
        layer_bytes = parameter_bytes * self._arch.vocab_size * self._arch.hidden_size
        return layer_bytes / self._learner.tensor_model_parallel_size / GIB

    def _model_weights(self, stage: int) -> float:
        return self._models * self._of_rank(of_stage(self._arch, self._layers, stage))

    def _reference_weights(self, stage: int) -> float:
        if not self._reference:
            return 0.0
        layers = stage_layers(self._config, self._reference)
        return self._of_rank(of_stage(self._reference, layers, stage))

    def _adapter_weights(self, stage: int) -> float:
        learner = self._learner
        dense = self._adapters.dense_per_rank(learner.tensor_model_parallel_size)
        experts = self._adapters.sharded_experts / learner.expert_tp_size + self._adapters.replicated_experts
        experts /= learner.expert_model_parallel_size
        return self._models * self._layer_share(stage) * (dense + experts) / GIB

    def _optimizer_shard(self, stage: int) -> float:
        """The optimizer is sharded over all ranks of the stage."""
        trained_models = float(self._models)
        if self._learner.lora:
            trained_models *= self._adapters.all / parameters(self._arch).all
        return trained_models * of_stage(self._arch, self._layers, stage).all / self._ranks_per_stage / GIB

    def _of_rank(self, of_all_ranks: Parameters) -> float:
        """Return one rank's part of a stage's parameters, under tensor and expert parallelism."""
        learner = self._learner
        tp_size = learner.tensor_model_parallel_size
        replicas = stream_parameters(self._arch) / len(self._layers) * (tp_size - 1)
        dense = (of_all_ranks.all - of_all_ranks.experts + replicas) / tp_size
        experts = of_all_ranks.experts / learner.expert_model_parallel_size / learner.expert_tp_size
        return (dense + experts) / GIB

    def _layer_share(self, stage: int) -> float:
        return self._layers[stage] / self._arch.num_layers


def workspace_gib(config: Config, arch: Architecture, own_layers: bool) -> float:
    """Return the GiB that Transformer Engine never frees. Its placeholder gradients are one layer in bf16."""
    if has_local_layers(config, arch, own_layers):
        return 0.0
    cublas = CUBLAS_GIB * (5 if arch.experts else 1)
    if config.learner.lora:
        return cublas
    layer = dense_layer_parameters(arch) / arch.num_layers / config.learner.tensor_model_parallel_size
    return cublas + 2 * layer / GIB


def _local_reference(config: Config, arch: Architecture) -> Architecture | None:
    """Return the architecture of a reference model with weights of its own. Under LoRA, the frozen ones serve."""
    if config.model.reference:
        return planned_architecture(config.model.reference)
    if config.has_local_reference and not config.learner.lora:
        return arch
    return None


def _optimizer_bytes(config: Config) -> int:
    """Return the bytes of optimizer state per parameter: two moments and, in lower precision, the master weight."""
    if config.model.precision == "fp32":
        return 8
    if not config.learner.precision_aware_optimizer:
        return 12
    dtypes = [str(config.learner.megatron_optimizer.get(f"{moment}_dtype")) for moment in ("exp_avg", "exp_avg_sq")]
    return 2 + sum(2 if dtype.endswith("16") else 4 for dtype in dtypes)
