"""Open a data file: decompress it, and decode its text."""

import io
import json
import re
from collections.abc import Iterator
from compression import bz2, gzip, lzma, zlib, zstd
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

from megarl.types import UserError

START = 1 << 16  # bytes from which format, encoding and header are recognised
DECOMPRESSORS: dict[bytes, Any] = {  # pattern of the first bytes -> function that opens the file
    rb"\x1f\x8b": gzip.open,
    rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18": zstd.open,
    rb"BZh\d(1AY&SY|\x17rE8P)": bz2.open,
    rb"\xfd7zXZ\0": lzma.open,
}


class DataFile:
    """A file to read from its beginning, once or more. `done` is how many of its bytes on disk have been read."""

    def __init__(self, path: Path) -> None:
        self.path, self.is_compressed = path, False
        self._raw: IO[bytes] | None = None
        self.share = 0.0  # of its rows that have been read, where bytes don't tell
        with self.binary() as stream:
            self.start: bytes = stream.read(START)
        self._raw, self.size = None, path.stat().st_size
        self.encoding = json.detect_encoding(self.start)  # by the byte order mark, or by the places of zero bytes

    @property
    def done(self) -> int:
        if self._raw is None:
            return int(self.share * self.size)
        return self.size if self._raw.closed else self._raw.tell()

    @property
    def start_text(self) -> str:
        return self.start.decode(self.encoding, errors="replace")

    @contextmanager
    def binary(self) -> Iterator[IO[bytes]]:
        """Yield the decompressed content. Failures of reading become a UserError."""
        try:
            with self.path.open("rb") as raw:
                self._raw, magic = raw, raw.peek(16)
                opener = next((opener for start, opener in DECOMPRESSORS.items() if re.match(start, magic)), None)
                self.is_compressed = opener is not None
                with io.BufferedReader(opener(raw), START) if opener else raw as stream:
                    yield stream
        except (OSError, EOFError, zlib.error, lzma.LZMAError, zstd.ZstdError) as error:
            if reason := getattr(error, "strerror", None):
                raise UserError(f"{self.path} can't be read: {reason}") from None
            raise UserError(f"{self.path} is damaged or truncated ({error}); copy or download it again") from None

    @contextmanager
    def text(self, newline: str) -> Iterator[IO[str]]:
        """Yield the text; `newline` is as for open(). Invalid UTF-8 is left for check_decoded, which names the row."""
        errors = "surrogateescape" if self.encoding.startswith("utf-8") else "strict"
        with self.binary() as stream, io.TextIOWrapper(stream, self.encoding, errors, newline) as text:
            try:
                yield text
            except UnicodeDecodeError:
                raise UserError(f"{self.path} is not {self.encoding.upper()} text; save the file as UTF-8") from None

    def check_decoded(self, number: int, text: str) -> None:
        if not text.isascii():
            try:
                text.encode()
            except UnicodeEncodeError:
                raise UserError(f"{self.path}:{number} is not UTF-8 text; save the file as UTF-8") from None
