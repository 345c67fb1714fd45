"""The config sections of optimization: `schedule`, `optim` and `critic`."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from megarl.config.section import Section


class ScheduleConfig(Section):
    """How many samples and policy updates a step has."""

    prompts_per_step: int = Field(1024, ge=1, description="problems that a step samples responses to")
    samples_per_prompt: int = Field(4, ge=1, description="responses to each problem: its group")
    minibatch_prompts: int | None = Field(
        None, ge=1, description="prompts per optimizer update; null: all of the step's"
    )
    epochs: int = Field(1, ge=1, description="passes over a step's samples")
    reference_every: int = Field(
        0, ge=0, description="steps after which the current policy becomes the KL's reference; 0: never"
    )
    max_staleness: int = Field(
        0,
        ge=0,
        description="steps that generation may run ahead of learning; 0: the current policy samples everything",
    )
    partial_rollouts: int | None = Field(
        None,
        ge=1,
        description="tokens after which an unfinished response no longer holds up new weights but continues with them; "
        "null: every response is sampled by one version, or as rollout.weight_update says",
    )


class OptimConfig(Section):
    """AdamW."""

    lr: float = Field(1e-6, ge=0, description="learning rate")
    lr_schedule: Literal["constant", "cosine"] = Field("constant", description="learning rate's course over run.steps")
    warmup_steps: int = Field(0, ge=0, description="steps of linear warm-up")
    min_lr_ratio: float = Field(0.0, ge=0, le=1, description="cosine ends at this fraction of lr")
    beta1: float = Field(0.9, ge=0, lt=1, description="decay of the gradients' running mean")
    beta2: float = Field(0.999, ge=0, lt=1, description="decay of the squared gradients' running mean")
    eps: float = Field(1e-8, gt=0, description="added to the update's divisor")
    weight_decay: float = Field(
        0.01, ge=0, description="an update shrinks all weights, norms and biases too, by lr times this share"
    )
    grad_clip: float = Field(1.0, gt=0, description="maximum gradient norm")
    max_refused_updates: int = Field(
        3,
        ge=0,
        description="updates in a row that may be skipped for a gradient that isn't finite; one more ends the run",
    )


class CriticConfig(Section):
    """The value model of baseline=critic; its other settings are those of optim."""

    lr: float = Field(1e-5, ge=0, description="learning rate")
    warmup_steps: int = Field(0, ge=0, description="steps of linear warm-up")
    head_start_steps: int = Field(0, ge=0, description="steps at the start in which only the critic learns")
