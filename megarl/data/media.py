"""Find the images, videos and audio of a row that the model wouldn't get."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Any

from megarl.data.columns import Row
from megarl.data.images import is_blank, unread_column
from megarl.data.problems import Problem
from megarl.plugins.images import BASE64_STARTS, is_image
from megarl.runtime.log import ADVICE
from megarl.runtime.terminal import printable, warn
from megarl.types import UserError

ENDINGS = {"image": "png|jpe?g|webp|gif|bmp|tiff?", "video": "mp4|mov|avi|mkv|webm", "audio": "wav|mp3|flac|ogg|m4a"}
FILES = {kind: re.compile(rf"data:{kind}/|\S{{1,500}}\.({ends})\Z", re.IGNORECASE) for kind, ends in ENDINGS.items()}
UNSUPPORTED = re.compile(r"(video|audio)s?(_?(\d+|paths?|urls?|files?))?", re.IGNORECASE)  # names of columns
SEARCHED = 64  # the first rows of a source, in which columns of any name are searched


def kind_of(value: Any, depth: int = 4) -> str | None:
    """Return image, video or audio if a value holds one: a file's name or bytes, or a part of a message."""
    if isinstance(value, str):
        named = (kind for kind, pattern in FILES.items() if pattern.match(value))
        return "image" if value.startswith(BASE64_STARTS) else next(named, None)
    if is_image(value):
        return "image"
    inner = [*value.values()] if isinstance(value, dict) else value if isinstance(value, list) else []
    return next(filter(None, (kind_of(one, depth - 1) for one in inner[:SEARCHED])), None) if depth else None


def image_column(row: Row) -> str | None:
    """Return the first column, of any name, that holds images."""
    return unread_column(row) or next((name for name in row if kind_of(row[name]) == "image"), None)


class UnseenMedia:
    """Checks the rows of one source. If `strict`, a prompt that marks the place of its video or audio is refused."""

    def __init__(self, takes_images: bool, strict: bool) -> None:
        self._takes_images, self._strict = takes_images, strict
        self._rows, self._reported = 0, set[str]()
        self.image_column: str | None = None

    def check(self, where: str, row: Row, problem: Problem) -> None:
        self._rows += 1
        found = {kind: name for name in row if (kind := _unsupported(name)) and _is_filled(row[name])}
        if self._rows <= SEARCHED:
            others = (name for name in row if row[name] not in (problem.text, problem.answer))
            found = {kind: name for name in others if (kind := kind_of(row[name]))} | found
        if column := unread_column(row):
            found["image"] = column
        for kind, name in found.items():
            words = f"{where}: the model doesn't see the column {printable(name)}"
            if kind != "image":
                words += f", as megarl takes no {kind}; remove such rows"
                if self._strict and f"<{kind}>" in f"{problem.text}{problem.turns}":
                    raise UserError(words)
                self._warn_once(kind, words)
            elif self._takes_images:
                self.image_column = name
            else:
                self._warn_once(kind, f"{words}; set data.images=true" + " and data.image_key" * (not column))

    def _warn_once(self, kind: str, words: str) -> None:
        if kind not in self._reported:
            self._reported.add(kind)
            warn(ADVICE, words, "data.images")


def _is_filled(cell: Any) -> bool:
    return not is_blank(cell) and cell not in ("[]", False)


@lru_cache(maxsize=1024)
def _unsupported(column: str) -> str | None:
    return found[1].lower() if (found := UNSUPPORTED.fullmatch(column)) else None
