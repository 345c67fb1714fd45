"""The Weights & Biases run of a run folder; the only file that imports wandb."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from pathlib import Path
from typing import Any

import wandb

from megarl.config import Config
from megarl.data.prompts import stable_hash


def start_wandb(config: Config, say: Callable[[str], object]) -> Any:
    """Start the run, or continue that of an earlier process. Without login or network it logs offline."""
    folder = Path(config.run.dir)
    token = folder / "wandb_id"  # so that a resumed run goes on there too, but not a copy of its folder
    if not token.is_file():
        token.write_text(secrets.token_hex(8))
    arguments: dict[str, Any] = {
        "project": config.run.wandb_project,
        "name": folder.name,
        "id": f"{stable_hash(token.read_text(), str(folder.resolve())):x}",
        "dir": folder,
        "config": config.model_dump(),
    }
    try:
        run = wandb.init(**arguments, resume="allow")
    except wandb.Error as error:
        reason = (str(error).splitlines() or [type(error).__name__])[0]
        say(f"alarm: W&B is unavailable ({reason}); logging offline. To upload: wandb sync {folder}/wandb/offline-*")
        run = wandb.init(**arguments, mode="offline")
    run.define_metric("*", step_metric="step")  # its own count of steps can't go back to a checkpoint
    return run
