"""Configurations as files: read from YAML 1.2 and dotted overrides, with one line per mistake.

config = load_config("configs/quickstart.yaml", ["recipe=grpo", "optim.lr=2e-4"])
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import partial
from os.path import expanduser, realpath
from pathlib import Path
from types import NoneType
from typing import Any, TypeVar, get_args

from pydantic import BaseModel, ValidationError

from megarl._compat.arguments import with_rejection
from megarl.algorithms.recipe import Recipe, compose, nearest
from megarl.algorithms.recipes import RECIPES, variant_fields
from megarl.algorithms.validation import effective
from megarl.config import yaml12
from megarl.config.engine_count import engine_count, is_auto
from megarl.config.old_defaults import with_old_defaults
from megarl.config.overrides import apply_overrides
from megarl.config.published import SETTINGS, published_values
from megarl.config.sections import DEFAULT_RECIPE, Config, RunConfig
from megarl.config.shipped import find_config
from megarl.runtime.distributed.rank import warn_for_job
from megarl.runtime.formats import FORMAT_VERSION, KEY, migrate_config
from megarl.runtime.records import config_file, recorded_in
from megarl.types import UserError

Model = TypeVar("Model", bound=BaseModel)
FREE_TEXTS = ("prompt_template", "system_prompt", "answer_pattern")  # keys whose text may well contain a #
ADVICE = {"bool_type": ", true or false", "string_type": "; put it in quotes"}


def load_config(path: str | Path, overrides: list[str] | None = None) -> Config:
    """Read a YAML file, apply `section.key=value` overrides, validate the whole.

    The config in a run's own folder continues in that folder, wherever it has been moved or copied, unless an override
    names another. If run.dir holds a run that began with defaults of an earlier release, these apply. Raises UserError
    with one line per mistake.
    """
    values = _read_config(path)
    folder, run = recorded_in(Path(path).expanduser()), values.get("run")
    if folder and isinstance(run, dict) and realpath(expanduser(str(run.get("dir")))) != realpath(folder):
        run["dir"] = str(folder)
    apply_overrides(values, overrides or [])
    run = values.get("run", {})
    folders = [Path(expanduser(str(run.get("dir", RunConfig().dir))))] if isinstance(run, dict) else []
    return parse_as_begun(values, folders)


def _read_config(path: str | Path) -> dict[str, Any]:
    return migrate_config(read_yaml(path, "sections such as model, data and recipe"))


def parse_as_begun(values: dict[str, Any], runs: Iterable[Path], quiet: bool = False) -> Config:
    """Like `parse_config`, but with an earlier release's defaults if they give the algorithm of one of these runs."""

    def algorithm(config: Config) -> tuple[dict[str, Any], int]:
        return config.recipe.model_dump(), config.schedule.samples_per_prompt

    for run in runs:
        with suppress(ValueError, OSError):  # what is wrong with the values or the run is reported later
            if (run / "metrics.jsonl").stat().st_size:
                old = with_old_defaults(values, *_base_and_changes(values.get("recipe", DEFAULT_RECIPE)))
                if algorithm(_parse(old)[0]) == algorithm(_parse(_read_config(config_file(run)))[0]):
                    values = old
                    break
    return _parse(values)[0] if quiet else parse_config(values)


def parse_config(values: dict[str, Any]) -> Config:
    """Validate nested plain values, as YAML gives them, and return the Config. Raises UserError.

    A field of the recipe that has no effect returns to its default, with a warning.
    """
    config, warnings = _parse(values)
    warn_for_job(warnings)
    return config


def _parse(values: dict[str, Any]) -> tuple[Config, list[str]]:
    values = migrate_config(values)
    setting = values.get("setting", "none")
    published = setting if isinstance(setting, str) and setting in SETTINGS else None
    base, changes = _base_and_changes(values.get("recipe", DEFAULT_RECIPE))
    variant = variant_fields(published or "paper", base)
    try:
        recipe, warnings = effective(with_rejection(compose(RECIPES.get(base, Recipe()), changes, variant)))
    except (TypeError, AttributeError):  # composing reads fields before they are validated: name the mistyped one
        validated(Recipe, changes, ("recipe",))
        raise
    values["recipe"] = recipe
    if published:
        for section, keys in published_values(published, recipe).items():
            if isinstance(own := values.get(section, {}), dict):
                values[section] = {**keys, **own}
    if is_auto(values):
        one = validated(Config, values | {"rollout": values["rollout"] | {"engines": 1}})
        values["rollout"] = values["rollout"] | {"engines": engine_count(one)}
    return validated(Config, values), warnings


