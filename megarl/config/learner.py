"""The learner's section of a configuration: parallel layout, micro-batches, memory, and Megatron's options."""

import math
from typing import Any, Literal

from pydantic import Field, NonNegativeInt, field_validator, model_validator

from megarl.config.section import Changeable, Checkpointed, Section
from megarl.types import UserError

MegatronFields = dict[str, bool | int | float | str | list[int] | list[str] | None]


LoraTarget = Literal[
    "linear_qkv", "linear_proj", "linear_fc1", "linear_fc2", "experts",
    "q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj", "gate_up_proj", "qkv_proj",
    "q_b_proj", "kv_b_proj", "in_proj", "in_proj_qkv", "in_proj_z", "in_proj_b", "in_proj_a", "out_proj",
    "input_linear", "output_linear",
]  # fmt: skip


class LoraConfig(Section):
    """LoRA: a weight is W + alpha / rank * B A, and only A and B are trained."""

    rank: int = Field(32, ge=1, description="LoRA rank")
    alpha: float = Field(32.0, gt=0, description="adapters are scaled by alpha / rank")
    targets: list[LoraTarget] = Field(
        ["linear_qkv", "linear_proj", "linear_fc1", "linear_fc2"],
        min_length=1,
        description="layers that get an adapter, by Megatron's or Hugging Face's names; only experts reaches routed "
        "experts",
    )
    expert_rank: int | None = Field(
        None, ge=1, description="rank of each routed expert's adapters, scaled by alpha / expert_rank; null: rank"
    )
    tokens: list[NonNegativeInt] | None = Field(
        None,
        description="ids of the tokens whose rows of the embedding and the output layer are trained too; null: those "
        "of the chat template that are untrained in the model",
    )

    @field_validator("tokens")
    @classmethod
    def _in_order(cls, tokens: list[int] | None) -> list[int] | None:
        return tokens and sorted({*tokens})

    @field_validator("targets", mode="before")
    @classmethod
    def _all_linear(cls, targets: Any) -> Any:
        return cls.model_fields["targets"].default if targets in ("all-linear", ["all-linear"]) else targets

    @property
    def scale(self) -> float:
        return self.alpha / self.rank

    @property
    def rank_of_experts(self) -> int:
        """0 if routed experts get no adapters."""
        return (self.expert_rank or self.rank) * ("experts" in self.targets)

    @model_validator(mode="after")
    def _expert_rank_is_used(self) -> LoraConfig:
        if self.expert_rank and not self.rank_of_experts:
            raise UserError(
                f"learner.lora.expert_rank={self.expert_rank}, but routed experts get no adapters; add experts to "
                "learner.lora.targets"
            )
        return self


