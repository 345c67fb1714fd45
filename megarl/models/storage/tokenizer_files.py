"""What a folder's tokenizer_config.json must say for transformers to read its tokenizer.json as it is."""

from pathlib import Path
from typing import Any

from megarl.runtime.files import read_json

SETTINGS = "tokenizer_config.json"


def tokenizer_corrections(folder: str | Path) -> dict[str, Any]:
    """Return the changes to tokenizer_config.json; none for most models.

    DeepSeek's distilled models name LlamaTokenizer for a byte-level tokenizer.json. That class rebuilds it as a
    SentencePiece tokenizer, which drops every space. transformers avoids this by hub id or model_type, so not for a
    folder of a Llama.
    """
    settings, whole, config = (Path(folder) / name for name in (SETTINGS, "tokenizer.json", "config.json"))
    if not (settings.is_file() and whole.is_file()):
        return {}
    if read_json(settings).get("tokenizer_class") not in ("LlamaTokenizer", "LlamaTokenizerFast"):
        return {}
    from transformers.models.auto.tokenization_auto import MODELS_WITH_INCORRECT_HUB_TOKENIZER_CLASS as CORRECTED

    if config.is_file() and str(read_json(config).get("model_type")) in CORRECTED:
        return {}
    decoder = read_json(whole).get("decoder")
    is_byte_level = isinstance(decoder, dict) and decoder.get("type") == "ByteLevel"
    return {"tokenizer_class": "PreTrainedTokenizerFast"} if is_byte_level else {}
