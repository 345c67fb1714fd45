"""How the checks treat what lies outside the job: a new run is refused, while one that has begun goes on."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from megarl.config import Config, RewardConfig
from megarl.monitoring.mlflow_run import check_mlflow
from megarl.monitoring.wandb_run import check_wandb
from megarl.run.resume import held_by
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import warn
from megarl.types import ServiceDown, UserError
from megarl.workers.services.policy import CHECK_MINUTES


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


def check_python(key: str, python: str | None, is_used: bool) -> None:
    if python is None:
        return
    if not is_used:
        return warn(ADVICE, f"{key} is ignored: it runs only functions of yours", key)
    try:
        command = [python, "-I", "-c", "import sys; print(sys.version_info >= (3, 11))"]
        done = subprocess.run(command, capture_output=True, timeout=60, stdin=subprocess.DEVNULL)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise UserError(
            f"{key}={python} can't be run ({error}); name an interpreter, such as VENV/bin/python"
        ) from None
    if done.stdout.split()[-1:] != [b"True"]:
        raise UserError(f"{key}={python} is not Python 3.11 or later; name another interpreter")


def check_trackers(config: Config) -> None:
    """Raise UserError for a tracker's setting that can't work."""
    run = config.run
    if run.wandb_project:
        check_wandb(run.wandb_project)
    if run.mlflow_experiment:
        check_mlflow()
    if run.prometheus_port and not _has_begun(config):
        from megarl.monitoring.prometheus import Exporter

        Exporter(run.prometheus_port, run.prometheus_address).close()


def _has_begun(config: Config) -> bool:
    """An automatic restart counts, even before the first step: the first attempt has passed these checks."""
    return held_by(Path(config.run.dir)) is not None or os.environ.get("MEGARL_ATTEMPT", "0") != "0"
