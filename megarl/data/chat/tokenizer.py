"""Load the tokenizer of a Hugging Face folder with transformers, or say in one line why it can't be used."""

import importlib.util
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from megarl.config.model import ModelConfig
from megarl.data.chat.tiktoken_model import needs_conversion
from megarl.models.storage.hub import pinned_name
from megarl.models.storage.tokenizer_files import tokenizer_corrections
from megarl.runtime.files import read_json, refuse_broken_links, refuse_pointer
from megarl.runtime.libraries.supported import check_libraries
from megarl.types import UserError

OF_IMAGES = "<image_soft_token>"  # in Gemma 3's tokenizers, but without a row in its text models' embedding
VOCABULARIES = (("tokenizer.json",), ("tokenizer.model",), ("vocab.json", "merges.txt"))
FILES = (
    *(name for names in VOCABULARIES for name in names),
    "tokenizer_config.json",
    "added_tokens.json",
    "special_tokens_map.json",
    "config.json",
)
SENTENCEPIECE = {"sentencepiece": "sentencepiece", "google.protobuf": "protobuf"}


def adapter_template(adapter: str | Path) -> Any:
    """Return the chat template in an adapter's folder, several by name, or None.

    The folder needn't have a whole tokenizer.
    """
    folder = Path(adapter)
    files = {file.stem: file for file in sorted(folder.glob("additional_chat_templates/*.jinja"))}
    files["default"] = folder / "chat_template.jinja"
    templates = {name: file.read_text("utf-8", "replace") for name, file in files.items() if file.is_file()}
    stored = _json(folder / "tokenizer_config.json").get("chat_template")
    if not templates and isinstance(stored, list):
        templates = {entry["name"]: entry["template"] for entry in stored}
    if templates.keys() == {"default"}:
        return templates["default"]
    return templates or stored


def policy_tokenizer(model: ModelConfig) -> Any:
    """Load the tokenizer of model.path. An adapter was trained with its own chat template, if it has one."""
    tokenizer = load_tokenizer(model.path)
    if model.adapter and model.adapter_processor:
        tokenizer.chat_template = adapter_template(model.adapter) or tokenizer.chat_template
    return tokenizer


def load_tokenizer(path: str | Path, setting: str = "model.path=") -> Any:
    """Load the tokenizer at `path`, a folder or a hub name. Its files must define an end-of-sequence token.

    Raises UserError, which calls the path `setting` + path.
    """
    check_libraries("transformers")
    from transformers import AutoTokenizer, PreTrainedTokenizerFast

    folder = Path(path)
    is_local = folder.is_dir()
    if is_local:
        _check_files(folder, setting)
    options: dict[str, Any] = {"local_files_only": is_local, "trust_remote_code": False}
    if (folder / "tekken.json").is_file():  # Mistral's own; its tokenizer.json may split text by another regex
        options["fix_mistral_regex"] = True
    is_generic = _is_generic(folder)
    try:
        with _errors_only():  # transformers logs a screenful before it fails
            if is_generic:
                tokenizer = PreTrainedTokenizerFast.from_pretrained(str(path), **options)
            else:  # not mistral-common's tokenizer, which has no chat template and no added tokens
                tokenizer = AutoTokenizer.from_pretrained(str(path), mistral_format=False, **options)
    except Exception as error:  # transformers raises a different type for each kind of failure
        reason = _missing_packages(folder) or " ".join((str(error) or type(error).__name__).split())[:300]
        raise UserError(f"{setting}{path}: the tokenizer can't be loaded: {reason}") from None
    if set(tokenizer.get_vocab().values()) <= set(tokenizer.added_tokens_decoder):
        raise UserError(f"{setting}{path}: the tokenizer's vocabulary is missing; save it again")
    if not _is_known(tokenizer, tokenizer.eos_token, _added_tokens(folder) if is_local else None):
        of_class = f" ({tokenizer.eos_token} is not in its files)" if tokenizer.eos_token else ""
        raise UserError(
            f"{setting}{path}: the tokenizer has no end-of-sequence token{of_class}; "
            "set eos_token in tokenizer_config.json to the token that ends a response"
        )
    return tokenizer


def check_vocabulary(tokenizer: Any, rows: int, path: str | Path) -> None:
    """Raises UserError if the tokenizer has ids beyond the embedding's `rows`."""
    highest, last = max((i, token) for token, i in tokenizer.get_vocab().items() if token != OF_IMAGES)
    if highest >= rows:
        raise UserError(
            f"model.path={path}: the tokenizer needs {highest + 1} rows (its last token is {last!r}), the model's "
            f"embedding has {rows} (vocab_size); resize the embedding and train it, or save the model's own tokenizer"
        )


