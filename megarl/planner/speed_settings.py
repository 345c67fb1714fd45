"""The settings that can make a step faster: what each does to training, and which runs it suits.

`megarl plan` searches this table by calculation, and `megarl rehearse --tune` by measurement. The engines' size and
memory share and the learner's offload level are part of a layout (search.py).
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum
from typing import Any

from megarl.config import Config
from megarl.config.contradictions import contradictions
from megarl.config.decode_context import check_decode_context, decode_context_size
from megarl.config.drafts import drafter_of, most_drafts, uses_head
from megarl.config.engine_hardware import FP8_BLOCKS, FP8_CORES, engine_refusal
from megarl.config.mistakes import validated
from megarl.config.model_rules import check_generation
from megarl.config.overrides import apply_overrides
from megarl.config.quantization import check_shapes
from megarl.models.architecture import Architecture
from megarl.planner.drafts import USUAL_DRAFTS
from megarl.recipes.validation import mismatch_correction
from megarl.types import UserError

Overrides = dict[str, Any]  # section.key -> value
WORTHWHILE = 1.03  # the least speed-up for which a setting is proposed


class Effect(Enum):
    NONE = "keeps the samples' distribution"
    CORRECTED = "samples from another policy, with a correction"
    OBJECTIVE = "changes the objective"


@dataclass(frozen=True)
class Run:
    """What a setting's condition may depend on."""

    config: Config
    arch: Architecture
    capability: tuple[int, ...]  # of the GPUs; () on CPUs

    def has_more_responses(self, slots: int) -> bool:
        """Return whether an engine has more responses to work on than half of these slots, and fewer slots."""
        schedule, rollout = self.config.schedule, self.config.rollout
        responses = schedule.prompts_per_step * schedule.samples_per_prompt * (1 + schedule.max_staleness)
        is_chosen = bool(self.capability) and rollout.max_sequences is None
        return not is_chosen and self.config.max_sequences < slots and responses / rollout.engines > slots / 2

    def decode_contexts(self, **rollout: Any) -> int:
        return decode_context_size(self.config.with_settings(rollout=rollout), self.arch, bool(self.capability))

    def has_head_beside_drafter(self) -> bool:
        own = {"speculative_tokens": USUAL_DRAFTS, "drafter": None}
        return bool(self.config.rollout.drafter) and uses_head(self.config.with_settings(rollout=own))

    def can_quantize(self, by_block: bool) -> bool:
        """Scales per block are the more exact, but need Hopper, and vLLM can't give them to gpt-oss."""
        has_blocks = self.capability >= FP8_BLOCKS and not self.arch.sinks
        return self.capability >= FP8_CORES and self.config.rollout.quantization == "none" and has_blocks == by_block

    def can_quantize_cache(self) -> bool:
        """The cache has no calibrated scales, and biases give keys outliers: verl#4435 reports garbage from Qwen2.5."""
        is_possible = self.capability >= FP8_CORES and self.config.model.precision != "fp32"
        return is_possible and self.config.rollout.kv_cache_dtype == "auto" and not self.arch.qkv_bias


@dataclass(frozen=True)
class SpeedSetting:
    name: str
    effect: Effect
    overrides: Overrides
    suits: Callable[[Run], object]
    is_of_engines: bool = True  # so that sampling alone shows its gain


