"""The state of the RL loop that a checkpoint holds besides models and optimizers, in state.json."""

from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any

from megarl.runtime.files import read_json
from megarl.types import Metrics


@dataclass
class TrainState:
    evaluations: dict[str, Metrics] = field(default_factory=lambda: {"before": {}, "after": {}})  # first and latest
    kl_coef: float | None = None  # of the adaptive controller; None: the recipe's
    retired: dict[str, int] = field(default_factory=dict)  # prompt id -> the step at which it was retired
    unevaluated: Metrics | None = None  # the metrics of a step that was saved without waiting for its evaluation
    callbacks: dict[str, dict[str, Any]] = field(default_factory=dict)  # module:function -> its state
    # Step that an asynchronous run has already requested -> the callbacks' states that its rollout sees
    requested: dict[str, Any] = field(default_factory=dict)
    stopped: bool = False  # a callback has made this step the last
    skipping: dict[str, Any] | None = None  # of recipe.skip_zero_variance
    progress: dict[str, Any] = field(default_factory=dict)  # of megarl.monitoring.stop_rules, on rank 0

    @classmethod
    def read(cls, checkpoint: Path | None) -> TrainState:
        """Return the state of a checkpoint, or that of a new run. What an older checkpoint lacks has its default."""
        stored = read_json(checkpoint / "state.json") if checkpoint else {}
        return cls(**{one.name: stored[one.name] for one in fields(cls) if one.name in stored})

    def as_json(self) -> dict[str, Any]:
        return dict(vars(self))
