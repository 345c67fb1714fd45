"""What a replay has computed in one step."""

from collections import defaultdict
from dataclasses import dataclass, field

import torch
from torch import Tensor

from oracle.network import Weights
from oracle.trainable import Saved

EXPERTS = "a choice of experts"  # a kind of margin, and the only one without a sign


@dataclass
class Estimate:
    """A number, and the many that it is made of: the rounding errors of one number may cancel by chance."""

    value: float
    parts: Tensor  # f64[N]; the norm of their errors is the error that the value is likely to have

    @classmethod
    def mean(cls, estimates: list[Estimate]) -> Estimate:
        parts = torch.cat([estimate.parts for estimate in estimates]) / len(estimates)
        return cls(sum(estimate.value for estimate in estimates) / len(estimates), parts)


@dataclass
class Trace:
    exact: dict[str, float] = field(default_factory=dict)  # metrics that depend on no weights
    metrics: dict[str, Estimate] = field(default_factory=dict)
    engine: list = field(default_factory=list)  # of engine.Expected
    # The distances from each kind of discontinuity, at which a value or its gradient jumps.
    margins: dict[str, list[Tensor]] = field(default_factory=lambda: defaultdict(list))
    weights: Weights = field(default_factory=dict)  # of the policy after the step
    adapters: Weights = field(default_factory=dict)
    saved: dict[str, Saved] = field(default_factory=dict)  # in bf16, if the step has a checkpoint: policy and critic

    def near(self, margins: dict[str, list[float]]) -> None:
        for kind, values in margins.items():
            self.margins[kind].append(torch.tensor(values, dtype=torch.float64))
