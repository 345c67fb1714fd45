"""The FLOPs that a training step needs, calculated from its token counts.

A forward pass takes 2 N FLOPs a token, for N active parameters, and an update three times that (twice with LoRA).
Attention, the engines' prefill, evaluations and passes that only serve a metric are left out.
"""

from dataclasses import dataclass

from megarl.config import Config
from megarl.models.family import architecture, read_hf_config
from megarl.planner.parameters import parameters
from megarl.run.models import with_models
from megarl.types import Metrics, UserError


@dataclass(frozen=True)
class Sizes:
    """Numbers of parameters."""

    all: float
    active: float
    reference: float  # the active ones of the KL reference


def model_sizes(config: Config) -> Sizes | None:
    """Return the sizes of a run's models; None if these are gone."""
    try:
        model = with_models(config, weights=False).model
        policy, reference = (
            parameters(architecture(read_hf_config(path))) for path in (model.path, model.reference or model.path)
        )
    except UserError:
        return None
    return Sizes(policy.all, policy.active, reference.active)


def step_flops(config: Config, sizes: Sizes, metrics: Metrics) -> tuple[float, float] | None:
    """Return a step's FLOPs of (generation, the learner); None if the run didn't count the learner's tokens."""
    tokens = metrics.get("tokens/gradient")
    if tokens is None:
        return None
    recipe = config.recipe
    update = config.schedule.epochs * (2 if config.learner.lora else 3)
    passes = update + config.scored_share
    if recipe.needs_critic:
        passes += 1 + update
    learner = passes * sizes.active + recipe.needs_reference * sizes.reference
    return 2 * sizes.active * metrics["tokens/generated"], 2 * learner * tokens
