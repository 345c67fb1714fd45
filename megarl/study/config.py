"""Read a study: a config file with a `study` section becomes rows, one training run each.

A row's config is made in this order, later settings winning: the file's training sections, the scale's `set`, the
command line, `overrides` of the row's recipe, and what makes it this row: its recipe, seed and folder.
The settings that decide how results are measured (`SAME`) are the same in all rows.
"""

from __future__ import annotations

from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import Field, field_validator

from megarl.algorithms import RECIPES
from megarl.algorithms.recipe import nearest
from megarl.config import Config, Section
from megarl.config.load import parse_as_begun, read_yaml, validated
from megarl.config.overrides import apply_overrides
from megarl.config.sections import PathText
from megarl.run.resume import CHANGEABLE, HELD, differing, held_by, recorded_config
from megarl.types import UserError

Settings = dict[str, Any]  # "section.key" -> value
# Keys that a study sets for each run -> the keys of the study that they come from.
OF_THE_ROW = {
    "recipe": "study.recipes",
    "recipe.name": "study.recipes",
    "recipe.base": "study.recipes",
    "run.dir": "study.dir",
    "run.seed": "study.seeds",
}
# The same in all rows: recipes are compared from one start, on one test, by one verifier.
SAME = (
    *("run.steps", "model.", "data.", "eval.", "environment.", "schedule.reference_every"),
    *("reward.name", "reward.lenient", "reward.correct_at", "reward.grade_truncated"),
)
# May change after a row was begun: what a resumed run may change, except for what rows are compared by.
FREE = tuple(key for key in CHANGEABLE if key not in ("run.steps", "run.evaluate_every", "model.path"))


class Scale(Section):
    """A named size of the study."""

    dir: PathText | None = Field(None, description="null: as the study")
    recipes: list[str] | None = Field(None, description="null: as the study")
    seeds: list[int] | None = Field(None, description="null: as the study")
    set: Settings = Field({}, description="section.key: value, for every run")

    @field_validator("set")
    @classmethod
    def _sections_become_keys(cls, settings: Settings) -> Settings:
        return flatten(settings)


class StudySection(Section):
    """Which runs a study makes."""

    dir: PathText = Field(description="study folder: a folder per recipe and seed, then the report")
    recipes: list[str] = Field(min_length=1)
    seeds: list[int] = Field(min_length=1, description="values of run.seed, the same for every recipe")
    overrides: dict[str, Settings] = Field(
        {}, description="recipe: {section.key: value}, for its runs; one of your own is what recipe.base and others say"
    )
    scale: str | None = Field(None, description="the scale used when --scale names none; null: none")
    scales: dict[str, Scale] = {}

    @field_validator("recipes", "seeds")
    @classmethod
    def _each_once(cls, values: list[Any]) -> list[Any]:
        for value in values:
            if values.count(value) > 1:
                raise ValueError(f"{value} is given twice")
        return values

    @field_validator("overrides")
    @classmethod
    def _sections_become_keys(cls, overrides: dict[str, Settings]) -> dict[str, Settings]:
        return {recipe: flatten(settings) for recipe, settings in overrides.items()}


class StudyFile(Config):
    """The config file of a study."""

    study: StudySection


@dataclass(frozen=True)
class Row:
    """One run of a study."""

    recipe: str
    seed: int
    config: Config

    @property
    def name(self) -> str:
        return f"{self.recipe} seed {self.seed}"

    @property
    def folder(self) -> Path:
        return Path(self.config.run.dir)


@dataclass(frozen=True)
class Study:
    """The runs of a study, in the order they are made: seed by seed, so that a part of them compares all recipes."""

    folder: Path
    scale: str | None
    rows: list[Row]

    @property
    def recipes(self) -> list[str]:
        return list(dict.fromkeys(row.recipe for row in self.rows))

    @property
    def seeds(self) -> list[int]:
        return list(dict.fromkeys(row.seed for row in self.rows))


def load_study(path: str | Path, scale: str | None = None, overrides: list[str] | None = None) -> Study:
    """Read and validate a study and the configs of all its rows.

    Raises UserError if something in them is wrong, or if the study folder holds runs of another config.
    """
    values = _read(Path(path))
    section = _section(values["study"])
    scale = scale or section.scale
    if scale is not None:
        if scale not in section.scales:
            known = ", ".join(section.scales) or "none"
            raise UserError(f"study.scales has no {scale!r}{nearest(scale, section.scales)}; scales: {known}")
        sized = section.scales[scale]
        values["study"] |= sized.model_dump(include={"dir", "recipes", "seeds"}, exclude_none=True)
        _check_settings(f"study.scales.{scale}.set", sized.set)
        _set(values, sized.set)
    for override in overrides or []:
        if override.startswith("study.scale="):
            raise UserError(f"{override}: choose the scale with --scale")
    apply_overrides(values, overrides or [], StudyFile)
    section = _section(values.pop("study"))
    for key, place in OF_THE_ROW.items():
        if key in flatten(values) or key in values:
            raise UserError(f"{key}: a study sets it for each run; name {place}")
    for recipe in [*section.recipes, *section.overrides]:
        if recipe not in RECIPES and "recipe.base" not in section.overrides.get(recipe, {}):
            raise UserError(
                f"study: recipe {recipe!r} is unknown{nearest(recipe, RECIPES)}; one of your own needs "
                f"study.overrides.{recipe} with its recipe.base, and the fields that differ"
            )
    for recipe, settings in section.overrides.items():
        _check_settings(f"study.overrides.{recipe}", settings, of=recipe)
    if (held := held_by(Path(section.dir))) not in (None, "study"):
        raise UserError(f"study.dir={section.dir} already holds {HELD[held]}; name another folder")
    rows = [_row(values, section, recipe, seed) for seed in section.seeds for recipe in section.recipes]
    _check_comparable(rows)
    for row in rows:
        _check_unchanged(row)
    return Study(Path(section.dir), scale, rows)


