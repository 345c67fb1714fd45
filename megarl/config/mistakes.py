"""Validation of plain values, with one line for each mistake."""

import os
import re
from collections.abc import Collection
from types import NoneType
from typing import Any, get_args

from pydantic import BaseModel, ValidationError

from megarl.runtime.messages.secrets import public
from megarl.runtime.messages.spelling import did_you_mean
from megarl.types import UserError

ADVICE = {"bool_type": ", true or false", "string_type": "; put it in quotes"}


def validated[Model: BaseModel](model: type[Model], values: Any, prefix: tuple[str, ...] = ()) -> Model:
    """Validate plain values as a section, or a section of sections. Raises UserError, a line per mistake, with its key.

    `prefix`: where the section stands in the file.
    """
    try:
        return model.model_validate(_with_paths_as_text(values))
    except ValidationError as error:
        # A default that can't be computed because another value is wrong is no mistake of its own.
        mistakes = [e for e in error.errors() if e["type"] != "default_factory_not_called"]
        raise UserError("\n".join(_describe(model, prefix, e) for e in mistakes)) from None


def _with_paths_as_text(value: Any) -> Any:
    if isinstance(value, dict):
        return {_with_paths_as_text(key): _with_paths_as_text(item) for key, item in value.items()}
    if isinstance(value, list):
        return [*map(_with_paths_as_text, value)]
    return os.fspath(value) if isinstance(value, os.PathLike) else value


# Keys that people bring along from TRL's and verl's configs -> megarl's.
ELSEWHERE = {
    "num_generations": "schedule.samples_per_prompt",
    "n": "schedule.samples_per_prompt",
    "train_batch_size": "schedule.prompts_per_step",
    "generation_batch_size": "schedule.prompts_per_step times samples_per_prompt",
    "steps_per_generation": "set by schedule.minibatch_prompts",
    "ppo_mini_batch_size": "schedule.minibatch_prompts",
    "num_iterations": "schedule.epochs",
    "ppo_epochs": "schedule.epochs",
    "max_completion_length": "rollout.max_response_tokens",
    "max_response_length": "rollout.max_response_tokens",
    "max_prompt_length": "data.max_prompt_tokens",
    "max_length": "data.max_sequence_tokens",
    "dataset_text_field": "data.text_key",
    "beta": "recipe.kl_coef",
    "kl_loss_coef": "recipe.kl_coef",
    "epsilon": "recipe.clip_low and clip_high",
    "clip_ratio": "recipe.clip_low and clip_high",
    "epsilon_high": "recipe.clip_high",
    "clip_ratio_low": "recipe.clip_low",
    "clip_ratio_high": "recipe.clip_high",
    "loss_type": "recipe.aggregation",
    "loss_agg_mode": "recipe.aggregation",
    "scale_rewards": "recipe.scale",
    "norm_adv_by_std_in_grpo": "recipe.scale",
    "mask_truncated_completions": "recipe.overlong=mask",
    "entropy_coeff": "recipe.entropy_coef",
    "reward_weights": "a part of reward.name ('math + 0.2 * format')",
    "vllm_mode": "rollout.placement",
    "reward_funcs": "reward.name",
    "custom_reward_function": "reward.name",
    "learning_rate": "optim.lr",
    "max_steps": "run.steps",
    "output_dir": "run.dir",
    "save_steps": "run.checkpoint_every",
    "eval_steps": "run.evaluate_every",
    "train_files": "data.train",
    "val_files": "data.eval",
    "dataset_name": "data.train",
    "model_name_or_path": "model.path",
    "num_train_epochs": "run.epochs",
    "total_epochs": "run.epochs",
    "total_training_steps": "run.steps",
    "lr_scheduler_type": "optim.lr_schedule",
    "lr_warmup_steps_ratio": "optim.warmup_ratio",
    "shuffle_dataset": "data.shuffle",
    "target_modules": "learner.lora.targets",
    "lora_target_modules": "learner.lora.targets",
    "lora_rank": "learner.lora.rank",
    "lora_r": "learner.lora.rank",
}
SECTIONS = ("run", "model", "data", "recipe", "schedule", "optim", "learner", "rollout", "reward", "eval", "dpo")
# The sections in which a key of ELSEWHERE has its usual meaning. In others, such as critic, it is that part's own.
_OF_THE_RUN = ("", "run", "model", "data", "recipe", "schedule", "optim", "learner", "rollout", "reward")
SYNONYMS = {  # a name in other libraries -> the keys that it may mean, in the sections that have them
    "epsilon": ("eps",),
    "adam_epsilon": ("eps",),
    "beta": ("beta1", "beta2"),
    "betas": ("beta1", "beta2"),
    "max_steps": ("max_tool_rounds",),
    "max_turns": ("max_tool_rounds",),
    "max_tokens": ("max_response_tokens",),
    "max_new_tokens": ("max_response_tokens",),
    "max_grad_norm": ("grad_clip",),
    "r": ("rank",),
}


