"""The config section `run`."""

import re
from typing import Annotated, Literal

from pydantic import Field, JsonValue, field_validator, model_validator

from megarl.config.jobs import JobName
from megarl.config.section import Controlled, OneTime, PathText, Runtime, Section, TrainingOnly
from megarl.plugins.loader import FUNCTION
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.storage.urls import check_url
from megarl.types import UserError

AUTO = "auto"


class RunConfig(Section):
    """The run folder, length, checkpoints and monitoring."""

    dir: Runtime[PathText] = Field(
        "runs/default", description="run folder: checkpoints, metrics, samples, logs, config"
    )
    job: TrainingOnly[JobName] = Field(
        "train", description="the command that doctor, plan and rehearse take the config for; sft and dpo set it"
    )
    mirror: Runtime[str | None] = Field(
        None, description="URL, such as s3://BUCKET/NAME, that gets a copy of the run, and that --resume continues from"
    )
    seed: int = Field(0, ge=0, lt=1 << 32, description="seeds the prompt order and every rollout")
    steps: Controlled[Runtime[int]] = Field(100, ge=1, description="training steps, each on one batch of rollouts")
    epochs: Runtime[float | None] = Field(
        None, gt=0, description="passes over the training prompts, in place of steps; the run records the steps"
    )
    checkpoint_every: Runtime[int] = Field(50, ge=0, description="steps between checkpoints; 0: off")
    checkpoint_minutes: Runtime[float] = Field(
        30, ge=0, description="also save this long after the last checkpoint began, once that is written; 0: off"
    )
    keep_checkpoints: Runtime[int] = Field(2, ge=1, description="latest checkpoints to keep")
    keep_best: Runtime[str | None] = Field(
        AUTO,
        description="also keep the best checkpoint by this metric; null: off; see docs/checkpoints.md#retention",
    )
    keep_every: Runtime[int] = Field(0, ge=0, description="also save and keep the checkpoint of every Nth step; 0: off")
    keep_samples: Runtime[int | None] = Field(
        None, ge=0, description="latest steps whose training samples stay in samples/; null: all. Evaluations' all stay"
    )
    export_every: Runtime[int] = Field(0, ge=0, description="steps between Hugging Face exports to exports/; 0: off")
    init_from: TrainingOnly[PathText | None] = Field(
        None, description="staged training: another run, or its checkpoint, whose weights, optimizer and step to take"
    )
    accept: Runtime[list[Annotated[Harmful, Field(strict=False)]]] = Field(
        [], description="harmful findings, by name, that neither refuse nor stop this run; see docs/troubleshooting.md"
    )
    accept_code: OneTime[str | None] = Field(
        None, description="resume with edited code: its version, which the refused resume prints"
    )
    checkpoint_format: Runtime[Literal["auto", "fully_reshardable", "dp_reshardable"]] = Field(
        "auto",
        description="format of the optimizer state; see docs/checkpoints.md#formats",
    )
    evaluate_every: Runtime[int] = Field(0, ge=0, description="steps between evaluations; 0: only before and after")
    every_epoch: Runtime[list[Literal["checkpoint", "keep", "export", "evaluate"]]] = Field(
        [], description="do these after each epoch: the run records an epoch's steps in checkpoint_every and so on"
    )
    track_kl: TrainingOnly[bool] = Field(False, description="measure the KL to model.reference or the initial policy")
    export: Runtime[bool] = Field(True, description="export the final model in Hugging Face format")
    stall_minutes: Runtime[float] = Field(50, gt=0, description="watchdog timeout: dump stack traces and exit")
    on_spike: Runtime[Literal["warn", "skip", "stop"]] = Field(
        "warn",
        description="what to do at a spike in loss, KL, gradient norm or mismatch; stop doesn't save the step; see "
        "docs/debugging.md#spikes",
    )
    profile_steps: OneTime[list[Annotated[int, Field(ge=1)]] | None] = Field(
        None, min_length=2, max_length=2, description="[first, last] step to trace into profile/"
    )
    prometheus_port: Runtime[int | None] = Field(
        None, ge=1, lt=65536, description="port of the Prometheus exporter on rank 0's node"
    )
    prometheus_address: Runtime[str | None] = Field(
        None, description="address that the exporter listens on; null: loopback on one node, all interfaces on several"
    )
    wandb_project: Runtime[str | None] = Field(
        None, description="also log to this Weights & Biases PROJECT or TEAM/PROJECT"
    )
    mlflow_experiment: Runtime[str | None] = Field(
        None, description="also log to this MLflow experiment, on the server that MLFLOW_TRACKING_URI names"
    )
    log_samples: Runtime[int] = Field(
        4, ge=0, description="held-out problems whose response TensorBoard shows at each evaluation"
    )
    upload_samples: Runtime[bool] = Field(False, description="also send these problems and responses to W&B and MLflow")
    callbacks: TrainingOnly[list[Annotated[str, Field(pattern=f"^{FUNCTION}$")]]] = Field(
        [], description="module:function of each callback, called on rank 0 after every step or evaluation"
    )
    callback_arguments: TrainingOnly[dict[str, JsonValue]] = Field(
        {}, description="the callbacks' settings, by parameter"
    )

    @field_validator("mirror")
    @classmethod
    def _is_a_url(cls, url: str | None) -> str | None:
        if url is None:
            return None
        check_url(url, "run.mirror")
        if not re.fullmatch(r"\w+://[^/*[]*/[^/*[][^*[]*", url):
            raise ValueError("expected a URL, such as s3://BUCKET/NAME or file:///FOLDER")
        return url.rstrip("/")

    @field_validator("profile_steps")
    @classmethod
    def _from_the_first_to_the_last(cls, steps: list[int] | None) -> list[int] | None:
        if steps and steps[0] > steps[1]:
            raise ValueError(f"ends before it begins; use {steps[::-1]}")
        return steps

    @model_validator(mode="after")
    def _has_one_length(self) -> RunConfig:
        if self.epochs and self.steps != type(self).model_fields["steps"].default:
            raise UserError(f"run.steps={self.steps} and run.epochs={self.epochs:g} both set the length; remove one")
        return self

    @property
    def best_metric(self) -> str | None:
        """keep_best, or None if that is auto and only the last step, which is kept anyway, is evaluated."""
        if self.keep_best == AUTO and not self.evaluate_every:
            return None
        return self.keep_best

    def is_due(self, done: int, every: int) -> bool:
        """Whether something that happens `every` so many steps (0: never) happens after `done` steps."""
        return every > 0 and done % every == 0