def _read(path: Path) -> dict[str, Any]:
    expected = "a study section (dir, recipes, seeds) beside the sections of a training run"
    values = read_yaml(path, expected)
    if not isinstance(values.get("study"), dict):
        raise UserError(f"{path}: expected {expected}")
    return values


def _section(values: Any) -> StudySection:
    return validated(StudySection, values, prefix=("study",))


def _check_settings(where: str, settings: Settings, of: str | None = None) -> None:
    """Raises UserError for settings that belong elsewhere in the file; `of`: the recipe they apply to, None: all."""
    for key in settings:
        section, _, field = key.partition(".")
        if section == "study":
            place = f"name study.{field}" if of else f"give {field} beside set"
            raise UserError(f"{where}.{key}: it applies to the study, not to a run; {place}")
        if section == "recipe" and not of:
            place = OF_THE_ROW.get(key, f"study.overrides, as <recipe>: {{{key}: value}}")
            raise UserError(f"{where}.{key}: it would apply to every recipe; name it in {place}")
        if key in OF_THE_ROW and not (key == "recipe.base" and of not in RECIPES):
            raise UserError(f"{where}.{key}: a study sets it for each run; name {OF_THE_ROW[key]}")


def _row(values: dict[str, Any], section: StudySection, recipe: str, seed: int) -> Row:
    own = deepcopy(values) | {"recipe": {"name": recipe}}
    _set(own, section.overrides.get(recipe, {}))
    _set(own, {"run.dir": str(Path(section.dir) / recipe / f"seed_{seed}"), "run.seed": seed})
    return Row(recipe, seed, parse_as_begun(own, sorted((Path(section.dir) / recipe).glob("seed_*"))))


def _set(values: dict[str, Any], settings: Settings) -> None:
    for key, value in settings.items():
        *parents, last = key.split(".")
        node = values
        for i, parent in enumerate(parents):
            node = node.setdefault(parent, {})
            if not isinstance(node, dict):
                raise UserError(f"{'.'.join(parents[: i + 1])}={node!r}: should be a section of keys")
        node[last] = value


def _check_comparable(rows: list[Row]) -> None:
    """Raises UserError for rows that would not be measured, or not by the same measure."""
    first = rows[0]
    expected = _measured_by(first)
    for row in rows:
        config = row.config
        for key, value in _measured_by(row).items():
            if value != expected[key]:
                raise UserError(
                    f"{key}={value!r} for {row.recipe}, but {expected[key]!r} for {first.recipe}: rows are compared "
                    "under equal conditions; take it out of study.overrides, and set it beside study for all"
                )
        if config.data.eval is None:
            raise UserError("data.eval is required in a study, which compares held-out results; e.g. arithmetic")
        if config.run.track_kl and config.eval.temperature != config.rollout.temperature:
            raise UserError(
                f"run.track_kl=true, but eval.temperature={config.eval.temperature:g} is not rollout.temperature="
                f"{config.rollout.temperature:g} ({row.recipe}): KL and entropy would not be measured; make them "
                "equal, or set run.track_kl=false"
            )


def _measured_by(row: Row) -> Settings:
    settings = {key: value for key, value in flatten(row.config.model_dump()).items() if key.startswith(SAME)}
    limit = row.config.eval.max_response_tokens or row.config.rollout.max_response_tokens
    return settings | {"eval.max_response_tokens": limit}


def _check_unchanged(row: Row) -> None:
    """Raises UserError if a row was begun with another config: it can only be resumed, or read, with the same one."""
    if not (row.folder / "config.yaml").exists():
        return
    for key, value, before in differing(row.config, recorded_config(row.folder), FREE):
        raise UserError(
            f"{key}={value!r}, but {row.folder} was run with {before!r}; keep it, or name another study.dir"
        )


MAPPINGS = ("data.train", "data.eval", "data.chat_template_kwargs")  # values with keys that the user chooses


def flatten(values: dict[str, Any], prefix: str = "") -> Settings:
    """Return nested sections as {"section.key": value}."""
    flat: Settings = {}
    for key, value in values.items():
        name = f"{prefix}{key}"
        flat |= flatten(value, f"{name}.") if isinstance(value, dict) and name not in MAPPINGS else {name: value}
    return flat
