"""A recorded config.yaml, as plain values: its format, and the values that mean the same today."""

from __future__ import annotations

from copy import deepcopy
from pathlib import Path
from typing import Any

from megarl.runtime.storage.formats import FORMAT_VERSION, KEY
from megarl.runtime.storage.formats.inputs import FIRST_NUMINA, Inputs, has_read_first_numina
from megarl.types import UserError

# Keys that no longer exist -> the value that had today's behaviour.
REMOVED = {("recipe", "call_convention"): "by_name", ("schedule", "replacements"): "per_slot"}
# Every recorded recipe has all of these; no recipe can use them all, so a hand-written one doesn't.
_RECORDED = {"base", "gae_lambda", "sapo_tau_positive", "ratio_cap", "dpo_beta"}
_RECORDED_DATA = {"image_cache", "image_alpha", "options_key", "choice_answer"}  # likewise, in format 6
_REJECTIONS = {"seq_reject": "sequence", "geo_reject": "geometric"}
# Up to format 5 these keys defaulted to null, which gave wrong results. A recorded null gives way to today's default.
_WRONG_NULLS = (("environment", "error_score"), ("environment", "timeout_score"), ("reward", "correct_term"))


def format_of(config: dict[str, Any]) -> int:
    """Return the version in which a config's plain values are written. Raises UserError for an unknown one."""
    recipe = config.get("recipe")
    if KEY not in config and isinstance(recipe, dict) and recipe.keys() >= _RECORDED:
        return 2 if "rejection" in recipe else 1
    version = config.get(KEY, FORMAT_VERSION)
    if type(version) is not int or not 1 <= version <= FORMAT_VERSION:
        raise UserError(f"{KEY}={version!r}, but this megarl reads 1 to {FORMAT_VERSION}; upgrade megarl")
    return version


def lacks_provenance(config: dict[str, Any]) -> bool:
    """Return whether a recorded config, as it is stored, doesn't say which of its values megarl has chosen."""
    return format_of(config) < 7


def section_of(values: Any, key: str) -> dict[str, Any]:
    """Return the section itself, not a copy; an empty one if the values have no such section."""
    return values[key] if isinstance(values, dict) and isinstance(values.get(key), dict) else {}


def tasks_of(config: dict[str, Any]) -> list[Any]:
    """Return the values that may have the sections data, reward and environment: the config's own, and each task's."""
    return [config, *section_of(config, "tasks").values()]


def migrate_config(config: dict[str, Any]) -> dict[str, Any]:
    """Return plain values that mean today what these meant when they were recorded, without the version."""
    version = format_of(config)
    config = {key: value for key, value in config.items() if key != KEY}
    if version < 6 or section_of(config, "data").keys() >= _RECORDED_DATA:
        config = _with_keys_of_format_7(config)
    if version >= 6:
        return config
    config = deepcopy(config)
    if version < 2:
        _migrate_recipe_to_format_2(section_of(config, "recipe"))
    if version < 4:
        _keep_probabilities(config)
    _forget_default_api_keys(config)
    _keep_adapter_merge(section_of(config, "model"))
    _keep_evaluation_limit(config)
    _drop_outdated_keys(config)
    return config


def _with_keys_of_format_7(config: dict[str, Any]) -> dict[str, Any]:
    """Return a recorded config with the keys whose defaults would change its run."""
    config = dict(config)
    lora = section_of(section_of(config, "learner"), "lora")
    if lora and "tokens" not in lora:
        config["learner"] = config["learner"] | {"lora": lora | {"tokens": []}}  # its checkpoints have no such rows
    data = section_of(config, "data")
    if data and "sft_limits" not in data:
        config["data"] = data | {"sft_limits": []}  # a recorded default is no limit that the user has set
    return config


def _migrate_recipe_to_format_2(recipe: dict[str, Any]) -> None:
    if recipe.get("clip") == "cispo":
        recipe["clip_low"] = 1.0  # the recorded 0.2 had no effect
    if rejection := _REJECTIONS.get(str(recipe.get("mismatch"))):
        recipe["mismatch"] = "none"
        recipe["rejection"] = rejection
        recipe["rejection_low"] = recipe.pop("mismatch_low")
        recipe["rejection_high"] = recipe.pop("mismatch_high")


def _judges(config: dict[str, Any]) -> list[dict[str, Any]]:
    return [section_of(section_of(task, "reward"), "judge") for task in tasks_of(config)]


def _keep_probabilities(config: dict[str, Any]) -> None:
    """Up to format 3 a reward model gave probabilities, which are the scale of the run's reward.correct_at."""
    for judge in _judges(config):
        if judge.get("api") == "classify":
            judge.setdefault("probabilities", True)


def _forget_default_api_keys(config: dict[str, Any]) -> None:
    """Up to format 5 OPENAI_API_KEY was the default, and went to any URL."""
    for server in (section_of(config, "teacher"), *_judges(config)):
        if server.get("api_key_variable") == "OPENAI_API_KEY":
            server["api_key_variable"] = None


def _keep_adapter_merge(model: dict[str, Any]) -> None:
    """A run that started from an adapter goes on merging it as it did."""
    if model.get("base"):
        model.setdefault("adapter_processor", False)
        model.setdefault("merge_rounding", "stochastic" if model.get("precision") == "fp32" else "nearest")


def _keep_evaluation_limit(config: dict[str, Any]) -> None:
    """Evaluations had the prompt limit of training. With it, their problems stay the same."""
    data = section_of(config, "data")
    evaluation = section_of(config, "eval")
    if evaluation and "max_prompt_tokens" in data:
        evaluation.setdefault("max_prompt_tokens", data["max_prompt_tokens"])


def _drop_outdated_keys(config: dict[str, Any]) -> None:
    for section, key in REMOVED:
        section_of(config, section).pop(key, None)
    for section, key in _WRONG_NULLS:
        if section_of(config, section).get(key) is None:
            section_of(config, section).pop(key, None)


def migrate_job(config: dict[str, Any], record: Inputs) -> dict[str, Any]:
    """Return a recorded config with its job. Before run.job, sft read a whole conversation as it reads a problem."""
    run, data = section_of(config, "run"), section_of(config, "data")
    if record.get("command") != "sft" or "job" in run:
        return config
    has_templates = data.get("prompt_template", "{problem}") != "{problem}" or data.get("system_prompt")
    limits = {data.get("max_prompt_tokens"), section_of(config, "rollout").get("max_response_tokens")}
    has_limits = data.get("sft_limits") or limits != {1024}
    data = data | {"conversations_as_problems": bool(has_templates or has_limits)}
    return config | {"run": run | {"job": "sft"}, "data": data}


def migrate_sources(config: dict[str, Any], record: Inputs) -> dict[str, Any]:
    """Return plain values in which `numina` is the hub id that the run of this record has read under that name."""
    if Path("numina").exists() or not has_read_first_numina(record):
        return config
    config = deepcopy(config)
    for task in tasks_of(config):
        data = section_of(task, "data")
        if "train" in data:
            data["train"] = _with_first_numina(data["train"])
    return config


def _with_first_numina(source: Any) -> Any:
    if isinstance(source, dict):
        return {_with_first_numina(name): share for name, share in source.items()}
    if isinstance(source, list):
        return [*map(_with_first_numina, source)]
    return FIRST_NUMINA if source == "numina" else source
