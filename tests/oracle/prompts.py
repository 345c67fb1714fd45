"""Turns a problem into the tokens of its prompt: prompt template, system prompt and chat template."""

from __future__ import annotations

import json
from datetime import datetime
from functools import cached_property
from glob import glob
from pathlib import Path

import pyarrow.parquet
from transformers import AutoTokenizer

DATE = datetime(2024, 7, 26)  # for chat templates that print one


class Prompts:
    def __init__(self, data, model: Path) -> None:
        self._data, self._model = data, model
        self._rows: dict[str, dict[str, dict]] = {}
        self._tokens: dict[tuple[str, str], list[int]] = {}

    @cached_property
    def tokenizer(self):
        return AutoTokenizer.from_pretrained(self._model, trust_remote_code=False)

    def tokens(self, problem: str, source: str) -> list[int]:
        if (problem, source) not in self._tokens:
            text = self._text(problem, source)
            encoded = self.tokenizer(text, add_special_tokens=not self._data.chat_template)
            self._tokens[problem, source] = encoded["input_ids"]
        return self._tokens[problem, source]

    def reads_as(self, tokens: list[int], text: str) -> bool:
        """Whether the text has what the tokens say in ASCII, in order. It may hide special tokens, and add more."""
        plain = [token for token in tokens if token not in self._added]
        said, letters = self.tokenizer.decode(plain, clean_up_tokenization_spaces=False), iter(text)
        return all(letter in letters for letter in said if letter.isascii() and not letter.isspace())

    @cached_property
    def _added(self) -> set[int]:
        return {*self.tokenizer.added_tokens_decoder, *self.tokenizer.all_special_ids}

    def _text(self, problem: str, source: str) -> str:
        data, row = self._data, self._row(problem, source)
        given = row.get(data.prompt_key)
        chat = [dict(turn) for turn in given] if isinstance(given, list) else [{"role": "user", "content": problem}]
        asked = [turn for turn in chat if turn["role"] == "user"][-1]
        asked["content"] = data.prompt_template.replace("{problem}", asked["content"])
        if data.system_prompt and all(turn["role"] != "system" for turn in chat):
            chat.insert(0, {"role": "system", "content": data.system_prompt})
        if not data.chat_template:
            return "\n".join(turn["content"] for turn in chat)
        options = data.chat_template_kwargs | ({"tools": row["tools"]} if row.get("tools") else {})
        return self.tokenizer.apply_chat_template(
            chat, add_generation_prompt=True, tokenize=False, strftime_now=DATE.strftime, **options
        )

    def _row(self, problem: str, source: str) -> dict:
        """The row in a local file, for its messages and tools: samples/ has only what the messages say."""
        if source not in self._rows:
            rows = [row for file in sorted(glob(source, recursive=True)) for row in rows_in(Path(file))]
            self._rows[source] = {said_in(row.get(self._data.prompt_key)): row for row in rows}
        return self._rows[source].get(problem, {})


def said_in(problem) -> str:
    return "\n".join(turn["content"] or "" for turn in problem) if isinstance(problem, list) else str(problem)


def rows_in(file: Path) -> list[dict]:
    """Of the formats that can hold messages; none of others."""
    if file.suffix == ".parquet":
        return pyarrow.parquet.read_table(file).to_pylist()
    if file.suffix not in (".json", ".jsonl"):
        return []
    text = json.detect_encoding(data := file.read_bytes())
    text = data.decode(text).strip()
    return json.loads(text) if text.startswith("[") else [json.loads(line) for line in text.split("\n") if line.strip()]
