"""The generation settings of a Hugging Face folder, by transformers' precedence."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from megarl.runtime.files import read_json


def generation_settings(folder: str | Path) -> dict[str, Any]:
    """Return generation_config.json. Only a folder without that file has its settings in config.json."""
    own, config = Path(folder) / "generation_config.json", Path(folder) / "config.json"
    if own.is_file():
        return read_json(own)
    from transformers import GenerationConfig

    keys, values = GenerationConfig().to_dict(), read_json(config) if config.is_file() else {}
    levels = [level for level in (values.get("text_config"), values) if isinstance(level, dict)]  # the outer one wins
    return {key: value for level in levels for key, value in level.items() if key in keys and value is not None}


def stop_tokens(settings: Mapping[str, Any]) -> list[int]:
    found = settings.get("eos_token_id")
    return [token for token in (found if isinstance(found, list) else [found]) if token is not None]
