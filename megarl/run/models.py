"""Resolve the models that a config names to local folders."""

from __future__ import annotations

import re
from pathlib import Path

from megarl.config import Config
from megarl.config.model import ModelConfig
from megarl.models.storage.find_model import model_folder
from megarl.models.storage.hub import is_hub_id
from megarl.run.resume import held_by, recorded_config

COMMIT = re.compile(r"@[0-9a-f]{40}$")


def with_models(config: Config, resume: bool = False, *, weights: bool = True) -> Config:
    """Return the config with model.path and model.reference as Hugging Face folders. Raises UserError."""
    names = pinned_models(config) if resume else config.model
    found = {
        key: str(model_folder(name, f"model.{key}=", weights=weights))
        for key in ("path", "reference")
        if (name := getattr(names, key))
    }
    return config.model_copy(update={"model": config.model.model_copy(update=found)})


def pinned_models(config: Config) -> ModelConfig:
    """Return the config's models; a hub id stands for the commit that the results in run.dir were begun with."""
    model, folder = config.model, Path(config.run.dir)
    if not _hub_ids(model) or held_by(folder) is None:
        return model
    return same_commits(model, recorded_config(folder).model)


def same_commits(model: ModelConfig, before: ModelConfig) -> ModelConfig:
    """Return the models with the commits that `before` has of the same hub ids, unless they name their own."""
    ids = _hub_ids(model)
    pins = {key: getattr(before, key) or "" for key in ids}
    same = {key: pin for key, pin in pins.items() if pin.partition("@")[0] == ids[key].partition("@")[0]}
    return model.model_copy(update={key: pin for key, pin in same.items() if not COMMIT.search(ids[key])})


def _hub_ids(model: ModelConfig) -> dict[str, str]:
    return {key: name for key in ("path", "reference") if (name := getattr(model, key)) and is_hub_id(name)}
