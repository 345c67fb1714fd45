"""Turns a problem into the tokens of its prompt: prompt template, system prompt and chat template."""

import csv
import hashlib
import io
import json
import re
from datetime import datetime
from functools import cached_property, reduce
from glob import glob
from pathlib import Path

import pyarrow.parquet
from transformers import AutoTokenizer

from oracle.images import Images

DATE = datetime(2024, 7, 26)  # for chat templates that print one


class Prompts:
    def __init__(self, data, model: Path) -> None:
        self.data, self._model = data, model
        self._rows: dict[str, dict[str, dict]] = {}
        self._tokens: dict[tuple[str, str], list[int]] = {}

    @cached_property
    def tokenizer(self):
        return AutoTokenizer.from_pretrained(self._model, trust_remote_code=False)

    def tokens(self, problem: str, source: str) -> list[int]:
        if (problem, source) not in self._tokens:
            self._tokens[problem, source] = self.encoded(self.row(problem, source))
        return self._tokens[problem, source]

    def images(self, problem: str, source: str) -> tuple[dict, ...]:
        return self.images_of(self.row(problem, source))

    def images_of(self, row: dict) -> tuple[dict, ...]:
        return tuple(self._images.read(file)[1] for file in self._files(row))

    @cached_property
    def _images(self) -> Images:
        return Images(self._model, self.data.image_processor)

    @property
    def placeholder(self) -> int:
        """The token that an engine gets in the places of an image."""
        return self._images.token_id

    def _files(self, row: dict) -> list[Path]:
        """Those of a column `images` of absolute paths. They begin the first message of the user."""
        given = row.get("images") if getattr(self.data, "images", False) else None
        return [*map(Path, json.loads(given) if isinstance(given, str) else given or ())]

    def reads_as(self, tokens: list[int], text: str) -> bool:
        """Whether the text has what the tokens say in ASCII, in order. It may hide special tokens, and add more."""
        plain = [token for token in tokens if token not in self.special]
        said, letters = self.tokenizer.decode(plain, clean_up_tokenization_spaces=False), iter(text)
        return all(letter in letters for letter in said if letter.isascii() and not letter.isspace())

    @cached_property
    def special(self) -> set[int]:
        return {*self.tokenizer.added_tokens_decoder, *self.tokenizer.all_special_ids}

    def chat(self, row: dict) -> list[dict]:
        data, given = self.data, row[self.data.prompt_key]
        chat = [dict(turn) for turn in given] if isinstance(given, list) else [{"role": "user", "content": str(given)}]
        asked = [turn for turn in chat if turn["role"] == "user"][-1]
        asked["content"] = with_columns(data.prompt_template, row).replace("{problem}", asked["content"])
        if data.system_prompt and all(turn["role"] != "system" for turn in chat):
            chat.insert(0, {"role": "system", "content": with_columns(data.system_prompt, row)})
        return chat

    def encoded(self, row: dict, answer: str | None = None, messages: int | None = None) -> list[int]:
        """The row's prompt; or, with a chat template, its conversation with this answer. `messages`: only the first."""
        chat, is_prompt = self.chat(row)[:messages], answer is None
        if not self.data.chat_template:
            return self.tokenizer("\n".join(turn["content"] for turn in chat))["input_ids"]
        chat += [] if is_prompt else [{"role": "assistant", "content": answer}]
        options = self.data.chat_template_kwargs | ({"tools": row["tools"]} if row.get("tools") else {})
        if files := self._files(row):
            first = next(turn for turn in chat if turn["role"] == "user")
            first["content"] = [*({"type": "image"} for _ in files), {"type": "text", "text": first["content"]}]
        tokens = self.tokenizer.apply_chat_template(
            chat, add_generation_prompt=is_prompt, return_dict=False, strftime_now=DATE.strftime, **options
        )
        return self._images.expanded(tokens, files) if files else tokens

    def row(self, problem: str, source: str) -> dict:
        """The row in a local file, for its messages and tools: samples/ has only what the messages say."""
        return self.problems(source).get(problem, {self.data.prompt_key: problem})

    def problems(self, source: str) -> dict[str, dict]:
        """What each row of a local file says -> the row."""
        if source not in self._rows:
            rows = rows_in(source or self.data.train, self.data.train_split)
            self._rows[source] = {said_in(row.get(self.data.prompt_key)): row for row in rows}
        return self._rows[source]


def sources_of(data) -> dict[str, float]:
    """Each source of data.train -> its share, relative to the others. The files of a list are one source."""
    if isinstance(data.train, dict):
        return data.train
    return {" + ".join(data.train) if isinstance(data.train, list) else data.train: 1.0}


def with_columns(template: str, row: dict) -> str:
    return re.sub(r"\{row\.(.+?)\}", lambda found: str(reduce(dict.get, found[1].split("."), row)), template)


def said_in(problem) -> str:
    return "\n".join(turn["content"] or "" for turn in problem) if isinstance(problem, list) else str(problem)


def rows_in(source: str | list | dict, split: str) -> list[dict]:
    """Of plain JSONL, JSON, CSV and Parquet files: one, a pattern, a folder's shards, or else its split's files."""
    if len(parts := source.split(" + ") if isinstance(source, str) else [*source]) > 1 or parts != [source]:
        return [row for part in parts for row in rows_in(part, split)]
    files = [*map(Path, glob(source, recursive=True))]
    if (folder := Path(source)).is_dir():
        files = [*folder.glob("*.jsonl"), *folder.glob("*.parquet")]
        files = files or [file for file in folder.rglob("*.*") if split in str(file.relative_to(folder))]
    return [row for file in sorted(files) for row in rows_of_file(file)]


def rows_of_file(file: Path) -> list[dict]:
    if file.suffix == ".parquet":
        return pyarrow.parquet.read_table(file).to_pylist()
    if file.suffix not in (".json", ".jsonl", ".csv"):
        return []
    text = (data := file.read_bytes()).decode(json.detect_encoding(data)).strip()
    if file.suffix == ".csv":
        return [*csv.DictReader(io.StringIO(text))]
    return json.loads(text) if text.startswith("[") else [json.loads(line) for line in text.split("\n") if line.strip()]


def stable_hash(*parts) -> int:
    """What a run seeds a request or a shuffle with."""
    return int.from_bytes(hashlib.blake2b(json.dumps(parts).encode(), digest_size=8).digest(), "big") >> 1