class LearnerConfig(Section):
    """Parallelism, micro-batching and memory of the trainer."""

    world_size: Changeable[int | None] = Field(
        None, ge=1, description="ranks; null: the launcher's, else one per GPU, else the minimum for the layout"
    )
    tensor_model_parallel_size: Changeable[int] = Field(1, ge=1, description="tensor-parallel (TP) size")
    pipeline_model_parallel_size: Changeable[int] = Field(1, ge=1, description="pipeline-parallel (PP) size")
    virtual_pipeline_model_parallel_size: Changeable[int] = Field(
        1, ge=1, description="virtual stages per pipeline stage (interleaved schedule)"
    )
    context_parallel_size: Changeable[int] = Field(1, ge=1, description="context-parallel (CP) size")
    expert_model_parallel_size: Changeable[int] = Field(1, ge=1, description="expert-parallel (EP) size")
    expert_tensor_parallel_size: Changeable[int | None] = Field(
        None, ge=1, description="TP size of the experts, a divisor of the TP size; null: the TP size"
    )
    sequence_parallel: Changeable[Literal["auto", True, False]] = Field(
        "auto", description="sequence parallelism under TP; auto: on GPUs, and for MoE"
    )
    cpu_threads: Changeable[int | None] = Field(
        None, ge=1, description="threads of each rank; null: OMP_NUM_THREADS, which the launcher sets"
    )
    packing: Changeable[bool] = Field(True, description="pack sequences without padding; false: pad each micro-batch")
    micro_batch_tokens: Changeable[int | None] = Field(
        None,
        ge=1,
        description="token limit of a micro-batch, padding included; null: chosen for the GPU, and on CPUs 16384 or "
        "the longest sequence",
    )
    share_prompts: Changeable[Literal["auto", True, False]] = Field(
        "auto",
        description="compute common prefixes (prompts, episodes' histories) once per micro-batch; auto: if it saves "
        "enough tokens",
    )
    lora: Checkpointed[LoraConfig | None] = Field(
        None, description="LoRA: rank, alpha, targets; null: full fine-tuning"
    )
    fp32_logits: bool = Field(True, description="keep a bf16 model's logits in fp32; false is faster")
    recompute: Changeable[Literal["none", "selective", "full"]] = Field(
        "none", description="activation checkpointing; selective: MLPs; full: whole layers"
    )
    replay_routes: bool = Field(
        False,
        description="MoE routing replay (R2): a step's updates reuse the trainer's first routing",
    )
    router_aux_loss: float = Field(
        0.0,
        ge=0,
        description="MoE load-balancing loss coefficient, averaged over layers",
    )
    offload: Changeable[Literal["none", "optimizer", "all"]] = Field(
        "none",
        description="CPU offload while colocated engines generate; optimizer: its state and gradients; all: "
        "weights too",
    )
    fp8_recipe: Literal["tensorwise", "blockwise"] = Field(
        "tensorwise",
        description="FP8 scaling; blockwise makes log-probs independent of the micro-batch",
    )
    attention_backend: Changeable[Literal["auto", "flash", "fused", "varlen", "masked"]] = Field(
        "auto",
        description="attention kernel; in Transformer Engine's layers, flash: flash-attn, fused: cuDNN; in megarl's "
        "own, varlen: torch's FlashAttention, masked: dense masks",
    )
    gradient_check: Changeable[bool] = Field(
        True, description="check layers, reductions and the whole gradient, at every start on GPUs and in a rehearsal"
    )
    overlap_grad_reduce: Changeable[bool] = Field(
        False, description="overlap gradient reduction with the backward pass"
    )
    overlap_param_gather: Changeable[bool] = Field(
        False, description="all-gather updated weights during the next forward pass; needs overlap_grad_reduce"
    )
    precision_aware_optimizer: bool = Field(
        False,
        description="smaller master weights, and optional bf16 moments, in Transformer Engine's Adam",
    )
    optimizer_cpu_offload: bool = Field(
        False, description="keep master weights and moments in host memory, and run Adam on the CPU"
    )
    megatron: Changeable[MegatronFields] = Field({}, description="fields of Megatron's TransformerConfig")
    megatron_ddp: Changeable[MegatronFields] = Field(
        {}, description="fields of Megatron's DistributedDataParallelConfig"
    )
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
                f"learner.context_parallel_size={self.context_parallel_size} shards packed sequences, but "
                "learner.packing=false; use true"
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

    def without_recompute(self) -> LearnerConfig:
        """Return these settings for a frozen model, which has no backward pass to recompute for."""
        fields = {name: value for name, value in self.megatron.items() if not name.startswith("recompute_")}
        return self.model_copy(update={"recompute": "none", "megatron": fields})

    def data_parallel_size(self, world_size: int) -> int:
        """Return how many groups, each learning from other sequences, `world_size` ranks form."""
        size = self.model_parallel_size * self.context_parallel_size
        lower = world_size // self.fewest_ranks * self.fewest_ranks
        upper = lower + self.fewest_ranks
        if world_size % size:
            nearest = f"{lower} or {upper}" if lower else f"{upper}"
            raise UserError(
                f"learner.world_size={world_size} is not a multiple of {self.factors} = {size}; use {nearest} ranks"
            )
        copies = world_size // self.pipeline_model_parallel_size // self.expert_tp_size
        experts = self.expert_model_parallel_size
        if copies % experts:
            raise UserError(
                f"learner.expert_model_parallel_size={experts} does not divide the {copies} ranks that have the same "
                f"layers with learner.world_size={world_size}; use a divisor, or {upper} ranks"
            )
        return world_size // size
