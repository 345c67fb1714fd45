"""The learner's section of a configuration: parallel layout, micro-batches, memory, and Megatron's options."""

from __future__ import annotations

import math
from typing import Literal

from pydantic import Field, model_validator

from megarl.config.section import Section
from megarl.types import UserError

MegatronFields = dict[str, bool | int | float | str | list[int] | list[str] | None]


class LoraConfig(Section):
    """Low-rank adapters, trained instead of the model: a weight is W + alpha / rank * B A, and only A and B learn."""

    rank: int = Field(32, ge=1, description="columns of B and rows of A")
    alpha: float = Field(32, gt=0, description="scale of what the adapters add, before the division by rank")
    targets: list[Literal["linear_qkv", "linear_proj", "linear_fc1", "linear_fc2"]] = Field(
        ["linear_qkv", "linear_proj", "linear_fc1", "linear_fc2"],
        min_length=1,
        description="layers that get an adapter, by Megatron's names: attention's in and out, the MLP's in and out",
    )

    @property
    def scale(self) -> float:
        return self.alpha / self.rank


class LearnerConfig(Section):
    """How the policy is split over ranks, and a batch into micro-batches."""

    world_size: int | None = Field(
        None, ge=1, description="ranks; null: the launcher's, else one per GPU, else as few as the parallel sizes allow"
    )
    tensor_model_parallel_size: int = Field(1, ge=1, description="ranks over which each layer's matrices are split")
    pipeline_model_parallel_size: int = Field(1, ge=1, description="stages of layers, each on one or more ranks")
    virtual_pipeline_model_parallel_size: int = Field(
        1,
        ge=1,
        description="runs of consecutive layers in each pipeline stage; with more of them, stages wait less for each "
        "other and send more",
    )
    context_parallel_size: int = Field(
        1, ge=1, description="ranks over which each sequence's tokens are split, to save activations of long ones"
    )
    expert_model_parallel_size: int = Field(
        1, ge=1, description="ranks, of those with the same layers, over which a mixture's experts are split"
    )
    expert_tensor_parallel_size: int | None = Field(
        None,
        ge=1,
        description="ranks over which each expert's matrices are sharded, a divisor of tensor_model_parallel_size; "
        "null: that size; 1 keeps small experts' GEMMs efficient",
    )
    sequence_parallel: Literal["auto", True, False] = Field(
        "auto",
        description="tensor-parallel ranks also split the tokens between the matrix products, which saves activations; "
        "auto: on a GPU, and for models with experts, which need it",
    )
    packing: bool = Field(True, description="pack sequences without padding; false: pad each micro-batch")
    micro_batch_tokens: int = Field(16384, ge=1, description="most tokens of a micro-batch, padding included")
    share_prompts: Literal["auto", True, False] = Field(
        "auto",
        description="compute a prompt once for all of its responses in a micro-batch; auto: if it saves tokens, but "
        "not in Transformer Engine's attention, where it takes true",
    )
    lora: LoraConfig | None = Field(
        None, description="train low-rank adapters instead of the model: rank, alpha, targets; null: train the model"
    )
    fp32_logits: bool = Field(
        True, description="keep logits in fp32; false: round them to bf16 if the model is bf16, which is faster"
    )
    recompute: Literal["none", "selective", "full"] = Field(
        "none", description="activations that the backward pass recomputes; selective: the MLPs'; full: all"
    )
    replay_routes: bool = Field(
        False,
        description="mixture of experts: in steps of several updates, route each token to the experts that it had when "
        "the step began",
    )
    router_aux_loss: float = Field(
        0.0,
        ge=0,
        description="mixture of experts: coefficient of the loss that balances the experts' load, averaged over the "
        "layers; router_aux_loss_coef in transformers",
    )
    offload: Literal["none", "optimizer", "all"] = Field(
        "none",
        description="learner memory that moves to the host while colocated engines generate; optimizer: optimizer "
        "state and gradients; all: the weights too",
    )
    fp8_recipe: Literal["tensorwise", "blockwise"] = Field(
        "tensorwise",
        description="scaling under model.precision=fp8; tensorwise: one scale per tensor; blockwise: per 128 features "
        "of a token and per 128 x 128 weights, so that a token's log-prob doesn't depend on its micro-batch",
    )
    attention_backend: Literal["auto", "flash", "fused"] = Field(
        "auto", description="Transformer Engine's attention kernel; flash: flash-attn; fused: cuDNN"
    )
    overlap_grad_reduce: bool = Field(
        False, description="reduce gradients over data-parallel ranks during the last micro-batch's backward pass"
    )
    overlap_param_gather: bool = Field(
        False, description="all-gather updated weights during the next forward pass; needs overlap_grad_reduce"
    )
    precision_aware_optimizer: bool = Field(
        False,
        description="Transformer Engine's Adam keeps only the 16 bits of a master weight that the bf16 weight lacks, "
        "and accepts bf16 moments",
    )
    optimizer_cpu_offload: bool = Field(
        False, description="keep master weights and moments in host memory, and run Adam on the CPU"
    )
    megatron: MegatronFields = Field({}, description="fields of Megatron's TransformerConfig")
    megatron_ddp: MegatronFields = Field({}, description="fields of Megatron's DistributedDataParallelConfig")
    megatron_optimizer: MegatronFields = Field({}, description="fields of Megatron's OptimizerConfig")

    @model_validator(mode="after")
    def _options_fit(self) -> LearnerConfig:
        if self.overlap_param_gather and not self.overlap_grad_reduce:
            raise UserError("learner.overlap_param_gather=true needs learner.overlap_grad_reduce=true; set both")
        if self.tensor_model_parallel_size % self.expert_tp_size:
            raise UserError(
                f"learner.expert_tensor_parallel_size={self.expert_tp_size} does not divide "
                f"learner.tensor_model_parallel_size={self.tensor_model_parallel_size}; use a divisor, such as 1"
            )
        return self

    @model_validator(mode="after")
    def _world_size_factors(self) -> LearnerConfig:
        self.data_parallel_size(self.world_size or self.fewest_ranks)
        if self.virtual_pipeline_model_parallel_size > 1 and self.pipeline_model_parallel_size < 3:
            raise UserError(  # of two stages each is before and behind the other, and Megatron would mix messages up
                f"learner.virtual_pipeline_model_parallel_size={self.virtual_pipeline_model_parallel_size} is for 3 "
                f"stages or more, but learner.pipeline_model_parallel_size={self.pipeline_model_parallel_size}; use 1"
            )
        if self.context_parallel_size > 1 and not self.packing:
            raise UserError(
                f"learner.context_parallel_size={self.context_parallel_size} shares out packed sequences, but "
                "learner.packing=false; use true"
            )
        if self.context_parallel_size > 1 and self.share_prompts is True:
            raise UserError(
                f"learner.context_parallel_size={self.context_parallel_size} cuts every sequence with its own prompt, "
                "so learner.share_prompts=true can't be; use auto"
            )
        return self

    @property
    def model_parallel_size(self) -> int:
        """The number of ranks over which one copy of the model is split."""
        return self.tensor_model_parallel_size * self.pipeline_model_parallel_size

    @property
    def expert_tp_size(self) -> int:
        """The number of ranks over which one expert is sharded."""
        return self.expert_tensor_parallel_size or self.tensor_model_parallel_size

    @property
    def fewest_ranks(self) -> int:
        """The smallest possible number of ranks; any other is a multiple of it."""
        dense = self.tensor_model_parallel_size * self.context_parallel_size
        experts = self.expert_tp_size * self.expert_model_parallel_size
        return self.pipeline_model_parallel_size * math.lcm(dense, experts)

    @property
    def factors(self) -> str:
        """The settings whose product is the number of ranks that learn from one sequence, as text."""
        context = " x context_parallel_size" * (self.context_parallel_size > 1)
        return f"tensor_model_parallel_size x pipeline_model_parallel_size{context}"

    def data_parallel_size(self, world_size: int) -> int:
        """Return how many groups, each learning from other sequences, `world_size` ranks form."""
        size = self.model_parallel_size * self.context_parallel_size
        if world_size % size:
            lower, upper = world_size // size * size, (world_size // size + 1) * size
            nearest = f"{lower} or {upper}" if lower else f"{upper}"
            raise UserError(
                f"learner.world_size={world_size} is not a multiple of {self.factors} = {size}; use {nearest} ranks"
            )
        copies = world_size // self.pipeline_model_parallel_size // self.expert_tp_size
        experts = self.expert_model_parallel_size
        if copies % experts:
            enough = -(-world_size // self.fewest_ranks) * self.fewest_ranks
            raise UserError(
                f"learner.expert_model_parallel_size={experts} does not divide the {copies} ranks that have the same "
                f"layers with learner.world_size={world_size}; use a divisor, or {enough} ranks"
            )
        return world_size // size
