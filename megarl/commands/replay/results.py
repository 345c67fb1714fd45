"""What a replay has computed, on rank 0."""

from dataclasses import dataclass, field

import numpy as np

from megarl.types import Metrics, Prompt, Sample


@dataclass(eq=False)
class Traced:
    """A sample. The arrays are f32[R], for the tokens of its response, and 0 where the policy didn't sample."""

    prompt: Prompt
    sample: Sample
    is_probe: bool
    mismatch: np.ndarray  # the learner's log-prob, by the step's first weights, less the engine's
    logprobs: np.ndarray
    advantages: np.ndarray | None = None  # this and the rest: None if no update has run it
    log_ratio: np.ndarray | None = None  # the largest in any update
    gradient: np.ndarray | None = None  # squared norm at the last hidden state, summed over the updates

    @property
    def name(self) -> str:
        return f"{'a probe' if self.is_probe else f'sample {self.sample.index}'} of prompt {self.prompt.id}"

    @property
    def own(self) -> np.ndarray:  # bool[R]
        sampled = self.sample.sampled
        return np.ones(len(self.mismatch), bool) if sampled is None else sampled


@dataclass
class Gradient:
    """Of one update."""

    norm: float
    of_parameters: dict[str, float]
    shares: dict[Traced, float]  # of each sample's tokens in the squared norm at the last hidden states
    is_spike: bool = False  # by the rule of the run's alarms
    usual: float | None = None  # the median of earlier steps
    suspects: list[str] = field(default_factory=list)  # the few prompts that dominate an unusual one
    without_suspects: float | None = None  # its norm then


@dataclass
class Replayed:
    """A step, which counts from 1."""

    step: int
    recorded: Metrics
    metrics: Metrics = field(default_factory=dict)
    samples: list[Traced] = field(default_factory=list)
    gradients: list[Gradient] = field(default_factory=list)
    non_finite_weights: list[str] = field(default_factory=list)
    first_non_finite: str | None = None
    spikes: dict[str, str] = field(default_factory=dict)  # recorded metric -> its alarm, except for the gradient norm
