"""Find the images, videos and audio of a row that the model wouldn't get."""

import re
from collections import Counter
from collections.abc import Collection
from functools import lru_cache
from typing import Any

from megarl.config import DataConfig
from megarl.data.checks.shown import is_placed
from megarl.data.checks.unusable import MOST_SHARE
from megarl.data.columns import Row, folded
from megarl.data.images import is_blank, unread_column
from megarl.data.problems import Problem
from megarl.plugins.images import BASE64_STARTS, is_image
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import harmful, printable, warn

ENDINGS = {"image": "png|jpe?g|webp|gif|bmp|tiff?", "video": "mp4|mov|avi|mkv|webm", "audio": "wav|mp3|flac|ogg|m4a"}
FILES = {kind: re.compile(rf"data:{kind}/|\S{{1,500}}\.({ends})\Z", re.IGNORECASE) for kind, ends in ENDINGS.items()}
UNSUPPORTED = re.compile(r"(video|audio)s?(_?(\d+|paths?|urls?|files?))?", re.IGNORECASE)  # names of columns
_NAMED_FOR_MEDIA = re.compile(r"(?i)ima?g|pic|photo|fig|diagram|chart|screen|video|audio|clip|sound|media")
_FILE_NAME = re.compile(r"""\w\.[A-Za-z]\w{1,3}["'\]}]*\Z""")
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
    """Checks the rows of one source. If it `has_episodes`, its environment may use what the prompts lack.

    The `used_columns`, by their folded names, are for something else than the model.
    """

    def __init__(self, data: DataConfig, has_episodes: bool, used_columns: Collection[str] = ()) -> None:
        self._data, self._has_episodes = data, has_episodes
        read = (data.prompt_key, data.answer_key or "", "tools", "functions")
        self._passed_over = {*used_columns, *map(folded, read)}
        self._rows, self._counts, self._first = 0, Counter[str](), dict[str, str]()
        self._marked = set[str]()  # the kinds whose place a prompt marks
        self._columns = set[str]()  # those that have media in the first rows
        self.image_column: str | None = None

    def check(self, where: str, row: Row, problem: Problem) -> None:
        self._rows += 1
        for kind, name in self._media_columns(row, problem).items():
            words = f"{where}: the model doesn't see the column {printable(name)}"
            if kind != "image":
                self._check_mark(kind, words := f"{words}, as megarl takes no {kind}; remove such rows", problem)
                self._add(kind, words)
            elif self._data.images:
                self.image_column = name
            else:
                keys = "data.images=true" if name == unread_column(row) else "data.images=true and data.image_key"
                self._add(kind, f"{words}; set {keys}")

    def _media_columns(self, row: Row, problem: Problem) -> dict[str, str]:
        """Return a column for each kind of media that the row has."""
        found = {}
        for name in row if self._rows <= SEARCHED else sorted(self._columns.intersection(row)):
            if (kind := kind_of(row[name])) and self._is_unseen(name, row, problem):
                found[kind] = name
        self._columns.update(found.values())
        for name in filter(_unsupported, row):
            if _holds_media(row[name]) and self._is_unseen(name, row, problem):
                found[str(_unsupported(name))] = name
        if (column := unread_column(row)) and folded(column) not in self._passed_over:
            found["image"] = column
        return found

    def _is_unseen(self, name: str, row: Row, problem: Problem) -> bool:
        """Return whether a column is not for something else, a link to the row's origin, or a name in the prompt."""
        if folded(name) in self._passed_over or row[name] in (problem.text, problem.answer):
            return False
        text = row[name] if isinstance(row[name], str) else ""
        if text.startswith(("http://", "https://")) and not _NAMED_FOR_MEDIA.search(name):
            return False
        return not (text and text in problem.text) and not is_placed(self._data, [name])

    def _check_mark(self, kind: str, words: str, problem: Problem) -> None:
        if kind not in self._marked and f"<{kind}>" in f"{problem.text}{problem.turns}":
            self._marked.add(kind)
            harmful(Harmful.UNSEEN_MEDIA, words, "data.images")

    def report(self) -> None:
        for kind, count in self._counts.items():
            other = "if the questions don't need them, list that column in data.columns"
            message = f"{count} of {self._rows} rows have unseen media ({other}), first {self._first[kind]}"
            self.report_unseen(message, "data.images", are_many=count > MOST_SHARE * self._rows)

    def report_unseen(self, message: str, key: str, are_many: bool = True) -> None:
        if are_many and not self._has_episodes:
            harmful(Harmful.UNSEEN_MEDIA, message, key)
        else:
            warn(ADVICE, message, key)

    def _add(self, kind: str, words: str) -> None:
        self._counts[kind] += 1
        self._first.setdefault(kind, words)


def _holds_media(cell: Any) -> bool:
    """Return whether a column that is named for video or audio has any, rather than a title, a number or a flag."""
    if isinstance(cell, str):
        return cell.startswith(("http://", "https://", "data:")) or bool(_FILE_NAME.search(cell))
    return isinstance(cell, list | dict | bytes) and not is_blank(cell)


@lru_cache(maxsize=1024)
def _unsupported(column: str) -> str | None:
    return found[1].lower() if (found := UNSUPPORTED.fullmatch(column)) else None
