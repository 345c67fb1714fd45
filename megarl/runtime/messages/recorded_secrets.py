"""A recorded config has ${MEGARL_SECRET_...} in place of each secret, which loading takes from that variable."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Callable
from functools import partial
from typing import Any

from megarl.runtime.messages.secret_parts import SHORTEST, map_secrets, map_secrets_in_text

PREFIX = "MEGARL_SECRET_"
PLACEHOLDER = re.compile(rf"\$\{{({PREFIX}\w+)}}")
_INTEGER = "_INTEGER"  # ends the name of a secret that is no text
_ANY_VARIABLE = re.compile(r"\$\{\w+}|^\$[A-Z_][A-Z\d_]*$")
_SCHEME = re.compile(r"(?:Basic |Bearer |Token )?")
# Servers also take keys as a part of their URL, or in a header of any name.
_SERVICE_KEY = re.compile(r"\.(judge|teacher|mcp_servers\.[^.]+)\.(url|headers\..+)$")
_RANDOM_PART = re.compile(r"(?<!//)(?<![^/?&#=: ])(?=[\w+~-]*\d)[\w+~-]{16,}=*(?![^/?&#@])")


def with_placeholders(values: Any, key: str = "") -> tuple[Any, dict[str, str]]:
    """Return plain values with a placeholder for each secret, and the variables that restore them."""
    variables: dict[str, str] = {}
    taken = set(PLACEHOLDER.findall(str(values)))

    def placeholder(stem: str, secret: str | int) -> str:
        scheme = _SCHEME.findall(str(secret))[0]
        text = str(secret).removeprefix(scheme)
        rest, uses = _ANY_VARIABLE.subn("", text)
        if uses and len(rest) < SHORTEST:
            return str(secret)
        ending = _INTEGER if isinstance(secret, int) else ""
        name = next((name for name in variables if variables[name] == text and name.endswith(ending)), stem + ending)
        numbers = itertools.count(2)
        while variables.get(name) != text and name in taken:
            name = f"{stem}_{next(numbers)}{ending}"
        taken.add(name)
        variables[name] = text
        return f"{scheme}${{{name}}}"

    def recorded(value: Any, key: str) -> Any:
        if isinstance(value, dict):
            return {name: recorded(inner, f"{key}.{name}") for name, inner in value.items()}
        stem = PREFIX + re.sub(r"[^A-Z\d]+", "_", key.upper()).strip("_")
        replace = partial(placeholder, stem)
        value = map_secrets(value, key, replace)
        return map_texts(value, partial(_in_text, key=key, stem=stem, replace=replace))

    return recorded(values, key), variables


def _in_text(text: str, key: str, stem: str, replace: Callable[[str], str]) -> str:
    """Replace the secrets that `map_secrets` doesn't know."""
    for name, secret in os.environ.items():  # a rotated key needn't look like one
        if name.startswith(stem) and len(secret) >= SHORTEST and secret in text:
            text = text.replace(secret, replace(secret))
    if _SERVICE_KEY.search(f".{key}"):
        return _RANDOM_PART.sub(lambda part: replace(part[0]), map_secrets_in_text(text, replace))
    if url := re.fullmatch(r"(\w+://[^/\s]+)([^?\s]*)(\S*)", text):  # of a file, whose path may well have a hash
        return map_secrets_in_text(url[1], replace) + url[2] + map_secrets_in_text(url[3], replace)
    return text


def without_placeholders(values: Any) -> Any:
    """Return plain values with the environment's value for each placeholder. Those that aren't set stay."""

    def fill(text: str) -> str | int:
        filled = PLACEHOLDER.sub(lambda variable: os.environ.get(variable[1], "").strip() or variable[0], text)
        is_integer = PLACEHOLDER.fullmatch(text) and text.endswith(_INTEGER + "}") and re.fullmatch(r"-?\d+", filled)
        return int(filled) if is_integer else filled

    return map_texts(values, fill)


def map_texts(value: Any, function: Callable[[str], Any]) -> Any:
    if isinstance(value, dict):
        return {name: map_texts(inner, function) for name, inner in value.items()}
    if isinstance(value, list):
        return [map_texts(inner, function) for inner in value]
    return function(value) if isinstance(value, str) else value
