"""Which parts of a free-form setting are secrets: told by the setting's name, or else by the form of its text."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from typing import Any

SHORTEST = 6  # characters of a value that is looked for in other texts
# The mappings whose keys the user chooses, also within a task. The group is the user's part of a dotted key.
_FREE_FORM = re.compile(
    r"(?:arguments|judge\.request|verifiers\.env|vllm|megatron|chat_template_kwargs|image_processor"
    r"|mcp_servers\.[^.]+\.(?:headers|env|args))(?:\.|$)(.*)"
)
# The patterns for names apply to their snake_case form.
_SECRET_NAME = re.compile(
    r"(?:^|_)(?:auth|authorization|bearer|cookie|credential|dsn|jwt|pwd)s?$"
    r"|(?:pass(?:word|wd|phrase)|secret|(?:api|access|auth|bearer|hf|private|secret)_?(?:key|token))s?$"
)
_AMBIGUOUS_NAME = re.compile(r"(?:key|token|password|secret)s?(?:_|$)|(?:^|_)(?:auth|authorization|sig|pass)(?:_|$)")
_HARMLESS_NAME = re.compile(
    r"_(?:env|file|name|path|var|variable)$"  # where the secret is
    r"|^(?:max|min|num|n)_|^(?:token_objective|options_key)$"
    r"|(?:^|_)(?:answer|prompt|question|solution|tests|image|column|metric|sort|bos|eos|pad|stop|end)_(?:key|token)s?$"
    r"|^(?:data[._])?(?:text|chosen|rejected)_key$"
)
# Under an ambiguous name, a secret has the first form, but not the second, which is that of columns and metrics.
_KEY_LIKE = re.compile(r"(?:(?:Basic|Bearer|Token) )?(?:\$\{[A-Z\d_]+}|\w[!-~]{7,})", re.ASCII)
# The alternatives exclude each other, or a failing match would take exponential time in the number of words.
_WORD = r"(?:(?:[A-Z]?[a-z]{1,13})(?:[A-Z][a-z]{2,12})*|(?=[a-z]*\d)[a-z\d]{1,5})"
_WORDS = re.compile(rf"{_WORD}(?:[_./@]{_WORD})*")
_BASE64 = re.compile(r"(?=.*\d)(?=.*[A-Z])[A-Za-z\d+/]{32,}=*")  # which may begin like a path
NUMBER = re.compile(r"[\d.:]{,12}")  # as in micro_batch_tokens=16777216
_URL_NAME = re.compile(r"(?:url|uri|endpoint|webhook|proxy)s?$")
_URL = re.compile(r"(?P<scheme>\b\w+://)(?:(?P<user>[^\s/?]+)@)?(?P<host>[^\s/?#]+)(?P<path>[^\s?#]*)")
_RANDOM_PART = re.compile(r"(?![a-z]{20})[A-Za-z\d]{20}|[\da-f-]{36}|\$\{\w*(?:KEY|TOKEN|SECRET)}")
_ASSIGNMENT = re.compile(
    r"""(?<![\w-])(?P<name>[\w-]+)(?P<sign>=['"]?|['"]?: ?['"]?(?:Basic |Bearer |Token )?(?=[\w+.-]{12}|\$\{\w+_))"""
    r"""(?P<value>[^\s&;,'"()=]+=*)"""
)
_KNOWN_KEY = re.compile(
    r"\b(?:(?:sk-|xox[abp]-|github_pat_)[\w-]{16,}|(?:hf|gh[op]|gsk)_[A-Za-z\d]{20,})|(?<=Bearer )[\w.~+/=-]{16,}"
)


def map_secrets(value: Any, key: str, replace: Callable[[Any], Any]) -> Any:
    """Return a copy of the plain value of a dotted `key`, in which `replace` has been applied to every secret."""
    if isinstance(value, dict):
        return {name: map_secrets(inner, f"{key}.{name}", replace) for name, inner in value.items()}
    if isinstance(value, list):  # a command's flag, or the first of a header's pair, is the name of the next item
        flags = [
            "",
            *(f".{item}" if re.fullmatch(r"(?i)[-x]-[\w-]+|authorization", str(item)) else "" for item in value),
        ]
        return [map_secrets(item, key + flag, replace) for flag, item in zip(flags, value, strict=False)]
    free_form = _FREE_FORM.search(key)
    if not free_form or type(value) not in (str, int) or value == "":
        return value
    *parents, name = free_form[1].split(".")
    if is_secret(name, value) or (isinstance(value, str) and any(is_secret(parent, value) for parent in parents)):
        return replace(value)
    if not isinstance(value, str):
        return value
    if _URL_NAME.search(_snake_case(name)) and re.fullmatch(r"\$\{[A-Z\d_]+}", value):
        return replace(value)
    return map_secrets_in_text(value, replace)


def map_secrets_in_text(text: str, replace: Callable[[str], str]) -> str:
    """Apply `replace` to a URL's credentials, to values as in api_key=VALUE, and to keys with a well-known prefix."""

    def in_url(url: re.Match[str]) -> str:
        user, colon, password = (url["user"] or "").rpartition(":")
        credentials = f"{user}{colon}{replace(password)}@" if url["user"] else ""
        segments = (replace(part) if _RANDOM_PART.search(part) else part for part in url["path"].split("/"))
        return url["scheme"] + credentials + url["host"] + "/".join(segments)

    def in_assignment(pair: re.Match[str]) -> str:
        if is_secret(pair["name"], pair["value"]):
            return pair["name"] + pair["sign"] + replace(pair["value"])
        return pair[0]

    return _KNOWN_KEY.sub(lambda key: replace(key[0]), _ASSIGNMENT.sub(in_assignment, _URL.sub(in_url, text)))


def is_secret(name: str, value: object) -> bool:
    """Return whether a value of this name is a secret. That of a name such as hint_key may be a column instead."""
    name = _snake_case(name)
    if _HARMLESS_NAME.search(name):
        return False
    if _SECRET_NAME.search(name):
        return True
    if not isinstance(value, str) or not _AMBIGUOUS_NAME.search(name):
        return False
    return bool(_KEY_LIKE.fullmatch(value)) and not _WORDS.fullmatch(value)


def is_key_variable(name: str, value: str) -> bool:
    """Return whether an environment variable has a secret's name, and a value that is no word, number, path or URL."""
    if not is_secret(name, value.lstrip("/+")) or not re.fullmatch(r"(?:\w+ )?[!-~]{8,}", value):
        return False
    is_path = os.path.exists(value) or value.startswith(("/", "./", "../", "~/")) and not _BASE64.fullmatch(value)
    return not (is_path or _URL.match(value) or _WORDS.fullmatch(value) or NUMBER.fullmatch(value))


def _snake_case(name: str) -> str:
    return re.sub(r"(?<=[a-z])(?=[A-Z])|[\W\d_]+", "_", name).lower().strip("_")
