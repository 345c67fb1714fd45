"""Memory and time of sft and dpo, which are the learner's part of an RL step: no engine shares the GPUs."""

from collections.abc import Iterator
from dataclasses import replace

from megarl.config import Config
from megarl.config.rollout import RolloutConfig
from megarl.data.sft.limits import token_limits
from megarl.models.architecture import Architecture
from megarl.planner.disk import Sizes, planned_sizes
from megarl.planner.gpus import Gpu
from megarl.planner.memory import PROCESS_GIB, RESERVE, Budget
from megarl.planner.search import Layout, learner_layouts, planned_budget
from megarl.planner.step_time import Lengths, compute_seconds
from megarl.recipes.published import SFT
from megarl.recipes.recipe import Recipe

SMALLEST_MICRO_BATCH = 2048  # tokens that a GPU's memory trial may end with; a longer row runs by itself
USUAL_TOKENS = 512  # assumed of a prompt, and of a response


def as_learner_sees(config: Config) -> Config:
    """Return the config in the planner's terms, which are RL's: a row is a group of one response, or of two."""
    is_dpo = config.run.job == "dpo"
    longest = token_limits(config, "conversation").sequence
    recipe = Recipe(name="dpo", objective="dpo") if is_dpo else SFT
    rollout = RolloutConfig(max_response_tokens=longest - 1)
    return config.model_copy(update={"recipe": recipe, "rollout": rollout}).with_settings(
        model={"reference": config.model.reference if is_dpo else None},
        data={"max_prompt_tokens": 1},
        schedule={"samples_per_prompt": 2 if is_dpo else 1},
        learner={"micro_batch_tokens": config.micro_batch_tokens},
    )


def assumed_lengths(config: Config) -> Lengths:
    tokens = min(USUAL_TOKENS, token_limits(config, "conversation").sequence // 2)
    return Lengths(tokens, tokens)


def update_gib(budget: Budget) -> float:
    """Return the GiB of a GPU that an update of full micro-batches takes."""
    return budget.learner + budget.activations + budget.nccl + PROCESS_GIB


def lack_of_memory(budget: Budget) -> str | None:
    """Return why an update doesn't fit a GPU; None if it fits."""
    needed, usable = update_gib(budget), budget.total * (1 - RESERVE)
    if needed <= usable:
        return None
    return f"an update takes {needed:.0f} GiB, but only {usable:.0f} of a GPU's {budget.total:.0f} can be used"


def offline_layouts(config: Config, arch: Architecture, gpus: int, gpu: Gpu, lengths: Lengths) -> Iterator[Layout]:
    """Yield every legal layout. Where only the optimizer's state doesn't fit, also yield it with CPU Adam."""
    for sharded in learner_layouts(as_learner_sees(config), arch, gpus):
        layout = _layout(sharded, config, arch, gpu, lengths)
        yield layout
        may_offload = config.model.precision != "fp32" and not config.learner.lora
        if layout.refusal and may_offload and not lack_of_memory(replace(layout.memory, moments=0.0)):
            yield _layout(sharded.with_settings(learner={"optimizer_cpu_offload": True}), config, arch, gpu, lengths)


def _layout(sharded: Config, given: Config, arch: Architecture, gpu: Gpu, lengths: Lengths) -> Layout:
    """Its seconds are those of a step in the first epoch, whose pairs the reference scores."""
    budget = planned_budget(sharded, arch, gpu)
    as_rl = sharded.with_settings(run={"job": "train", "track_kl": given.run.job == "dpo"})
    seconds = compute_seconds(as_rl, arch, budget, sharded.learner.world_size or 1, gpu, lengths)
    unsized = sharded.with_settings(learner={"micro_batch_tokens": given.learner.micro_batch_tokens})
    own_seconds = {"reference": seconds["scoring"], "update": seconds["update"]}
    return Layout(sharded, unsized, budget, own_seconds, lack_of_memory(budget))


def learner_settings(layout: Layout) -> dict[str, object]:
    """Return the settings that select an offline layout."""
    settings = layout.settings.items()
    return {key: value for key, value in settings if key.startswith("learner.") and key != "learner.offload"}


def offline_sizes(config: Config, arch: Architecture) -> Sizes:
    """Calculate the sizes of a run's files. It has no samples, no journal and no critic."""
    sizes = planned_sizes(config.model_copy(update={"recipe": SFT}), arch)
    return Sizes(sizes.checkpoint, sizes.export)
