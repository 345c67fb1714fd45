"""Find the images, videos and audio of a row that the model wouldn't get."""

import re
from collections import Counter
from functools import lru_cache
from typing import Any

from megarl.data.checks.unusable import MOST_SHARE
from megarl.data.columns import Row
from megarl.data.images import is_blank, unread_column
from megarl.data.problems import Problem
from megarl.plugins.images import BASE64_STARTS, is_image
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import harmful, printable, warn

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
    """Checks the rows of one source. If it `has_episodes`, its environment may use what the prompts lack."""

    def __init__(self, takes_images: bool, has_episodes: bool) -> None:
        self._takes_images, self._has_episodes = takes_images, has_episodes
        self._rows, self._counts, self._first = 0, Counter[str](), dict[str, str]()
        self._marked = set[str]()  # the kinds whose place a prompt marks
        self._columns = set[str]()  # those that have media in the first rows
        self.image_column: str | None = None

    def check(self, where: str, row: Row, problem: Problem) -> None:
        self._rows += 1
        found = {kind: name for name in row if (kind := _unsupported(name)) and _is_filled(row[name])}
        names = [*row] if self._rows <= SEARCHED else sorted(self._columns.intersection(row))
        if names:
            others = (name for name in names if row[name] not in (problem.text, problem.answer))
            found = {kind: name for name in others if (kind := kind_of(row[name]))} | found
            self._columns.update(found.values())
        if column := unread_column(row):
            found["image"] = column
        for kind, name in found.items():
            words = f"{where}: the model doesn't see the column {printable(name)}"
            if kind != "image":
                words += f", as megarl takes no {kind}; remove such rows"
                if kind not in self._marked and f"<{kind}>" in f"{problem.text}{problem.turns}":
                    self._marked.add(kind)
                    harmful(Harmful.UNSEEN_MEDIA, words, "data.images")
                self._add(kind, words)
            elif self._takes_images:
                self.image_column = name
            else:
                keys = "data.images=true" if column else "data.images=true and data.image_key"
                self._add(kind, f"{words}; set {keys}")

    def report(self) -> None:
        for kind, count in self._counts.items():
            message = f"{count} of {self._rows} rows have unseen media, first {self._first[kind]}"
            self.report_unseen(message, "data.images", are_many=count > MOST_SHARE * self._rows)

    def report_unseen(self, message: str, key: str, are_many: bool = True) -> None:
        if are_many and not self._has_episodes:
            harmful(Harmful.UNSEEN_MEDIA, message, key)
        else:
            warn(ADVICE, message, key)

    def _add(self, kind: str, words: str) -> None:
        self._counts[kind] += 1
        self._first.setdefault(kind, words)


def _is_filled(cell: Any) -> bool:
    return not is_blank(cell) and cell not in ("[]", False)


@lru_cache(maxsize=1024)
def _unsupported(column: str) -> str | None:
    return found[1].lower() if (found := UNSUPPORTED.fullmatch(column)) else None
