"""Write tokenizer.json for a model whose tokenizer is remote code around tiktoken, as Moonlight's and Kimi K2's are.

The vocabulary is in tiktoken.model, but the regex that splits text is only in the code. transformers would put another
in its place, and tokenize differently. Here the regex is read from the code's syntax tree; nothing is run.
"""

import ast
import base64
import json
import shlex
from contextlib import suppress
from pathlib import Path
from typing import Any

from megarl.runtime.files import read_json, refuse_pointer
from megarl.runtime.libraries.patches import patch
from megarl.runtime.storage.outputs import keep_beside, publish, scratch
from megarl.types import UserError

RANKS = "tiktoken.model"
SETTINGS = "tokenizer_config.json"
MOST_SPECIAL = 2**16  # ids between the vocabulary and the last special token, which all get a token


def needs_conversion(folder: Path) -> bool:
    has_files = (folder / RANKS).is_file() and (folder / SETTINGS).is_file()
    return has_files and bool(read_json(folder / SETTINGS).get("auto_map"))


def convert_tokenizer(folder: Path) -> str:
    """Add tokenizer.json to the folder and have tokenizer_config.json use it; return a line that says so.

    Files that are replaced are kept as backups. Raises UserError.
    """
    if not needs_conversion(folder):
        raise UserError(f"{folder} is not a folder with {RANKS} and auto_map in {SETTINGS}; nothing to convert")
    settings = read_json(folder / SETTINGS)
    try:
        tokenizer = _tokenizer(_ranks(folder / RANKS), _pattern(folder, settings.pop("auto_map")), settings)
    except UserError:
        raise
    except Exception as error:  # the tokenizers library raises plain Exception
        raise UserError(f"{folder}: the tokenizer can't be converted ({error!r:.200}); download it again") from None
    settings["tokenizer_class"] = "PreTrainedTokenizerFast"
    _replace(folder / "tokenizer.json", tokenizer.to_str())
    _replace(folder / SETTINGS, json.dumps(settings, indent=2, ensure_ascii=False) + "\n")  # until now a rerun works
    return f"{folder / 'tokenizer.json'}: {tokenizer.get_vocab_size():,} tokens"


def _ranks(file: Path) -> dict[bytes, int]:
    refuse_pointer(file)
    pairs = [line.split() for line in file.read_bytes().splitlines() if line]
    ranks = {base64.b64decode(token, validate=True): int(rank) for token, rank in pairs}
    if sorted(ranks.values()) != list(range(len(pairs))) or not all(bytes([byte]) in ranks for byte in range(256)):
        raise UserError(f"{file} lacks tokens, or repeats some; download it again")
    return ranks


def _pattern(folder: Path, auto_map: Any) -> str:
    """Return pat_str of the tokenizer's code: a string, or a join of strings."""
    classes = auto_map["AutoTokenizer"] if isinstance(auto_map, dict) else auto_map
    file = folder / Path(classes[0].rpartition("--")[2].partition(".")[0] + ".py").name
    if not file.is_file():
        fetch = f"hf download ORG/NAME {shlex.quote(file.name)} --local-dir {shlex.quote(str(folder))}"
        raise UserError(f"{file} is missing; get it from the published model, with `{fetch}`")
    assignments = (node for node in ast.walk(ast.parse(file.read_bytes())) if isinstance(node, ast.Assign))
    with suppress(ValueError, TypeError):
        match [node.value for node in assignments if ast.unparse(node.targets[0]) == "pat_str"]:
            case [ast.Constant(str(pattern))]:
                return pattern
            case [ast.Call(ast.Attribute(ast.Constant(str(separator)), "join"), [parts])]:
                return separator.join(ast.literal_eval(parts))
    raise UserError(f"{file} has no literal pat_str, and is never run; save a tokenizer.json with the model")


def _tokenizer(ranks: dict[bytes, int], pattern: str, settings: dict[str, Any]) -> Any:
    from tokenizers import AddedToken
    from transformers.convert_slow_tokenizer import TikTokenConverter

    converter: Any = TikTokenConverter(pattern=pattern)
    patch(converter, "TikTokenConverter.load_tiktoken_bpe", lambda _: ranks)  # tiktoken would cache the file by path
    tokenizer = converter.converted()
    added = {int(number): token for number, token in settings["added_tokens_decoder"].items()}
    if not len(ranks) <= min(added) <= max(added) < len(ranks) + MOST_SPECIAL:
        raise ValueError(f"the ids of added_tokens_decoder don't follow the {len(ranks)} of {RANKS}")
    tokens = [added.get(i, {"content": f"<|reserved_token_{i}|>"}) for i in range(len(ranks), max(added) + 1)]
    tokenizer.add_tokens([AddedToken(t["content"], normalized=False, special=t.get("special", True)) for t in tokens])
    if any(tokenizer.token_to_id(token["content"]) != number for number, token in added.items()):
        raise ValueError("added_tokens_decoder repeats a token")
    return tokenizer


def _replace(file: Path, text: str) -> None:
    """Write a file, and keep the one that it replaces as a backup."""
    with scratch(file.parent, file.name) as new:
        (new / file.name).write_text(text, encoding="utf-8")
        publish(new / file.name, file, replace=True, make_way=lambda: file.exists() and keep_beside(file))
