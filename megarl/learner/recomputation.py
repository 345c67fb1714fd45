"""Full activation recomputation, for every pass or only for one whose micro-batches would not fit without it."""

from collections.abc import Iterator
from contextlib import contextmanager

from megatron.core.transformer import TransformerConfig

from megarl.config import Config
from megarl.config.model_rules import check_training
from megarl.models.architecture import Architecture
from megarl.types import UserError

FULL_RECOMPUTE = {"recompute_granularity": "full", "recompute_method": "uniform", "recompute_num_layers": 1}


def can_begin_to_recompute(config: Config, arch: Architecture) -> bool:
    """Return whether a learner that is built without recomputation may run some passes with it."""
    if config.learner.recompute != "none" or config.learner.megatron:  # Megatron checks its fields only when built
        return False
    return accepts_full_recompute(config, arch)


def accepts_full_recompute(config: Config, arch: Architecture) -> bool:
    try:
        check_training(arch, config.with_settings(learner={"recompute": "full"}))
    except UserError:
        return False
    return True


@contextmanager
def recomputing(config: TransformerConfig) -> Iterator[None]:
    """Recompute every layer in the backward passes. Megatron reads these fields in each forward pass."""
    before = {name: getattr(config, name) for name in FULL_RECOMPUTE}
    vars(config).update(FULL_RECOMPUTE)
    try:
        yield
    finally:
        vars(config).update(before)