def _keys(model: type[BaseModel], section: str) -> Collection[str]:
    found = model.model_fields.get(section)
    return getattr(found.annotation, "model_fields", {}) if found else ()


def _advice(model: type[BaseModel], key: str, known: list[str], is_at_top: bool) -> str:
    """Return the key that an unknown one may stand for: first among those `known` in its own section."""
    section, _, name = re.sub(r"^tasks\.[^.]+\.", "", key).rpartition(".")
    foreign = ELSEWHERE.get(name, "")
    is_foreign = bool(foreign) and (section in _OF_THE_RUN or foreign.startswith(f"{section}."))
    meanings = [*SYNONYMS.get(name, ()), "" if is_foreign else foreign.rpartition(".")[2]]
    if own := [meaning for meaning in meanings if meaning in known]:
        return f", did you mean {' or '.join(own)}?"
    if is_foreign:
        return f"; this TRL or verl key is {foreign} here"
    if name in ("min_p", "repetition_penalty") and section in ("", "rollout", "eval"):
        return "; the learner can't match its log-probs to that sampling: remove it, or use rollout.top_p"
    if key == "study":
        return "; with a study section a config is for megarl study"
    if is_at_top and (elsewhere := [f"{other}.{name}" for other in SECTIONS if name in _keys(model, other)]):
        return f", did you mean {' or '.join(elsewhere)}?"
    return did_you_mean(name, known) or f"; known keys: {', '.join(known)}"


def _describe(model: type[BaseModel], prefix: tuple[str, ...], error: Any) -> str:
    """Return a pydantic error as one line: the key, what is wrong, what would be legal."""
    location, kind = [str(part) for part in error["loc"]], error["type"]
    key = ".".join([*prefix, *location])
    if kind == "extra_forbidden":
        section: Any = model
        for part in location[:-1]:
            of_keys = hasattr(section, "model_fields")  # or dict[str, Section]
            section = section.model_fields[part].annotation if of_keys else get_args(section)[1]
            if NoneType in get_args(section):
                section = next(option for option in get_args(section) if option is not NoneType)
        return f"{key} is not a known key{_advice(model, key, list(section.model_fields), len(location) == 1)}"
    given = public(error["input"], key)
    if kind == "missing":
        return f"{key} is required"
    if callable(error["input"]):
        return f"{key} is a function, which ranks can't call; put it in a file, and name it as module:function"
    if kind == "value_error":  # from a validator, which says what is wrong; a section's validator also names the key
        message = str(error["ctx"]["error"])
        return message if isinstance(error["ctx"]["error"], UserError) else f"{key}={given!r}: {message}"
    if kind == "model_type":
        hint = "; replace the no-break space (\\xa0) with a space" if ":\xa0" in str(given) else ""
        return f"{key}={given!r}: should be a section of keys{hint}"
    message = error["msg"].replace("Input should be", "should be").replace("a valid ", "").replace("valid ", "")
    return f"{key}={given!r}: {message}{ADVICE.get(kind, '')}"
