"""Tool schemas by transformers' `get_json_schema`, for functions in a process that has no transformers.

The worker describes a function without any class of the user's; the trainer makes the schema of a function like it.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

from megarl.plugins.loader import Unusable
from megarl.runtime.messages.error_text import first_line
from megarl.types import UserError

SCALARS = (int, float, str, bool, NoneType)
CONTAINERS = (list, tuple, dict)
FIX = "give the tool type hints, and a docstring whose `Args:` section describes each argument"


@dataclass(frozen=True)
class Signature:
    setting: str  # the key and value that name the function, for messages
    name: str
    docstring: str
    required: dict[str, bool]  # of each parameter
    hints: dict[str, Any]  # of the parameters and of "return"


def signature_of(setting: str, function: Callable[..., Any]) -> Signature:
    """Raises Unusable for what can't be called with the arguments of a tool call, or has unsupported types."""
    if inspect.isclass(function):
        raise Unusable(f"{setting} is a class; name it in environment.factory")
    if not hasattr(function, "__name__"):
        raise Unusable(f"{setting} has no name or signature of its own; wrap it in a function")
    try:
        parameters, hints = inspect.signature(function).parameters.values(), get_type_hints(function)
        hints = {name: _portable(hint) for name, hint in hints.items()}
    except (NameError, TypeError, ValueError, AttributeError, SyntaxError) as error:
        raise Unusable(f"{setting}: {function.__name__} has an unusable type hint: {first_line(error)}") from None
    if odd := [p for p in parameters if p.kind not in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)]:
        raise Unusable(
            f"{setting}: {function.__name__} is called with keyword arguments; replace {odd[0].name} by named "
            "parameters"
        )
    required = {p.name: p.default is p.empty for p in parameters}
    return Signature(setting, function.__name__, inspect.getdoc(function) or "", required, hints)


def _portable(hint: Any) -> Any:
    """Return a hint with the same schema that names only Python's own types."""
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is None:
        return hint if hint in (*SCALARS, *CONTAINERS, Any, ...) else object
    if origin is Literal and all(type(value) in SCALARS for value in arguments):
        return hint
    if origin in (Union, UnionType):
        return Union[tuple(map(_portable, arguments))]  # noqa: UP007
    if origin in CONTAINERS:
        return origin[tuple(map(_portable, arguments))] if arguments else origin
    raise TypeError(f"{hint} has no JSON schema; use int, float, str, bool, list, dict, Literal or a union of them")


def schema_of(signature: Signature) -> dict[str, Any]:
    """In the trainer. Raises UserError if transformers can make no schema."""
    from transformers.utils import DocstringParsingException, TypeHintParsingException, get_json_schema

    def function() -> None: ...

    empty, kind = inspect.Parameter.empty, inspect.Parameter.KEYWORD_ONLY
    parameters = [
        inspect.Parameter(name, kind, default=empty if required else None, annotation=signature.hints.get(name, empty))
        for name, required in signature.required.items()
    ]
    function.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    function.__name__, function.__annotations__ = signature.name, signature.hints
    function.__doc__ = signature.docstring and f"\n{signature.docstring}"  # so it isn't dedented a second time
    try:
        return get_json_schema(function)
    except (DocstringParsingException, TypeHintParsingException) as error:
        raise UserError(f"{signature.setting}: {first_line(error).rstrip('!.')}; {FIX}") from None
    except ValueError:
        raise UserError(
            f'{signature.setting}: write the choices of {signature.name} as (choices: ["a", "b"])'
        ) from None
