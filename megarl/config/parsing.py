"""Between a Config and its plain values: validating them with their recipe and defaults, and dumping them."""

import hashlib
from typing import Any

from megarl.config import yaml12
from megarl.config.combined import DEFAULT_RECIPE
from megarl.config.hardware_defaults import counts_engines, engine_count, with_default_precision
from megarl.config.jobs import OFFLINE_JOBS
from megarl.config.mistakes import validated
from megarl.config.overrides import NAME_HASH
from megarl.config.provenance import ENGINES, PROVENANCE, provenance_in
from megarl.config.published import SETTINGS, published_values
from megarl.config.scores import ignored_reward
from megarl.config.sections import Config
from megarl.recipes.definitions import variant_fields
from megarl.recipes.recipe import RECIPES, Recipe, compose
from megarl.recipes.validation import effective
from megarl.runtime.distributed.rank import warn_for_job
from megarl.runtime.messages.log import ADVICE, CORRECTED
from megarl.runtime.messages.recorded_secrets import without_placeholders
from megarl.runtime.messages.spelling import did_you_mean
from megarl.runtime.storage.formats import FORMAT_VERSION, KEY
from megarl.runtime.storage.formats.configs import migrate_config
from megarl.types import UserError


def parse_config(values: dict[str, Any]) -> Config:
    """Validate nested plain values, as YAML gives them, and return the Config. Raises UserError.

    A field of the recipe that has no effect returns to its default, with a warning.
    """
    config, warnings = parse_quietly(values)
    warn_for_job(CORRECTED, warnings)
    return config


def parse_quietly(values: dict[str, Any]) -> tuple[Config, list[str]]:
    values = migrate_config(without_placeholders(values))
    provenance = provenance_in(values)
    values.pop(PROVENANCE, None)
    setting = values.get("setting", "none")
    published = setting if isinstance(setting, str) and setting in SETTINGS else None
    base, changes = _base_and_changes(values.get("recipe", DEFAULT_RECIPE))
    variant = variant_fields(published or "paper", base)
    try:
        recipe, warnings = effective(compose(RECIPES.get(base, Recipe()), changes, variant))
    except TypeError, AttributeError:  # composing reads fields before they are validated: name the mistyped one
        validated(Recipe, changes, ("recipe",))
        raise
    values["recipe"] = recipe
    if published:
        preset = published_values(published, recipe)
        if job_in(values) in OFFLINE_JOBS:
            del preset["optim"]["lr"]  # the paper's is for RL
        for section, keys in preset.items():
            if isinstance(own := values.get(section, {}), dict):
                values[section] = {**keys, **own}
    values = with_default_precision(values)
    if counts_engines(values):
        rollout = values.get("rollout", {})
        provenance.chosen[ENGINES] = rollout.get("engines", "unset")
        with_one_engine = validated(Config, values | {"rollout": rollout | {"engines": 1}})
        values["rollout"] = rollout | {"engines": engine_count(with_one_engine, is_default="engines" not in rollout)}
    config = validated(Config, values)
    config._provenance = provenance
    return config, warnings


def job_in(values: dict[str, Any]) -> object:
    """Return the run.job that plain values state, or None."""
    run = values.get("run")
    return run.get("job") if isinstance(run, dict) else None


def dump_config(config: Config) -> str:
    """Return the complete configuration as YAML, which `load_config` reads back to an equal Config."""
    values = config.model_dump(mode="json")
    values["recipe"] |= {"base": "none", NAME_HASH: _name_hash(config.recipe.name)}
    if config.reward.name == "math" and not config.reward.lenient and ignored_reward(config):
        del values["reward"]["lenient"]  # so that a default reward.name still counts as named
    return yaml12.dump(values | config._provenance.as_values() | {KEY: FORMAT_VERSION})


def _is_renamed(recipe: dict[str, Any]) -> bool:
    return NAME_HASH in recipe and recipe[NAME_HASH] != _name_hash(recipe.get("name"))


def _name_hash(name: object) -> str:
    """Unlike a second copy of the name, this survives replacing the name throughout a file."""
    return hashlib.sha256(str(name).encode()).hexdigest()[:8]


def check_recipe_name(values: dict[str, Any]) -> None:
    """Refuse a recorded recipe whose name was edited to an unknown one. Without a NAME_HASH,
    warn if the fields resemble another built-in recipe more than that of the name."""
    fields = values.get("recipe")
    if not isinstance(fields, dict) or fields.get("base") != "none":
        return
    name = str(fields.get("name"))
    if name not in RECIPES and _is_renamed(fields):
        words = f"recipe.name={name} only renames the recipe that this config spells out{did_you_mean(name, RECIPES)}"
        raise UserError(f"{words} (if a new name is all that you want, remove the line {NAME_HASH})")
    if name not in RECIPES or NAME_HASH in fields:
        return
    given = Recipe().model_dump() | fields

    def differences(recipe: str) -> int:
        return sum(given[key] != value for key, value in RECIPES[recipe].model_dump(exclude={"name"}).items())

    if differences(closest := min(RECIPES, key=differences)) < differences(name):
        words = f"with base: none, recipe.name={name} is only a label, and the fields are closer to those of {closest}"
        warn_for_job(ADVICE, [f"{words}; to train {name}, add recipe={name}"])


def _base_and_changes(value: Any) -> tuple[str, dict[str, Any]]:
    """Return the recipe that a config's recipe starts from, and the fields that it changes.

    {name: grpo, clip_high: 0.28} starts from grpo; {name: mine, base: grpo, ...} does too, under a name of its own;
    base: none starts from the defaults. In a published setting, the start is that setting's variant of the recipe.
    """
    fields = {"name": value} if isinstance(value, str) else value
    if not isinstance(fields, dict):
        raise UserError(f"recipe: expected a name or fields, got {value!r}; names: {', '.join(RECIPES)}")
    fields = dict(fields)
    base = fields.pop("base", fields.get("name"))
    if base == "none" and _is_renamed(fields) and (name := str(fields.get("name"))) in RECIPES:
        raise UserError(
            f"recipe.name={name} was edited, but the other fields still spell out the earlier recipe; to train {name}, "
            f"add recipe={name}, or to keep these fields, remove the line {NAME_HASH}"
        )
    fields.pop(NAME_HASH, None)
    if base == "none":
        return base, fields
    if base is None:
        raise UserError(f"recipe has neither name nor base; names: {', '.join(RECIPES)}")
    if not isinstance(base, str) or base not in RECIPES:
        raise UserError(
            f"recipe={base!r} is unknown{did_you_mean(str(base), RECIPES)}; recipes: {', '.join(RECIPES)} "
            "(for a recipe of your own: recipe={name: ..., base: none or a recipe, fields})"
        )
    if (name := fields.get("name", base)) in RECIPES and name != base:
        raise UserError(f"recipe: {name} is a built-in recipe, but base={base}; give yours a name of its own")
    return base, fields
