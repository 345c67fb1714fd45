"""Find the images of a row, check them, and replace them by references to files. Nothing is ever fetched.

In a message's text, MARK stands where an image goes, as in verl's data sets. Images that a row holds as bytes are
written to a cache, under their digest.
"""

import hashlib
import io
import os
import re
import stat
import threading
import warnings
from collections.abc import Iterable, Iterator
from copy import copy
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlparse

from megarl.config import DataConfig
from megarl.data.benchmarks import list_in
from megarl.data.chat.tool_results import RESULT_ROLES, in_call_order
from megarl.data.columns import Row, TextRow, folded, has, listed, opened, value_of
from megarl.data.problems import Problem
from megarl.data.readers.limits import MAX_SIZE
from megarl.plugins.images import (
    BASE64_STARTS,
    HOLDERS,
    ORIENTATION,
    BadImage,
    images_of,
    is_image,
    is_part,
    placed,
    unwrapped,
)
from megarl.runtime.files import writing
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import harmful, printable, shortened, warn
from megarl.runtime.storage.private_inputs import count_as_input, restrict
from megarl.types import IMAGE_FILES, IMAGE_FORMATS, Image, UserError
from megarl.types import IMAGE_MARK as MARK

COLUMNS = ("images", "image")  # verl's and TRL's
PER_IMAGE = ("min_pixels", "max_pixels", "resized_height", "resized_width")  # of qwen-vl-utils
URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*://")
NUMBERED = re.compile(r"images?[_ ]?\d*", re.IGNORECASE)  # names of columns
NAMED = re.compile(r"\.(png|jpe?g|webp|gif|bmp|tiff?)\b", re.IGNORECASE)
REMEMBERED = 4096  # images whose check isn't repeated for the next rows


class ImageStore:
    """Makes references of images in any of their forms."""

    def __init__(self, data: DataConfig, known: Iterable[Image] = ()) -> None:
        """The bytes of a `known` image aren't stored again."""
        default = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")) / "megarl/images"
        self._cache, self._most = Path(data.image_cache or default).absolute(), data.max_image_pixels
        self._discards_alpha, self._doubts = data.image_alpha == "discard", set[str]()
        self._known: dict[Path | str, Image] = {image.digest: image for image in known}  # or by path
        warnings.filterwarnings("ignore", module=r"PIL\.")  # of odd metadata, and of sizes that have a limit here

    def reference(self, value: Any, folder: Path | None) -> Image:
        """Raises BadImage. Relative paths start at `folder`; without one, paths are refused."""
        for key in filter(value.get, PER_IMAGE) if isinstance(value, dict) else ():
            raise BadImage(f"has its own {key}; remove it, and set the size of all in data.image_processor")
        if len(self._known) >= REMEMBERED:
            self._known.clear()
        if isinstance(value := unwrapped(value), bytes):
            return self._cached(value)
        if not isinstance(value, str):
            raise BadImage(f"is of type {type(value).__name__}; give a path, a data URL or bytes")
        if (value := value.strip()).startswith("file://"):
            value = unquote(urlparse(value).path)
        elif URL.match(value):
            raise BadImage(f"is at {_shown(value)}, and URLs are never fetched; download it, and give its path")
        if folder is None:
            raise BadImage(f"is the path {_shown(value)} in a hub data set; download the data set, and name its folder")
        path = (folder / os.path.expanduser(value)).absolute()
        if "\\" in value and not os.path.exists(path):  # written on Windows
            path = (folder / value.replace("\\", "/")).absolute()
        return self._of_file(path)

    def _of_file(self, path: Path) -> Image:
        if path not in self._known:
            try:
                if "\0" in str(path) or not stat.S_ISREG(path.stat().st_mode):  # is_file would hide other errors
                    raise FileNotFoundError
                if path.stat().st_size > MAX_SIZE:
                    raise BadImage(f"({_shown(path)}) is larger than {MAX_SIZE >> 20} MiB; scale it down")
                content = path.read_bytes()
            except FileNotFoundError, NotADirectoryError:
                raise BadImage(f"is missing: no file {_shown(path)}; paths start at the data file's folder") from None
            except OSError as error:
                raise BadImage(f"({_shown(path)}) can't be read: {error.strerror}") from None
            count_as_input(path)
            size = self._checked(content, f"({_shown(path)}) ")
            self._known[path] = Image(str(path), hashlib.sha256(content).hexdigest(), *size, self._discards_alpha)
        return self._known[path]

    def _cached(self, content: bytes) -> Image:
        if (digest := hashlib.sha256(content).hexdigest()) in self._known:
            return self._known[digest]
        size, path = self._checked(content), self._cache / digest[:2] / digest
        with writing(self._cache, "or set data.image_cache to another folder"):
            if not path.is_file() or path.read_bytes() != content:
                path.parent.mkdir(parents=True, exist_ok=True)
                partial = path.with_suffix(f".{os.uname().nodename}.{threading.get_native_id()}")
                partial.write_bytes(content)
                restrict([partial], path)
                partial.replace(path)
        return self._known.setdefault(digest, Image(str(path), digest, *size, self._discards_alpha))

    def _checked(self, content: bytes, name: str = "") -> tuple[int, int]:
        """Decode an image; return its width and height when it is upright."""
        import PIL.Image

        limit = f"over data.max_image_pixels={self._most}; scale it down, or raise that limit"
        try:
            with PIL.Image.open(io.BytesIO(content), "r", IMAGE_FORMATS) as one:
                width, height = one.size
                if width * height > self._most:
                    raise BadImage(f"{name}has {width} x {height} pixels, {limit}")
                one.draft(None, (1, 1))  # a JPEG is read whole, but decoded at an eighth of its size
                one.load()
                is_turned = one.getexif().get(ORIENTATION) in (5, 6, 7, 8)
                if (doubt := _what_is_lost(one)) and doubt not in self._doubts:
                    self._doubts.add(doubt)
                    warn(ADVICE, f"an image {name}{doubt}", "data.images")
        except BadImage:
            raise
        except PIL.Image.DecompressionBombError:
            raise BadImage(f"{name}has more pixels than Pillow decodes; scale it down") from None
        except PIL.UnidentifiedImageError:
            fix = "run git lfs pull" if content.startswith(b"version https://git-lfs") else "convert it"
            raise BadImage(f"{name}is not a PNG, JPEG or WebP image; {fix}") from None
        except Exception as error:  # each of Pillow's decoders has its own types
            raise BadImage(f"{name}is damaged ({_shown(error)}); replace or remove it") from None
        return (height, width) if is_turned else (width, height)


