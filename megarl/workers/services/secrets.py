"""Fills in the environment variables of a service's URL."""

from __future__ import annotations

import os
import re
from urllib.parse import quote

from megarl.plugins.loader import Unusable
from megarl.runtime.messages.secrets import VARIABLE


def expanded(key: str, url: str) -> str:
    """Return the URL with the environment's value for each ${NAME}. Raises Unusable."""
    if missing := [name for name in VARIABLE.findall(url) if not os.environ.get(name)]:
        raise Unusable(f"{key}: no environment variable {missing[0]}; export it")

    def value(found: re.Match[str]) -> str:
        before, text = url[: found.start()], os.environ[found[1]].strip()
        is_password = re.fullmatch(r"\w+://[^/@]*:", before) and "@" in url[found.end() :]
        return quote(text, safe="%") if is_password or "?" in before and before.endswith("=") else text

    whole = VARIABLE.sub(value, url)
    if not re.match(r"https?://[^/?#\s]", whole):
        raise Unusable(f"{key} is not a URL once its variables are filled in; begin it with http:// or https://")
    return whole
