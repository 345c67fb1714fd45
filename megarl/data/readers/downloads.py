"""Data files at a URL, which are downloaded to a cache and then read like any others."""

import hashlib
import os
from pathlib import Path

from megarl.data.readers.folders import PATTERN, is_file_name
from megarl.runtime.messages.log import CORRECTED
from megarl.runtime.messages.terminal import note, warn_once
from megarl.runtime.storage.outputs import publish, scratch
from megarl.runtime.storage.urls import URL, cause_of, is_outage, open_url
from megarl.types import UserError


def is_downloaded(name: str) -> bool:
    """The datasets library reads the data sets of hf:// itself."""
    return bool(URL.match(name)) and (not name.startswith("hf://") or is_file_name(name))


def cache_folder() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")) / "megarl/data"


def local_copy(setting: str, url: str, is_begun: bool) -> str:
    """Return the local name of the file, folder or pattern at a URL. Files that haven't changed are downloaded once.

    The last download may be outdated, so in an outage it serves only a run that `is_begun` on this data.
    """
    fs, path = open_url(url, setting)
    root = PATTERN.split(path.rstrip("/"))[0].rpartition("/")[0]
    copies = cache_folder() / _digest(url)
    try:
        if PATTERN.search(path):
            entries = fs.glob(path, detail=True)
        else:
            info = fs.info(path)
            entries = {path: info} if info["type"] == "file" else fs.find(path, detail=True)
        files = sorted(name for name, info in entries.items() if info["type"] == "file" and "/../" not in name)
        if not files:
            raise FileNotFoundError("no file matches")
        copy = copies / _digest(repr([sorted(entries[name].items()) for name in files]))  # with sizes, times and ETags
        if not copy.is_dir():
            note(f"{setting}: downloading {url}")
            cache_folder().mkdir(mode=0o700, parents=True, exist_ok=True)
            with scratch(copies, "download") as new:
                fs.get(files, [str(new / name.removeprefix(f"{root}/")) for name in files])
                publish(new, copy)
    except Exception as error:  # each storage's library has its own types
        failure, earlier = f"{setting}={url} can't be read ({cause_of(error)})", [*copies.glob("[!.]*")]
        if not (is_begun and earlier and is_outage(error)):
            raise UserError(f"{failure}; check the URL, the credentials and the network") from None
        warn_once(CORRECTED, f"{failure}; using the last download", setting)
        copy = max(earlier, key=os.path.getmtime)
    return str(copy / path.removeprefix(f"{root}/"))


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]