def dump_config(config: Config) -> str:
    """Return the complete configuration as YAML, which `load_config` reads back to an equal Config."""
    values = config.model_dump(mode="json")
    values["recipe"]["base"] = "none"
    return yaml12.dump(values | {KEY: FORMAT_VERSION})


def read_yaml(path: str | Path, expected: str) -> dict[str, Any]:
    """Return the mapping in a YAML file. Raises UserError naming the file and line, or saying what was `expected`."""
    path = find_config(Path(path).expanduser())
    try:
        with path.open(encoding="utf-8") as file:
            values = yaml12.load(file.read(yaml12.MAX_CHARACTERS + 1), partial(_check_comment, path))
    except UnicodeDecodeError as error:
        raise UserError(f"{path}: not valid YAML ({error})") from None
    except yaml12.InvalidYAML as error:
        where = f", line {error.problem_mark.line + 1}" if error.problem_mark else ""
        quotes = "; a text with {, [, # or ': ' needs quotes" if error.is_syntax else ""
        raise UserError(f"{path}{where}: not valid YAML ({error.problem}{quotes})") from None
    if not isinstance(values, dict):
        raise UserError(f"{path}: expected {expected}")
    return values


def _check_comment(path: Path, key: Any, line: int, comment: str) -> None:
    """Refuse a text that ends at ##, which hardly begins a comment. Warn unless a comment is set off as usual."""
    is_usual = comment[:2].isspace() and comment.lstrip().startswith("# ")
    if str(key).rpartition(".")[2] in FREE_TEXTS and not is_usual:
        words = f"{path}, line {line}: YAML takes {comment.strip():.40} for a comment, not for a part of {key}"
        if comment.startswith(" ##"):
            raise UserError(f"{words}; put the text in single quotes")
        warn_for_job([f"{words}; to keep it, put the text in single quotes"])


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
    if base == "none":
        return base, fields
    if base is None:
        raise UserError(f"recipe has neither name nor base; names: {', '.join(RECIPES)}")
    if not isinstance(base, str) or base not in RECIPES:
        raise UserError(
            f"recipe={base!r} is unknown{nearest(str(base), RECIPES)}; recipes: {', '.join(RECIPES)} "
            "(for a recipe of your own: recipe={name: ..., base: none or a recipe, fields})"
        )
    if (name := fields.get("name", base)) in RECIPES and name != base:
        raise UserError(f"recipe: {name} is a built-in recipe, but base={base}; give yours a name of its own")
    return base, fields


def validated(model: type[Model], values: Any, prefix: tuple[str, ...] = ()) -> Model:
    """Validate plain values as a section, or a section of sections. Raises UserError, a line per mistake, with its key.

    `prefix`: where the section stands in the file.
    """
    try:
        return model.model_validate(values)
    except ValidationError as error:
        # A default that can't be computed because another value is wrong is no mistake of its own.
        mistakes = [e for e in error.errors() if e["type"] != "default_factory_not_called"]
        raise UserError("\n".join(_describe(model, prefix, e) for e in mistakes)) from None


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
}
SECTIONS = ("run", "model", "data", "recipe", "schedule", "optim", "learner", "rollout", "reward", "eval")


def _keys(model: type[BaseModel], section: str) -> Collection[str]:
    found = model.model_fields.get(section)
    return getattr(found.annotation, "model_fields", {}) if found else ()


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
        known = list(section.model_fields)
        elsewhere = [f"{name}.{location[-1]}" for name in SECTIONS if location[-1] in _keys(model, name)]
        hint = nearest(location[-1], known) or f"; known keys: {', '.join(known)}"
        if location[-1] in ELSEWHERE:
            hint = f"; this TRL or verl key is {ELSEWHERE[location[-1]]} here"
        elif key == "study":
            hint = "; with a study section a config is for megarl study"
        elif elsewhere and len(location) == 1:
            hint = f", did you mean {' or '.join(elsewhere)}?"
        return f"{key} is not a known key{hint}"
    if kind == "missing":
        return f"{key} is required"
    if kind == "value_error":  # from a validator, which says what is wrong; a section's validator also names the key
        message = str(error["ctx"]["error"])
        return message if isinstance(error["ctx"]["error"], UserError) else f"{key}={error['input']!r}: {message}"
    if kind == "model_type":
        return f"{key}={error['input']!r}: should be a section of keys"
    message = error["msg"].replace("Input should be", "should be").replace("a valid ", "").replace("valid ", "")
    return f"{key}={error['input']!r}: {message}{ADVICE.get(kind, '')}"