_DCP = "rollout.decode_context_parallel_size"
_CARRIED = {"rollout.placement": "colocated", "rollout.weight_update": "carry_over", "schedule.partial_rollouts": None}
_SEPARATE = {"rollout.placement": "disaggregated", "rollout.weight_update": "in_flight", "learner.offload": "none"}
_OWN_DRAFTS = {"rollout.speculative_tokens": USUAL_DRAFTS, "rollout.drafter": None}
_STALE = {"schedule.max_staleness": 1}
# fmt: off
SPEED_SETTINGS = [
    # Settings interfere, so one that the config has may be a loss.
    SpeedSetting("no FP8 weights", Effect.NONE, {"rollout.quantization": "none"},
                 lambda run: run.config.rollout.quantization != "none"),
    SpeedSetting("no FP8 cache", Effect.NONE, {"rollout.kv_cache_dtype": "auto"},
                 lambda run: run.config.rollout.kv_cache_dtype == "fp8"),
    SpeedSetting("no drafts", Effect.NONE, {"rollout.speculative_tokens": 0, "rollout.drafter": None},
                 lambda run: most_drafts(run.config)),
    SpeedSetting("no DCP", Effect.NONE, {_DCP: 1}, lambda run: run.decode_contexts() > 1),
    SpeedSetting("DCP", Effect.NONE, {_DCP: "auto"},
                 lambda run: run.decode_contexts(decode_context_parallel_size="auto") > run.decode_contexts()),
    SpeedSetting("512 sequences", Effect.NONE, {"rollout.max_sequences": 512}, lambda run: run.has_more_responses(512)),
    SpeedSetting("1,024 sequences", Effect.NONE, {"rollout.max_sequences": 1024},
                 lambda run: run.has_more_responses(1024)),
    SpeedSetting("drafts", Effect.NONE, {"rollout.speculative_tokens": USUAL_DRAFTS},
                 lambda run: run.capability and not most_drafts(run.config)),
    SpeedSetting("the MTP head's drafts", Effect.NONE, _OWN_DRAFTS, Run.has_head_beside_drafter),
    SpeedSetting("FP8 weights", Effect.CORRECTED, {"rollout.quantization": "fp8_per_block"},
                 lambda run: run.can_quantize(by_block=True)),
    SpeedSetting("FP8 weights", Effect.CORRECTED, {"rollout.quantization": "fp8_per_channel"},
                 lambda run: run.can_quantize(by_block=False)),
    SpeedSetting("FP8 cache", Effect.CORRECTED, {"rollout.kv_cache_dtype": "fp8"}, Run.can_quantize_cache),
    SpeedSetting("merged adapters", Effect.CORRECTED, {"rollout.lora": "merged"},
                 lambda run: run.config.learner.lora and run.config.wants_served_adapters),
    SpeedSetting("carry-over", Effect.CORRECTED, _CARRIED | _STALE,
                 lambda run: not run.config.schedule.max_staleness, is_of_engines=False),
    SpeedSetting("carry-over", Effect.CORRECTED, _CARRIED,
                 lambda run: run.config.schedule.max_staleness and not run.config.carries_over, is_of_engines=False),
    SpeedSetting("separate engines", Effect.CORRECTED, _SEPARATE | _STALE,
                 lambda run: not run.config.schedule.max_staleness, is_of_engines=False),
    SpeedSetting("the engines' log-probs as the old policy", Effect.OBJECTIVE, {"recipe.old_policy": "rollout"},
                 lambda run: run.config.recipe.off_policy_fields == ["ratio=token"], is_of_engines=False),
]
# fmt: on


def overrides_of(settings: Iterable[SpeedSetting], config: Config) -> Overrides:
    """Return the overrides of these settings, with the correction that the config's recipe needs for them."""
    overrides: Overrides = {}
    for setting in settings:
        if setting.effect is Effect.CORRECTED and not config.recipe.allows_other_sampler:
            overrides |= dict(word.split("=") for word in mismatch_correction(config.recipe).split())
        overrides |= setting.overrides
    return overrides


def pasted(overrides: Overrides) -> str:
    return " ".join(f"{key}={'null' if value is None else value}" for key, value in overrides.items())


def with_overrides(config: Config, overrides: Overrides) -> Config:
    """Return the config as it is with these overrides pasted. Raises UserError if they contradict it."""
    sections = {name: getattr(config, name) for name in {key.partition(".")[0] for key in overrides}}
    values = {name: {key: getattr(old, key) for key in old.model_fields_set} for name, old in sections.items()}
    apply_overrides(values, pasted(overrides).split())
    config = config.model_copy(update={n: validated(type(old), values[n], (n,)) for n, old in sections.items()})
    for contradiction in contradictions(config):
        raise UserError(contradiction)
    return config


def check_engines(run: Run) -> None:
    """Raise UserError if vLLM has no kernels for the run's model with its settings."""
    check_generation(run.arch, run.config, on_gpu=bool(run.capability))
    check_shapes(run.config.rollout, run.arch)
    if run.config.rollout.decode_context_parallel_size != "auto":  # which would print a note
        check_decode_context(run.config, run.arch, on_gpu=bool(run.capability))
    if drafter := drafter_of(run.config):
        drafter.arch.check_engine_layout(run.config.rollout.tensor_parallel_size, expert_parallel=False)
    if run.capability and (refusal := engine_refusal(run.config.rollout, run.arch, run.capability)):
        raise UserError(refusal)
