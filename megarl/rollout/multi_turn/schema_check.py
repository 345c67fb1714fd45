"""Refuse a JSON schema that xgrammar parses but can't compile, which would otherwise fail only in an engine."""

import json
from collections.abc import Iterator
from functools import cache, lru_cache
from typing import Any

import xgrammar


def check_schemas(schema: Any, structural_tag: str | None) -> None:
    """Raise ValueError if xgrammar can't compile the schema, or one in the structural tag. Both may be None."""
    for candidate in (schema, *_schemas_in(json.loads(structural_tag or "null"))):
        if isinstance(candidate, dict) and not _compiles(json.dumps(candidate)):
            raise ValueError(
                "xgrammar can't compile this JSON schema; if a pattern repeats something more than 128 times, as in "
                "{1,200}, use + or maxLength instead"
            )


def _schemas_in(part: Any) -> Iterator[Any]:
    if isinstance(part, dict) and part.get("type") == "json_schema":
        yield part.get("json_schema")
    elif isinstance(part, dict | list):
        for child in part.values() if isinstance(part, dict) else part:
            yield from _schemas_in(child)


@lru_cache(1024)
def _compiles(schema: str) -> bool:
    if '"pattern"' not in schema:  # only patterns are known to fail, and a large schema is slow to compile
        return True
    try:
        _compiler().compile_json_schema(schema)
    except RuntimeError:
        return False
    return True


@cache
def _compiler() -> xgrammar.GrammarCompiler:
    """Return a compiler for a vocabulary of single characters, which takes milliseconds."""
    return xgrammar.GrammarCompiler(xgrammar.TokenizerInfo([bytes([code]) for code in range(1, 128)]), max_threads=1)
