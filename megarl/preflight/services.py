"""How the checks treat what lies outside the job: a new run is refused, while one that has begun goes on."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from megarl.config import Config, RewardConfig
from megarl.monitoring.wandb_run import check_wandb
from megarl.run.resume import held_by, keys_of
from megarl.runtime.log import ADVICE
from megarl.runtime.secrets import VARIABLE, secrets_in
from megarl.runtime.terminal import note, warn
from megarl.services.policy import CHECK_MINUTES
from megarl.types import ServiceDown, UserError


@contextmanager
def unless_down(config: Config, fix: str = "") -> Iterator[None]:
    """Run a check that asks a service. `fix`: for the refusal, if the check names none."""
    try:
        yield
    except ServiceDown as down:
        if not _has_begun(config):
            raise UserError(f"{down}{fix and '; '}{fix}") from None
        warn(ADVICE, f"{down}; the run will wait for it")


def impatient(reward: RewardConfig) -> RewardConfig:
    """Return the section for a check, which waits seconds for a judge in place of minutes."""
    judge = reward.judge and reward.judge.model_copy(update={"wait_minutes": CHECK_MINUTES})
    return reward.model_copy(update={"judge": judge})


def check_trackers(config: Config) -> None:
    """Raise UserError for a tracker's setting that can't work."""
    run = config.run
    if run.wandb_project:
        check_wandb(run.wandb_project)
    if run.prometheus_port and not _has_begun(config):
        from megarl.monitoring.prometheus import Exporter

        Exporter(run.prometheus_port, run.prometheus_address).close()


def check_secrets(config: Config) -> None:
    """Say where a secret that is written into the config stays, and warn of a variable for one that isn't set."""
    for key, value in keys_of(config).items():
        secrets = secrets_in(value, key)
        if secrets and key.endswith("chat_template_kwargs"):
            warn(ADVICE, f"{key} holds a secret, which the prompts in samples and reports show; exports lack it", key)
            continue
        if not all("$" in secret for secret in secrets):
            note(f"{key} holds a secret, which stays in the run's config.yaml; write ${{NAME}} and export NAME", key)
        for name in VARIABLE.findall(" ".join(secrets)):
            if not os.environ.get(name):
                warn(ADVICE, f"{key}: no environment variable {name}, so ${{{name}}} is not filled in; export it", key)


def _has_begun(config: Config) -> bool:
    """An automatic restart counts, even before the first step: the first attempt has passed these checks."""
    return held_by(Path(config.run.dir)) is not None or os.environ.get("MEGARL_ATTEMPT", "0") != "0"
