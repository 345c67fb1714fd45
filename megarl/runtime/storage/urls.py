"""Files in object storage, through fsspec. Credentials come from the environment, and are never part of a URL."""

from __future__ import annotations

import os
import re
from typing import Any

from megarl.runtime.messages.secrets import redacted
from megarl.types import UserError

URL = re.compile(r"[A-Za-z][\w+.-]+(::\w+)*:/")  # with one slash too, since a Path drops the second
SILENT_SECONDS = 30
NOT_LOCAL = "expected a local path, not a URL; only data files and run.mirror (a copy of the run) may be URLs"


def check_url(url: str, key: str) -> None:
    """Raise UserError for a URL that may hold a key, which a run would record. The message doesn't repeat it."""
    if re.search(r"://[^/]*(@|:.*@|:(?!\d+(/|$)))|[?#]", url):
        raise UserError(
            f"{key} has credentials or a query in its URL; remove them, and export the storage's own variables, such "
            "as AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT_URL"
        )


def open_url(url: str, key: str) -> tuple[Any, str]:
    """Return fsspec's file system for a URL, and the path in it. Raises UserError."""
    import fsspec

    check_url(url, key)
    try:
        options = _s3_options() if url.startswith("s3") else _http_options() if url.startswith("http") else {}
        return fsspec.url_to_fs(url, use_listings_cache=False, skip_instance_cache=True, **options)
    except (ImportError, ValueError) as error:  # fsspec names the package to install, or the unknown protocol
        raise UserError(f"{key}={url}: {error}") from None


def _s3_options() -> dict[str, Any]:
    """Google and older MinIO releases reject botocore's default checksums, and R2 needs parts of equal size."""
    from fsspec.config import conf

    names = ("request_checksum_calculation", "response_checksum_validation")
    checksums = {name: os.environ.get(f"AWS_{name.upper()}", "when_required") for name in names}
    return {"config_kwargs": checksums | conf.get("s3", {}).get("config_kwargs", {}), "fixed_upload_size": True}


def _http_options() -> dict[str, Any]:
    """aiohttp's default ends every download after five minutes, and waits as long for a silent server."""
    from aiohttp import ClientTimeout

    return {"client_kwargs": {"timeout": ClientTimeout(sock_connect=SILENT_SECONDS, sock_read=SILENT_SECONDS)}}


def is_outage(error: Exception) -> bool:
    """Return whether waiting may help: the storage hasn't rejected the credentials or the name."""
    if isinstance(status := getattr(error, "status", None), int):  # of HTTP
        return status >= 500 or status in (408, 425, 429)
    is_rejected = isinstance(error, PermissionError | FileNotFoundError | ValueError)
    return not is_rejected and "Credential" not in type(error).__name__


def cause_of(error: BaseException) -> str:
    text = re.sub(r"(://[^\s?]+)\?[^\s'\"]+", r"\1", f"{type(error).__name__}: {error}")  # a query may be a signature
    return " ".join(redacted(text).split())
