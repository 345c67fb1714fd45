"""Secrets: taking those of settings from the environment, and keeping all of them out of messages and records."""

from __future__ import annotations

import os
import re
import sys
import traceback
from collections.abc import Iterable
from functools import lru_cache
from typing import Any
from urllib.parse import quote, unquote

from megarl.runtime.messages.recorded_secrets import PLACEHOLDER, PREFIX, map_texts, with_placeholders
from megarl.runtime.messages.secret_parts import NUMBER, SHORTEST, is_key_variable, map_secrets, map_secrets_in_text
from megarl.types import UserError

HIDDEN = "***"
VARIABLE = re.compile(r"\$\{([A-Za-z_]\w*)\}")
URL = re.compile(
    r"(?P<scheme>\w+://)?(?:(?P<user>[^?]*)@(?=[^@]))?(?P<host>[^/?#]*)(?P<path>[^?#]*)(?P<query>.*)", re.DOTALL
)
# Some servers take their key as a part of the path, so only these parts are shown.
PLAIN = re.compile(rf"(?:v\d\w{{0,6}}|api|mcp|sse|openai|(?:Bearer )?{VARIABLE.pattern}|)")
_URL_KEY = re.compile(r"(^|[._])url$")
_VALUE_KEY = re.compile(r"\bmcp_servers\..+\.(headers|env|args)\b")


def with_variables(value: Any, key: str) -> Any:
    """Return a free-form setting with the environment's value for each ${NAME} that stands for a secret.

    Any other ${NAME} may be a placeholder of the user's own template, and stays. Raises UserError.
    """
    check_variables(value, key)
    return _filled(value, key)


def check_variables(value: Any, key: str) -> None:
    """Raise UserError if a ${NAME} that stands for a secret isn't set: it would be sent as it is."""
    for name in [*PLACEHOLDER.findall(str(value)), *VARIABLE.findall(" ".join(secrets_in(value, key)))]:
        if not os.environ.get(name, "").strip():
            other_fix = " with the secret of the original config, or use that config" * name.startswith(PREFIX)
            raise UserError(f"{key}: no environment variable {name}; export it{other_fix}")


def _filled(value: Any, key: str) -> Any:
    def fill(secret: Any) -> Any:
        if not isinstance(secret, str):
            return secret
        return VARIABLE.sub(lambda variable: os.environ.get(variable[1], "").strip() or variable[0], secret)

    return map_secrets(value, key, fill)


def secrets_in(value: Any, key: str = "") -> list[str]:
    """Return the secrets of a free-form setting, as they are written."""
    secrets: list[str] = []

    def collect(secret: Any) -> Any:
        secrets.append(str(secret))
        return secret

    map_secrets(value, key, collect)
    return secrets


def redacted(text: str) -> str:
    """Return a message or an error's text without the environment's keys, or anything else that reads like a key.

    Call this before the text is shortened, which could leave a part of a key.
    """

    def hide(part: str) -> str:
        is_harmless = len(part) < SHORTEST or NUMBER.fullmatch(part) or part.startswith(("$", HIDDEN))
        return part if is_harmless else HIDDEN

    return map_secrets_in_text(without_known_keys(text), hide)


def without_known_keys(text: str) -> str:
    """Hide only the keys that the environment's variables hold. In a text for the policy, nothing may be guessed."""
    keys = {key for name, value in os.environ.items() for key in _keys_of_variable(name, value.strip())}
    for key in sorted(keys, key=len, reverse=True):
        for form in (key, quote(key), quote(key, safe="")):
            text = text.replace(form, HIDDEN)
    return text


@lru_cache(maxsize=4096)
def _keys_of_variable(name: str, value: str) -> list[str]:
    """Return a variable's value, without "Bearer", if it is a key; else its secret parts, such as a URL's password."""
    if is_key_variable(name, value):
        return value.split()[-1:]
    parts = secrets_in(value, "arguments.text")
    return [part for part in parts if is_key_variable("password", part) and not part.startswith("$")]


def print_traceback() -> None:
    """Print the exception that is being handled to standard error, which is a worker's log file."""
    sys.stderr.write(redacted(traceback.format_exc()))


def without_secrets(text: str, value: Any, key: str) -> str:
    """Return a text, such as an error of the code that got a free-form setting, without that setting's secrets."""
    return Secrets("", secrets_in(value, key)).hide(text)


def is_same_setting(now: Any, before: Any, key: str) -> bool:
    """Compare two values of a setting, apart from their secrets: a key may be rotated during a run."""

    def masked(value: Any) -> Any:
        return _hide_placeholders(map_secrets(with_placeholders(value, key)[0], key, lambda secret: HIDDEN))

    return now == before or masked(now) == masked(before) or masked(_filled(now, key)) == masked(_filled(before, key))


def _hide_placeholders(value: Any) -> Any:
    return map_texts(value, lambda text: PLACEHOLDER.sub(HIDDEN, text))


def public(value: Any, key: str = "") -> Any:
    """Return a config's plain values, or the value of one dotted key, without what may be a key or a password."""
    value = _hide_placeholders(with_placeholders(value, key)[0])
    return _public_services(map_secrets(value, key, lambda secret: _shown(str(secret))), key)


def _public_services(value: Any, key: str) -> Any:
    if isinstance(value, dict):
        return {name: _public_services(inner, f"{key}.{name}") for name, inner in value.items()}
    if isinstance(value, list):
        return [_public_services(inner, key) for inner in value]
    if isinstance(value, str) and _VALUE_KEY.search(key):
        return _shown(value)
    return _public_url(value) if isinstance(value, str) and _URL_KEY.search(key) else value


class Secrets:
    """What a server's words, or a client's, must not repeat: the parts of its expanded URL, and other `values`."""

    def __init__(self, url: str, values: Iterable[str] = ()) -> None:
        parts = _parts(url)
        values = [VARIABLE.sub(lambda variable: os.environ.get(variable[1], ""), value) for value in values]
        found = [*parts["user"].split(":"), *(word for value in values for word in value.split())]
        found += [part for part in parts["path"].split("/") if not re.fullmatch(r"[a-z_-]{,15}", part)]  # not "search"
        found += [pair.split("=", 1)[-1] for pair in re.split(r"[?&#]", parts["query"])]
        long = {form for one in found for form in (one, unquote(one)) if len(form) >= SHORTEST and one != "Bearer"}
        self._url, self._values = url, sorted((one for one in long if not PLAIN.fullmatch(one)), key=len, reverse=True)

    def hide(self, text: str) -> str:
        return redacted(self.hide_known(text))

    def hide_known(self, text: str) -> str:
        text = text.replace(self._url, _public_url(self._url))
        for value in self._values:
            text = text.replace(value, HIDDEN)
        return without_known_keys(text)

    def line(self, words: object) -> str:
        return " ".join(self.hide(str(words)).split())


def _parts(url: str) -> dict[str, str]:
    found = URL.fullmatch(url)
    assert found, "every part is optional"
    return found.groupdict("")


def _shown(part: str) -> str:
    return part if PLAIN.fullmatch(part) else HIDDEN


def _public_url(url: str) -> str:
    parts = _parts(url)
    user = parts["user"] and ":".join(map(_shown, parts["user"].split(":"))) + "@"
    query = re.sub(r"([?&#](?:\w+=(?=[^=&]))?)([^&#]*)", lambda pair: pair[1] + _shown(pair[2]), parts["query"])
    return parts["scheme"] + user + parts["host"] + "/".join(map(_shown, parts["path"].split("/"))) + query
