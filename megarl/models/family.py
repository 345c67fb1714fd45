"""Read a Hugging Face folder's configuration into the `Architecture` of its family."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from pathlib import Path
from typing import Any

from torch import Tensor

from megarl.models.architecture import Architecture as Architecture
from megarl.models.families import (
    deepseek_v3,
    gemma3,
    glm4_moe,
    glm4_moe_lite,
    gpt_oss,
    llama,
    mistral,
    qwen2,
    qwen3,
    qwen3_5,
    qwen3_5_moe,
    qwen3_moe,
)
from megarl.models.keys import check_keys, check_values
from megarl.models.storage.quantization import refuse_quantized
from megarl.models.storage.weight_files import has_own_head
from megarl.models.wrappers import WRAPPERS, wrapper_of
from megarl.runtime.files import read_json, refuse_broken_links
from megarl.types import UserError

MODULES = (
    llama,
    mistral,
    qwen2,
    qwen3,
    qwen3_moe,
    glm4_moe,
    gpt_oss,
    gemma3,
    deepseek_v3,
    qwen3_5,
    qwen3_5_moe,
    glm4_moe_lite,
)
FAMILIES = {module.FAMILY.model_type: module.FAMILY for module in MODULES}


def layers_of_stages(layers: int, stages: int) -> list[int]:
    """Return the number of layers of each pipeline stage, as equal as possible.

    Stages in the middle get a layer more than others, for the first has the embedding and the last the output layer.
    """
    fewest, more = divmod(layers, stages)
    outwards = sorted(range(stages), key=lambda stage: (abs(2 * stage - stages + 1), stage))
    return [fewest + (stage in outwards[:more]) for stage in range(stages)]


def read_hf_config(path: str | Path) -> Any:
    """Return the transformers configuration of a Hugging Face folder; of a multimodal one, its text model's.

    Raises UserError if there is none, or if it has a key that would be ignored.
    """
    from transformers import AutoConfig

    folder = Path(path)
    if not folder.is_dir():
        is_name = len(folder.parts) == 2 and folder.parts[0] != "models" and not folder.parent.exists()  # a hub name
        get = f"; hf download {path} --local-dir models/{folder.name} gets it" if is_name else ""
        raise UserError(
            f"model.path={path} is not a folder; expected a Hugging Face model folder (config.json, *.safetensors){get}"
        )
    refuse_broken_links(folder)
    if not (folder / "config.json").is_file():
        raise UserError(f"model.path={path} has no config.json; expected a Hugging Face model folder")
    with _unusable_config(path):
        keys, wrapper = read_json(folder / "config.json"), wrapper_of(folder)
    refuse_quantized(folder)
    with _unusable_config(path):
        family = FAMILIES.get(str(keys.get("model_type")))
        if keys.get("auto_map") and not (family and family.replaces(keys["auto_map"])):
            raise UserError(
                "auto_map asks for remote code, which is never run; remove it where transformers' own class fits"
            )
        corrections = config_corrections(folder)
        keys |= corrections
        if wrapper:
            hf_config = AutoConfig.for_model(**deepcopy(wrapper.text_keys(keys)))  # which edits the RoPE's keys
        else:
            hf_config = AutoConfig.from_pretrained(
                folder, local_files_only=True, trust_remote_code=False, **corrections
            )
    if family := FAMILIES.get(hf_config.model_type):
        try:
            if wrapper:
                wrapper.check_outer_keys(keys, hf_config, family)
            check_keys(wrapper.text_keys(keys) if wrapper else keys, family)
        except UserError as error:
            raise UserError(f"model.path={path}: {error}") from None
    return hf_config


@contextmanager
def _unusable_config(path: str | Path) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # transformers raises a different type for each kind of bad value
        raise UserError(f"model.path={path}: config.json is not usable ({' '.join(str(error).split())})") from None


def config_corrections(path: str | Path) -> dict[str, Any]:
    """Return the values that transformers loads a folder with, where they are not those of its config.json.

    It loads a bare decoder, or a model of no named class, as a causal LM; and it unties an output layer that is stored
    with other values than the embedding. A family's `implied` keys are added for vLLM.
    """
    from transformers import CONFIG_MAPPING

    keys, corrections = read_json(Path(path) / "config.json"), dict[str, Any]()
    wrapper = wrapper_of(path)
    if (family := wrapper or FAMILIES.get(str(keys.get("model_type")))) is None:
        return corrections
    defaults = CONFIG_MAPPING[family.model_type]
    if keys.get("architectures") in (None, [], [defaults.__name__.removesuffix("Config") + "Model"]):
        corrections["architectures"] = [family.architecture]
    if wrapper:
        return corrections | wrapper.tie_corrections(keys, lambda: has_own_head(Path(path)))
    corrections |= {key: value for key, value in FAMILIES[family.model_type].implied.items() if key not in keys}
    if keys.get("tie_word_embeddings", defaults().tie_word_embeddings) and has_own_head(Path(path)):
        corrections["tie_word_embeddings"] = False
    return corrections


def is_recurrent(path: str | Path) -> bool:
    """Return `Architecture.recurrent` of a Hugging Face folder, without transformers."""
    config = Path(path) / "config.json"
    kind = str(read_json(config).get("model_type")) if config.is_file() else ""
    family = FAMILIES.get(WRAPPERS[kind].text_type if kind in WRAPPERS else kind)
    return bool(family and family.decoder and family.decoder.recurrent)


def architecture(hf_config: Any) -> Architecture:
    """Return what megarl needs to know of a model. Raises UserError if no family here can represent it."""
    family = FAMILIES.get(hf_config.model_type)
    if family is None:
        known = [*FAMILIES, *(name for name, wrapper in WRAPPERS.items() if wrapper.text_type in FAMILIES)]
        raise UserError(
            f"config.json: model_type '{hf_config.model_type}' is not supported; supported: {', '.join(known)}"
        )
    check_values(hf_config.to_diff_dict(), family)
    decoder = family.decoder or Architecture
    flags = {flag: True for flag in ("sinks", "gemma") if getattr(family, flag)}
    return decoder(**decoder.read(hf_config, family) | flags)


def rotary(hf_config: Any) -> tuple[Tensor, float, Tensor | None]:
    """Return what `Architecture.rotary` does."""
    return architecture(hf_config).rotary(hf_config)
