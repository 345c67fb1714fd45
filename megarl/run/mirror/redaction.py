"""Take keys out of the records that go to a mirror, field by field, so that each file keeps its format."""

import io
import json
import os
import struct
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from megarl.config import Config, yaml12
from megarl.runtime.messages.recorded_secrets import map_texts, with_placeholders
from megarl.runtime.messages.secret_parts import is_key_variable
from megarl.runtime.messages.secrets import HIDDEN

IDENTIFIERS = (
    "set",
    "task",
    "source",
    "data_source",
    "prompt_id",
    "row_id",
)  # by which a sample is matched with its row
_HEADER = struct.Struct("<QI")  # of a TensorBoard event: its length, and that number's checksum
_CHECKSUM_BYTES = 4  # after an event


class Redactor:
    """Hides the keys of a config and of the environment. A tool may have printed one into a sample."""

    def __init__(self, config: Config) -> None:
        variables = os.environ | with_placeholders(config.model_dump(mode="json"))[1]
        keys = {value.split()[-1] for name, value in variables.items() if is_key_variable(name, value.strip())}
        self._keys = sorted(keys, key=len, reverse=True)
        self._forms = {form.encode() for key in keys for form in (key, json.dumps(key)[1:-1])}

    def redacted(self, name: str, content: bytes) -> bytes:
        """Return the contents of the file of this name without the keys."""
        if not self._has_key(content):
            return content
        if name.startswith("tensorboard/"):
            return self._events(content)
        if name.endswith(".jsonl"):
            return b"\n".join(self._json(line) if self._has_key(line) else line for line in content.split(b"\n"))
        if name.endswith(".yaml"):
            with suppress(yaml12.InvalidYAML, UnicodeDecodeError):
                return yaml12.dump(map_texts(yaml12.load(content.decode()), self._text)).encode()
        return self._json(content) if name.endswith(".json") else self._bytes(content)

    def _has_key(self, content: bytes) -> bool:
        return any(form in content for form in self._forms)

    def _text(self, text: str) -> str:
        for key in self._keys:
            text = text.replace(key, HIDDEN)
        return text

    def _bytes(self, content: bytes) -> bytes:
        for form in sorted(self._forms, key=len, reverse=True):
            content = content.replace(form, HIDDEN.encode())
        return content

    def _json(self, content: bytes) -> bytes:
        try:
            fields = json.loads(content).items()
        except ValueError, AttributeError:  # a line that is still being written
            return self._bytes(content)
        return json.dumps(
            {name: value if name in IDENTIFIERS else self._value(value) for name, value in fields}
        ).encode()

    def _value(self, value: Any) -> Any:
        """Below a record's own fields, names may come from a tool too."""
        if isinstance(value, dict):
            return {self._text(name): self._value(inner) for name, inner in value.items()}
        if isinstance(value, list):
            return [self._value(inner) for inner in value]
        return self._text(value) if isinstance(value, str) else value

    def _events(self, content: bytes) -> bytes:
        """An event states the length of each text, so a key's stars are as many as its characters."""
        from tensorboard.summary.writer.record_writer import RecordWriter  # already imported with the trackers

        writer = RecordWriter(file := io.BytesIO())
        for event in _split_events(content):
            for key in self._keys:
                event = event.replace(key.encode(), b"*" * len(key))
            writer.write(event)
        return file.getvalue()


def _split_events(content: bytes) -> Iterator[bytes]:
    """Yield the whole events of a TensorBoard file."""
    start = _HEADER.size
    while start <= len(content):
        end = start + _HEADER.unpack_from(content, start - _HEADER.size)[0]
        if end <= len(content):
            yield content[start:end]
        start = end + _CHECKSUM_BYTES + _HEADER.size