class RowImages:
    """Takes the images out of the rows of one source."""

    def __init__(self, data: DataConfig) -> None:
        self._data, self._store = data, ImageStore(data)
        self.count, self._unread = 0, set[str]()

    def taken(self, where: str, row: Row, folder: Path | None) -> tuple[Row, tuple[Image, ...]]:
        """Return the row with references in its image column and MARKs for its messages' image parts, and the images
        in their order. Raises UserError."""
        data, column = self._data, self.column_of(where, row)
        value = _unpacked(row, column) if column else None
        given = [one for one in (value if isinstance(value, list) else [value]) if not is_blank(one)]
        of_column = [self._reference(where, f"{i} of {column}", one, folder) for i, one in enumerate(given, 1)]
        if column:
            row = with_value(row, column, of_column if isinstance(value, list) else next(iter(of_column), None))
        messages, images = _unpacked(row, data.prompt_key) if has(row, data.prompt_key) else None, of_column
        if parts := list(_image_parts(messages)):
            own = [any(map(part.get, HOLDERS)) for part in parts]
            if own.count(False) != len(of_column):
                raise UserError(
                    f"{where} has {own.count(False)} image parts without an image in its messages, and "
                    f"{len(of_column)} images in {column or 'a column (data.image_key)'}; the two counts must be equal"
                )
            left = iter(of_column)
            images = [
                self._reference(where, f"{i} of {data.prompt_key}", part, folder) if has_own else next(left)
                for i, (part, has_own) in enumerate(zip(parts, own, strict=True), 1)
            ]
            row = with_value(row, data.prompt_key, [_marked(message) for message in messages or ()])
        if data.answer_key and data.answer_key != data.prompt_key and has(row, data.answer_key):
            for _ in _image_parts(_unpacked(row, data.answer_key)):
                raise UserError(f"{where} has an image in {data.answer_key} (data.answer_key); move it to the prompt")
        if isinstance(messages, list) and any(isinstance(one, dict) and one.get("images") for one in messages):
            raise UserError(f"{where} has a message with the key images; move the images into its content")
        for name in row.keys() - self._unread:
            if NUMBERED.fullmatch(name) and folded(name) != folded(column or "") and _looks_like_image(row[name]):
                self._unread.add(name)
                harmful(
                    Harmful.UNSEEN_MEDIA,
                    f"{where}: the model doesn't see the column {name}; list a row's images in one column",
                    "data.image_key",
                )
        self.count += len(images)
        return row, tuple(images)

    def column_of(self, where: str, row: Row) -> str | None:
        if key := self._data.image_key:
            return key if has(row, key) else None
        found = [name for name in COLUMNS if has(row, name)]
        filled = [name for name in found if not is_blank(value_of(row, name))]
        if len(filled) > 1:
            raise UserError(f"{where} has the columns images and image ({listed(row)}); name one in data.image_key")
        return next(iter(filled or found), None)

    def _reference(self, where: str, which: str, value: Any, folder: Path | None) -> Image:
        try:
            return self._store.reference(value, folder)
        except BadImage as error:
            raise UserError(f"{where}: image {which} {error}") from None


