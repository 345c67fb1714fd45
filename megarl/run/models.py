"""Resolve the models that a config names to local folders."""

from contextlib import suppress
from pathlib import Path

from megarl.config import Config
from megarl.config.jobs import JOBS
from megarl.config.model import ModelConfig
from megarl.data.chat.image_processor import image_processor
from megarl.data.chat.tokenizer import refuse_unconverted
from megarl.models.drafter import drafter_folder
from megarl.models.family import read_hf_config
from megarl.models.storage.find_checkpoint import find_checkpoint
from megarl.models.storage.find_model import base_folder, is_adapter, model_folder
from megarl.models.storage.hub import COMMIT, is_hub_id, pinned_name, revisions_of
from megarl.models.storage.quantization import how_to_dequantize, is_quantized, quantization_of
from megarl.run.resume import held_by, recorded_config
from megarl.runtime.distributed.rank import warn_for_job
from megarl.runtime.messages.log import ADVICE, CORRECTED
from megarl.types import UserError


def with_models(config: Config, resume: bool = False, *, weights: bool = True) -> Config:
    """Return the config with its policy, reference and drafter as Hugging Face folders. Raises UserError."""
    names = pinned_models(config) if resume else config.model
    found = {
        key: str(model_folder(name, f"model.{key}=", weights=weights))
        for key in ("path", "reference")
        if (name := getattr(names, key))
    }
    model = with_base(names.model_copy(update=found), weights=weights)
    rollout = config.rollout
    if rollout.drafter:
        rollout = rollout.model_copy(update={"drafter": str(drafter_folder(rollout.drafter, weights=weights))})
    return _with_trained_tokens(with_adapter_images(config.model_copy(update={"model": model, "rollout": rollout})))


def _with_trained_tokens(config: Config) -> Config:
    """Return the config with the learner.lora.tokens of the checkpoint that it continues, unless it sets them."""
    folder = Path(config.run.dir)
    if config.lora_tokens is not None:
        return config
    has_begun = held_by(folder) in JOBS
    if not has_begun and not config.run.init_from:
        return config
    with suppress(UserError):  # the checks of the run's folder and of its origin report that
        if not has_begun:
            folder = find_checkpoint(Path(str(config.run.init_from))).absolute().parents[1]
        config = config.with_prompt_settings(None, None, recorded_config(folder).lora_tokens)
    return config


def with_adapter_images(config: Config) -> Config:
    """Return the config with the image settings of the adapter in model.path, where data.image_processor has none."""
    model, data = config.model, config.data
    if not (model.adapter and model.adapter_processor and data.images):
        return config
    settings = image_processor(model.path, {}).unlike(Path(model.adapter))
    sizes = {"size", "min_pixels", "max_pixels"}  # they overrule each other
    if sizes & data.image_processor.keys():
        settings = {name: value for name, value in settings.items() if name not in sizes}
    return config.with_settings(data={"image_processor": settings | data.image_processor})


def check_before_download(config: Config) -> None:
    """Raise UserError if the small files of a hub model show that it must be converted, before its weights come."""
    if is_hub_id(name := config.model.path) and held_by(Path(config.run.dir)) is None:
        folder = Path(model_folder(name, weights=False))
        refuse_unconverted(folder, "model.path=")
        if (folder / "config.json").is_file() and is_quantized(folder):
            read_hf_config(folder)  # which refuses it


def with_base(model: ModelConfig, *, weights: bool = True) -> ModelConfig:
    """If model.path is the folder of an adapter, return the section with its base model. Raises UserError."""
    if model.adapter or not is_adapter(model.path):
        return model
    if is_quantized(base := Path(base_folder(model.path, model.base, weights=weights))):
        try:
            fix = how_to_dequantize(base) if quantization_of(base) else ""
        except UserError:  # as QLoRA's formats
            fix = "name the unquantized model"
        name = pinned_name(str(base))
        raise UserError(f"model.path={model.path} is an adapter of {name}, which is quantized; {fix} in model.base")
    return model.on_base(str(base))


def pinned_models(config: Config) -> ModelConfig:
    """Return the config's models; a hub id stands for the commit that the results in run.dir were begun with."""
    model, folder = config.model, Path(config.run.dir)
    if not (_hub_ids(model) or is_adapter(model.path)) or held_by(folder) is None:
        return model
    return same_commits(model, recorded_config(folder).model)


def same_commits(model: ModelConfig, before: ModelConfig) -> ModelConfig:
    """Return the models with the commits that `before` has of the same hub ids.

    A name keeps its own meaning if it has a commit, or if `before` came from another branch or tag.
    """
    same = {"base": model.base or before.base}
    for key, name in _hub_ids(model).items():
        repo, _, revision = name.partition("@")
        pin = getattr(before, key) or ""
        if pin.partition("@")[0] != repo or COMMIT.fullmatch(revision):
            continue
        if (asked := revisions_of(pin)) and (revision or "main") not in asked:
            warn_for_job(ADVICE, [f"model.{key}={name}, but the results so far are of {repo}@{asked[0]} ({pin})"])
            continue
        if revision and not asked:
            warn_for_job(CORRECTED, [f"model.{key}={name} resolves to the commit of the results so far, {pin}"])
        same[key] = pin
    return model.model_copy(update=same)


def _hub_ids(model: ModelConfig) -> dict[str, str]:
    return {key: name for key in ("path", "reference", "base") if (name := getattr(model, key)) and is_hub_id(name)}
