"""The config section `run`."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field, field_validator

from megarl.config.section import PathText, Section


class RunConfig(Section):
    """Where the run lives and how long it is."""

    dir: PathText = Field("runs/default", description="run folder: checkpoints, metrics, samples, logs, config")
    seed: int = Field(0, ge=0, lt=1 << 32, description="seeds the prompt order and every rollout")
    steps: int = Field(100, ge=1, description="training steps; one step is one batch of fresh rollouts")
    checkpoint_every: int = Field(50, ge=0, description="steps between checkpoints; 0: only at the end")
    keep_checkpoints: int = Field(2, ge=1, description="how many of the newest checkpoints to keep")
    checkpoint_format: Literal["auto", "fully_reshardable", "dp_reshardable"] = Field(
        "auto",
        description="optimizer state in checkpoints; fully_reshardable: gathered, resumes under any layout; "
        "dp_reshardable: each rank writes its own shard, TP sizes are fixed; auto: the first if it fits in RAM",
    )
    evaluate_every: int = Field(0, ge=0, description="steps between evaluations; 0: only before and after")
    track_kl: bool = Field(
        False, description="measure the KL to model.reference or, if null, to the policy that the run starts from"
    )
    export: bool = Field(True, description="write the trained model as a Hugging Face folder at the end")
    stall_minutes: float = Field(
        50, gt=0, description="minutes without progress after which the run ends, with a stack trace of every rank"
    )
    on_spike: Literal["warn", "skip", "stop"] = Field(
        "warn",
        description="if loss, KL, gradient norm or mismatch jumps far from recent steps; warn: say so; skip: also skip "
        "policy updates whose gradient norm jumps; stop: end the run without saving that step",
    )
    profile_steps: list[Annotated[int, Field(ge=1)]] | None = Field(
        None,
        min_length=2,
        max_length=2,
        description="[first, last] step that every rank and engine traces, into profile/, for Perfetto",
    )
    prometheus_port: int | None = Field(
        None, ge=1, lt=65536, description="port on rank 0's node that serves the last step's metrics to Prometheus"
    )
    prometheus_address: str | None = Field(
        None, description="address that the exporter listens on; null: loopback on one node, all interfaces on several"
    )
    wandb_project: str | None = Field(None, description="also log to this Weights & Biases project")

    @field_validator("profile_steps")
    @classmethod
    def _from_the_first_to_the_last(cls, steps: list[int] | None) -> list[int] | None:
        if steps and steps[0] > steps[1]:
            raise ValueError(f"ends before it begins; use {steps[::-1]}")
        return steps

    def is_due(self, done: int, every: int) -> bool:
        """Whether something that happens `every` so many steps (0: never) happens after `done` steps."""
        return every > 0 and done % every == 0
