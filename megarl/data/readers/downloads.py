"""Data files at a URL, which are downloaded to a cache and then read like any others."""

import hashlib
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from megarl.data.readers.folders import PATTERN, is_file_name
from megarl.runtime.messages.log import CORRECTED
from megarl.runtime.messages.terminal import note, warn_once
from megarl.runtime.storage.outputs import publish, scratch
from megarl.runtime.storage.urls import URL, cause_of, is_outage, open_url
from megarl.types import UserError

HTTP_VALIDATORS = ("ETag", "Content-MD5", "Digest", "Last-Modified")  # the first that a server gives counts


def is_downloaded(name: str) -> bool:
    """The datasets library reads the data sets of hf:// itself."""
    return bool(URL.match(name)) and (not name.startswith("hf://") or is_file_name(name))


def cache_folder() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")) / "megarl/data"


def stand_ins(url: str) -> list[Path]:
    """Return a private path if the data at a URL may be private: it is in a bucket, or read with a token of the hub."""
    if url.startswith("hf:"):
        from huggingface_hub import get_token

        return [_made_cache_folder()] if get_token() else []
    return [] if url.startswith("http") else [_made_cache_folder()]


def _made_cache_folder() -> Path:
    with suppress(OSError):  # a download reports that
        cache_folder().mkdir(mode=0o700, parents=True, exist_ok=True)
    return cache_folder()


def local_copy(setting: str, url: str, is_begun: bool) -> str:
    """Return the local name of the file, folder or pattern at a URL. Files that haven't changed are downloaded once.

    The last download may be outdated, so in an outage it serves only a run that `is_begun` on this data.
    """
    fs, path = open_url(url, setting)
    root = PATTERN.split(path.rstrip("/"))[0].rpartition("/")[0]
    copies = cache_folder() / _digest(url)
    try:
        entries = _files_at(fs, path, root)
        copy = copies / _digest(repr([(name, _version(info)) for name, info in sorted(entries.items())]))
        if not copy.is_dir():
            note(f"{setting}: downloading {url}")
            cache_folder().mkdir(mode=0o700, parents=True, exist_ok=True)
            with scratch(copies, "download") as new:
                fs.get([*entries], [str(new / name.removeprefix(f"{root}/")) for name in entries])
                _replace_copies(new, copy)
    except Exception as error:  # each storage's library has its own types
        is_wrapped = url.startswith("http") and isinstance(error, FileNotFoundError)  # as every failure is there
        cause = error.__cause__ if is_wrapped and isinstance(error.__cause__, Exception) else error
        failure, earlier = f"{setting}={url} can't be read ({cause_of(cause)})", [*copies.glob("[!.]*")]
        if not (is_begun and earlier and is_outage(cause)):
            raise UserError(f"{failure}; check the URL, the credentials and the network") from None
        warn_once(CORRECTED, f"{failure}; using the last download", setting)
        copy = max(earlier, key=os.path.getmtime)
    return str(copy / path.removeprefix(f"{root}/"))


def _files_at(fs: Any, path: str, root: str) -> dict[str, dict[str, Any]]:
    """Return what the storage says about each file of a path or a pattern, which lies below `root`."""
    if PATTERN.search(path):
        entries = fs.glob(path, detail=True)
        if not entries and path.startswith("http"):
            fs.info(f"{root}/")  # to raise the error that a listing hides
    else:
        info = fs.info(path)
        entries = {path: info} if info["type"] == "file" else fs.find(path, detail=True)
    files = {name: info for name, info in entries.items() if info["type"] == "file" and "/../" not in name}
    if not files:
        raise FileNotFoundError("no file matches")
    return files


def _version(info: dict[str, Any]) -> object:
    """Return what changes with a file's contents: its size, time and ETag, but not the signature of a redirect."""
    if "url" not in info:
        return sorted(info.items())
    validator = next(filter(None, map(info.get, HTTP_VALIDATORS)), None)
    return info["size"], validator or info["url"].partition("?")[0]


def _replace_copies(new: Path, copy: Path) -> None:
    """Make a download the only copy. An earlier one disappears at once, so that no reader finds a part of it."""
    if not copy.is_dir():  # else another process was faster
        publish(new, copy)
    with scratch(copy.parent, "outdated") as removed:
        for earlier in {*copy.parent.glob("[!.]*")} - {copy}:
            with suppress(FileNotFoundError):
                earlier.rename(removed / earlier.name)


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]
