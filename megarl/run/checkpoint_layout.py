"""Whether a config's layout can load a checkpoint, known before any rank starts."""

import json
from pathlib import Path

from megarl.config import Config
from megarl.config.checkpoint_format import GATHERED, INDEX, PER_RANK
from megarl.types import UserError

OF_EXPERTS = "learner.expert_tensor_parallel_size"
RESHARD = f"change them after a resume with those sizes has written a {GATHERED} one (run.checkpoint_format)"


def check_layout(config: Config, checkpoint: Path | None, instead: str = "") -> None:
    """Raise UserError if a per-rank checkpoint has other tensor-parallel sizes. `instead`: another way on."""
    learner = config.learner
    now = {"learner.tensor_model_parallel_size": learner.tensor_model_parallel_size, OF_EXPERTS: learner.expert_tp_size}
    now["learner.expert_model_parallel_size"] = learner.expert_model_parallel_size  # written with experts' adapters
    try:
        written = dict(json.loads((checkpoint / INDEX).read_text())["layout"]) if checkpoint else {}
    except OSError, ValueError, TypeError, KeyError:  # another format, or damage, which the ranks report
        return
    if learner.lora and not learner.lora.rank_of_experts:  # experts have no optimizer state then
        written.pop(OF_EXPERTS, None)
    if any(now.get(key) != size for key, size in written.items()):
        sizes = " ".join(f"{key}={size}" for key, size in written.items())
        raise UserError(
            f"{checkpoint} is a {PER_RANK} checkpoint, which loads only with its own tensor-parallel sizes; "
            f"use {sizes}{f', or {instead}' * bool(instead)}"
        )