def check_stop_tokens(tokenizer: Any, hf_config: Any, path: str | Path) -> None:
    """Raises UserError if vLLM would end responses at an ordinary or unknown token.

    vLLM stops at the tokenizer's end-of-sequence token and at those of generation_config.json, or, without that file,
    at those of config.json.
    """
    file = Path(path) / "generation_config.json"
    found = read_json(file).get("eos_token_id") if file.is_file() else hf_config.eos_token_id
    name = "generation_config.json" if file.is_file() else "config.json"
    for token in found if isinstance(found, list) else [found]:
        if token in (None, tokenizer.eos_token_id) or token in tokenizer.added_tokens_decoder:
            continue
        text = tokenizer.convert_ids_to_tokens(token) if token in tokenizer.get_vocab().values() else None
        what = "no token" if text is None else f"{text!r}, an ordinary token, at which every response would end,"
        raise UserError(
            f"model.path={path}: eos_token_id={token} of {name} is {what} of this tokenizer; "
            f"set it to {tokenizer.eos_token_id} ({tokenizer.eos_token})"
        )


def _check_files(folder: Path, setting: str) -> None:
    refuse_broken_links(folder)
    refuse_unconverted(folder, setting)
    if not any(all((folder / name).is_file() for name in names) for names in VOCABULARIES):
        raise UserError(f"{setting}{folder} has no tokenizer (tokenizer.json); save one with the model")


def refuse_unconverted(folder: Path, setting: str) -> None:
    """Raise UserError, with the steps, if the model's tokenizer needs `megarl convert tokenizer`."""
    if needs_conversion(folder):
        steps = f"`megarl convert tokenizer {shlex.quote(str(folder))}` once"
        if (name := pinned_name(str(folder))) != str(folder):  # the hub's cache is shared, and lacks the code
            steps = f"`hf download {name.partition('@')[0]} --local-dir DIR`, `megarl convert tokenizer DIR`; use DIR"
        raise UserError(f"{setting}{folder}: its tokenizer is remote code, which is never run; run {steps}")
    for name in FILES:
        refuse_pointer(folder / name)
    if _json(folder / "tokenizer_config.json").get("auto_map"):
        raise UserError(
            f"{setting}{folder}: tokenizer_config.json asks for code of the model's own (auto_map), which is never "
            "run; remove auto_map where transformers' own class fits, or use another model"
        )


def _is_generic(folder: Path) -> bool:
    """Return whether to read tokenizer.json without AutoTokenizer, which would take a wrong class for it, or fail on
    the config.json of a model_type that transformers doesn't know, such as Kimi K2's."""
    from transformers import CONFIG_MAPPING

    if _json(folder / "tokenizer_config.json").get("tokenizer_class") != "PreTrainedTokenizerFast":
        return bool(tokenizer_corrections(folder))
    return str(_json(folder / "config.json").get("model_type")) not in CONFIG_MAPPING


def _json(file: Path) -> dict[str, Any]:
    return read_json(file) if file.is_file() else {}


def _added_tokens(folder: Path) -> set[str]:
    """Return the added tokens that the folder's files name."""
    added = [*(_json(folder / "tokenizer.json").get("added_tokens") or ())]
    added += (_json(folder / "tokenizer_config.json").get("added_tokens_decoder") or {}).values()
    return {token["content"] for token in added} | set(_json(folder / "added_tokens.json"))


def _is_known(tokenizer: Any, token: str | None, added: set[str] | None) -> bool:
    """Return whether the files hold the token. If they don't, it is a default that the tokenizer's class adds."""
    backend = getattr(tokenizer, "backend_tokenizer", None)
    if token is None or added is None or backend is None:
        return token is not None
    return token in added or backend.model.token_to_id(token) is not None


def _missing_packages(folder: Path) -> str | None:
    """Say which packages transformers lacks to read tokenizer.model; None if it lacks none."""
    file = folder / "tokenizer.model"
    if (folder / "tokenizer.json").is_file() or not file.is_file():
        return None
    head = file.read_bytes()[:64]
    packages = {"tiktoken": "tiktoken"} if head.isascii() and b" " in head.split(b"\n")[0] else SENTENCEPIECE
    missing = [package for module, package in packages.items() if not _is_installed(module)]
    if not missing:
        return None
    return f"tokenizer.model needs {' and '.join(missing)}; pip install {' '.join(missing)}, or save tokenizer.json"


def _is_installed(module: str) -> bool:
    try:
        return importlib.util.find_spec(module) is not None
    except ImportError, ValueError:  # its parent package is missing, or it was made unavailable
        return False


@contextmanager
def _errors_only() -> Iterator[None]:
    from transformers.utils import logging

    before = logging.get_verbosity()
    logging.set_verbosity_error()
    try:
        yield
    finally:
        logging.set_verbosity(before)
