"""The config sections of generation: `rollout` and `eval`."""

from typing import Annotated, Literal

from pydantic import Field, field_serializer, field_validator, model_validator

from megarl.config.section import Changeable, PathText, Runtime, Section, TrainingOnly
from megarl.config.vllm_arguments import VllmArguments, check_not_owned
from megarl.models.storage.hub import pinned_name
from megarl.types import UserError

LOWEST_TEMPERATURE = 0.01  # vLLM raises lower ones, except 0, to this
START_SECONDS = 1800
USUAL_TOP_K = 512  # bounds a sampling mask, and seldom cuts what top_p keeps
NO_DRAFTS = "rollout.speculative_tokens=0 rollout.drafter=null"
UNTRUNCATED = "rollout.sampling_mask=false rollout.top_p=1 rollout.top_k=0"  # the first alone would bias the ratios


def used_temperature(given: float) -> float:
    """Return the temperature of engines and learner for one that the config gives."""
    return given and max(given, LOWEST_TEMPERATURE)


class RolloutConfig(Section):
    """Generation with vLLM."""

    engines: Runtime[int] = Field(
        1,
        ge=1,
        description="vLLM engines, assigned to the nodes in turn; auto: as many as the GPUs hold; if unset, see "
        "docs/speed.md#defaults",
    )
    placement: Runtime[Literal["colocated", "disaggregated", "ray"]] = Field(
        "colocated",
        description="where engines run: on the ranks' GPUs, on other GPUs of these nodes, or in a Ray cluster "
        "(RAY_ADDRESS)",
    )
    tensor_parallel_size: Changeable[int] = Field(1, ge=1, description="GPUs per engine")
    expert_parallel: Changeable[bool] = Field(
        False, description="MoE: give each GPU of an engine whole experts, not a shard of every expert (GPU only)"
    )
    decode_context_parallel_size: Changeable[int | Literal["auto"]] = Field(
        1,
        description="GPUs that shard a key-value head's cache by tokens; auto: as many as possible (GPU only); see "
        "docs/engines.md#decode-context-parallelism",
    )
    nodes_per_engine: Runtime[int] = Field(1, ge=1, description="nodes that an engine's GPUs are spread over")
    load_balancing: Runtime[Literal["auto", "queue", "round_robin"]] = Field(
        "auto",
        description="auto: queue for episodes, and for several engines on GPUs or with schedule.max_staleness; see "
        "docs/engines.md#load-balancing",
    )
    quantization: Literal["none", "fp8_per_block", "fp8_per_channel", "fp8_per_tensor"] = Field(
        "none", description="engines quantize the synced weights to FP8; needs a mismatch correction (GPU only)"
    )
    kv_cache_dtype: Literal["auto", "fp8", "nvfp4"] = Field(
        "auto",
        description="auto: the model's precision; fp8 needs a mismatch correction; nvfp4 is for Qwen4 (both GPU only)",
    )
    lora: Runtime[Literal["auto", "adapters", "merged"]] = Field(
        "auto",
        description="with learner.lora, whether engines apply the adapters or get merged weights; auto: adapters, "
        "except in fp32; see docs/lora.md#how-engines-sample",
    )
    routing_replay: TrainingOnly[bool] = Field(
        False,
        description="mixture of experts: the learner routes each token to the experts that the engine chose (R3; GPU "
        "only)",
    )
    speculative_tokens: Changeable[int] = Field(
        0,
        ge=0,
        le=8,
        description="speculative decoding: maximum draft tokens per step; 0: off, unless there is a drafter (GPU "
        "only); see docs/engines.md#speculative-decoding",
    )
    drafter: Runtime[PathText | None] = Field(
        None,
        description="speculative decoding: Hugging Face folder or hub id of an EAGLE-3, DFlash or DSpark drafter for "
        "this model; it stays frozen (GPU only)",
    )
    sample_drafts: Runtime[bool] = Field(
        False,
        description="in training, sample the drafter's tokens instead of taking its likeliest (GPU only); see "
        "docs/drafters.md",
    )
    temperature: TrainingOnly[float] = Field(
        1.0, gt=0, le=2, description="sampling temperature, also of the learner's log-probs; raised to at least 0.01"
    )
    top_p: TrainingOnly[float] = Field(1.0, gt=0, le=1, description="nucleus sampling; 1: off")
    top_k: TrainingOnly[int] = Field(0, ge=0, description="sample from this many likeliest tokens; 0: off")
    sampling_mask: TrainingOnly[bool] = Field(
        False,
        description="the learner renormalises its log-probs over the tokens that top_p and top_k kept; needs top_k",
    )
    allow_truncated_sampling: TrainingOnly[bool] = Field(
        False,
        description="allow top_p < 1 or top_k > 0 without sampling_mask, although importance ratios are then biased",
    )
    max_response_tokens: int = Field(1024, ge=1, description="length limit; longer responses are truncated")
    stop: list[Annotated[str, Field(min_length=1)]] = Field(
        [], description="stop strings, also in evaluations; the response keeps the token that completes one"
    )
    max_sequences: Changeable[int | None] = Field(
        None, ge=1, description="sequences that an engine decodes at a time; null: chosen for the GPU, and 256 on CPUs"
    )
    gpu_memory_utilization: Runtime[float | None] = Field(
        None,
        gt=0,
        lt=1,
        description="share of a GPU's memory per engine; null: chosen for the GPU (GPU only)",
    )
    sleep: Runtime[bool | None] = Field(
        None,
        description="whether colocated engines free their memory while the learner works; null: unless the GPU has "
        "room for both",
    )
    enforce_eager: Runtime[bool] = Field(
        False, description="disable CUDA graphs: ready up to a minute sooner, slower to generate (GPU only)"
    )
    kv_cache_gib: Changeable[int] = Field(1, ge=1, description="largest size of an engine's KV cache (CPU only)")
    cpu_threads: Runtime[int] = Field(1, ge=1, description="threads of each engine (CPU only)")
    weight_update: Literal["drain", "in_flight", "carry_over"] = Field(
        "drain",
        description="with schedule.max_staleness, how a weight sync treats the responses in progress; see "
        "docs/asynchronous.md",
    )
    start_seconds: Runtime[float] = Field(
        START_SECONDS, gt=0, description="give up on an engine that takes longer to load, compile and capture graphs"
    )
    stall_seconds: Runtime[float] = Field(
        300, gt=0, description="kill and restart an engine that has work but generates no token for this long"
    )
    bucket_mib: Runtime[int] = Field(
        256, ge=1, description="bucket size of a weight sync (at most 16 without GPUs); each GPU keeps two such buffers"
    )
    verify_every: Runtime[int] = Field(
        50,
        ge=0,
        description="after every Nth weight sync, check that the engines' weights stay unchanged until the next; 0: "
        "never. Syncs themselves are always checksummed",
    )
    damaged_weights: Changeable[Literal["end", "reload"]] = Field(
        "end",
        description="if a check of verify_every fails; end: end the run; reload: warn, sync again and continue, though "
        "samples since the previous check may come from damaged weights",
    )
    max_logprob_difference: Runtime[float | None] = Field(
        None,
        gt=0,
        description="limit on the mean absolute log-prob difference of engine and learner; null: by precision; see "
        "docs/debugging.md#engine-against-learner",
    )
    vllm: Runtime[VllmArguments] = Field(
        {}, description="further arguments of vllm.LLM, such as max_num_batched_tokens"
    )

    @field_validator("decode_context_parallel_size", mode="before")
    @classmethod
    def _is_size_or_auto(cls, size: object) -> object:
        if size != "auto" and not (type(size) is int and size >= 1):
            raise UserError(f"rollout.decode_context_parallel_size={size!r}: should be a positive integer, or auto")
        return size

    @field_serializer("drafter")
    def _as_given(self, folder: str | None) -> str | None:
        return folder and pinned_name(folder)

    @model_validator(mode="after")
    def _engines_fit(self) -> RolloutConfig:
        check_not_owned(self.vllm)
        size = f"rollout.tensor_parallel_size={self.tensor_parallel_size}"
        if self.tensor_parallel_size % self.nodes_per_engine:
            raise UserError(f"rollout.nodes_per_engine={self.nodes_per_engine} does not divide {size}; change one")
        if self.expert_parallel and self.tensor_parallel_size == 1:
            raise UserError(f"rollout.expert_parallel=true shards experts over an engine's GPUs, but {size}; raise it")
        if self.sampling_mask and not self.top_k and self.top_p == 1:
            raise UserError("rollout.sampling_mask=true has no use without rollout.top_p or rollout.top_k; use false")
        if self.sampling_mask and not self.top_k:
            raise UserError(
                f"rollout.sampling_mask=true stores the tokens that each position kept, so it needs a bound; set "
                f"rollout.top_k={USUAL_TOP_K}"
            )
        if "quantization_config" in self.vllm and self.quantization == "none":
            raise UserError(
                "rollout.vllm.quantization_config refines rollout.quantization, which is none; set rollout.quantization"
            )
        if (self.speculative_tokens or self.drafter) and self.vllm.get("speculative_config"):
            key = "drafter" if self.drafter else "speculative_tokens"
            raise UserError(
                f"rollout.vllm.speculative_config and rollout.{key} both choose the drafts; use {NO_DRAFTS}"
            )
        if self.drafter and self.sample_drafts and self.truncates_without_mask:
            raise UserError(
                "rollout.sample_drafts=true relies on the sampler check, which can't cover rollout.top_p or top_k "
                "without rollout.sampling_mask; use rollout.sample_drafts=false"
            )
        if self.routing_replay and self.vllm.get("enable_prefix_caching") is False:
            raise UserError(
                "rollout.routing_replay=true: vLLM keeps routes in its prefix cache; remove "
                "rollout.vllm.enable_prefix_caching=false"
            )
        return self

    @property
    def truncates_without_mask(self) -> bool:
        """Whether engines renormalise over the likeliest tokens, and the learner doesn't."""
        return (self.top_p < 1 or self.top_k > 0) and not self.sampling_mask

    @property
    def sync_seconds(self) -> float:
        """How long a rank waits for a worker in a weight sync.

        The rank must give up on a silent worker before the supervisor gives up on the engines that the wait delays.
        """
        return self.stall_seconds / 2

    @property
    def gpus_per_node(self) -> int:
        """The GPUs that an engine uses on each of its nodes."""
        return self.tensor_parallel_size // self.nodes_per_engine

    @property
    def engine_nodes(self) -> int:
        """The most nodes that engines can use."""
        return self.engines * self.nodes_per_engine

    @property
    def fp8_setting(self) -> str | None:
        """The setting that makes engines compute in FP8, as key=value; None if they don't."""
        if self.quantization != "none":
            return f"rollout.quantization={self.quantization}"
        return "rollout.kv_cache_dtype=fp8" if self.kv_cache_dtype == "fp8" else None


class EvalConfig(Section):
    """avg@k and pass@k on held-out prompts."""

    samples_per_prompt: int = Field(8, ge=1, description="responses to each problem: the k of avg@k and pass@k")
    temperature: float = Field(
        1.0,
        ge=0,
        le=2,
        description="sampling temperature; 0: greedy; others are raised to at least 0.01; rollout.temperature, top_p "
        "and top_k don't apply",
    )
    top_p: float = Field(1.0, gt=0, le=1, description="nucleus sampling; 1: off")
    top_k: int = Field(0, ge=0, description="sample from this many likeliest tokens; 0: off")
    max_prompt_tokens: int | None = Field(
        None,
        ge=1,
        description="longer prompts are dropped and counted; never below data.max_prompt_tokens, which alone limits "
        "episodes; null: the longest prompt that the model has room for",
    )
    max_response_tokens: int | None = Field(None, ge=1, description="length limit; null: rollout.max_response_tokens")
    problems_per_batch: Changeable[int] = Field(
        64, ge=1, description="megarl eval saves results, and can resume, after each batch of this many problems"
    )