def unread_column(row: Row) -> str | None:
    """Return the column in which a row seems to have images. One called `image` may also name a container."""
    for name in COLUMNS:
        if name in row and row[name] and _looks_like_image(row[name]):
            return name
    return None


def check_places(where: str, problem: Problem) -> None:
    """Raises UserError if a problem with images marks one in what the assistant says, or behind the prompt."""
    if any(
        MARK in turn["content"] for turn in (*problem.reply, *(t for t in problem.turns if t["role"] == "assistant"))
    ):
        raise UserError(f"{where} has an image in the assistant's turn; move it to a message of the user or a tool")


def with_images_in_call_order(problem: Problem) -> Problem:
    """Return a problem whose `images` are in the order of its prompt, also if tool results with images move there."""
    if not problem.images or not any(
        turn["role"] in RESULT_ROLES and MARK in turn["content"] for turn in problem.turns
    ):
        return problem
    chat = in_call_order(placed(problem.turns, problem.images))
    if len(images_of(chat)) != len(problem.images):  # the prompt's check reports that
        return problem
    turns = tuple({key: value for key, value in turn.items() if key != IMAGE_FILES} for turn in chat)
    return problem.replaced(turns=turns, images=images_of(chat))


def _what_is_lost(pixels: Any) -> str | None:
    """Say what the model doesn't see of an image in 8-bit RGB, here as in vLLM."""
    if pixels.mode.startswith("I") and pixels.getextrema()[1] > 255:
        return "has 16-bit grey values, and the model sees all above 255 as white; scale them to 8 bits"
    if pixels.format != "MPO" and getattr(pixels, "is_animated", False):  # a camera's JPEG may include a preview
        return "is animated, and the model sees only its first frame; give the frames as images"
    return None


def _looks_like_image(value: Any) -> bool:
    if isinstance(value, dict | list):
        return any(map(_looks_like_image, value.values() if isinstance(value, dict) else value))
    if isinstance(value, str):
        return value.startswith(("data:image", "http://", "https://", *BASE64_STARTS)) or bool(NAMED.search(value))
    return is_image(value)


def is_blank(value: Any) -> bool:
    """Return whether a cell has no image. pandas writes NaN for one, a typed table a mapping of nulls."""
    if isinstance(value, dict | list):
        return all(map(is_blank, value.values() if isinstance(value, dict) else value))
    return value is None or value != value or isinstance(value, str) and not value.strip()


def _unpacked(row: Row, column: str) -> Any:
    value = value_of(row, column)
    if isinstance(row, TextRow):
        return [] if value == "[]" else list_in(value, '[{"', "[{'", '["', "['", '{"', "{'")
    return value


def _image_parts(messages: Any) -> Iterator[dict[str, Any]]:
    for message in messages if isinstance(messages, list) else ():
        if isinstance(message, dict) and isinstance(message.get("content"), list):
            yield from filter(is_part, message["content"])


def _marked(message: Any) -> Any:
    if not isinstance(message, dict) or not isinstance(message.get("content"), list):
        return message
    return message | {"content": [{"type": "text", "text": MARK} if is_part(p) else p for p in message["content"]]}


def with_value(holder: Any, column: str, value: Any) -> Any:
    """Return a copy of a row, of its own type, with another value where `value_of` finds the column."""
    holder = opened(holder)
    first, _, rest = (column, "", "") if isinstance(holder, dict) and column in holder else column.partition(".")
    key: Any = int(first) if isinstance(holder, list) else first
    if isinstance(holder, dict) and key not in holder:
        key = next(name for name in holder if folded(name) == folded(first))
    changed = copy(holder)
    changed[key] = with_value(holder[key], rest, value) if rest else value
    return changed


def _shown(value: object) -> str:
    return printable(shortened(str(value), 200)).replace("\n", "\\n")
