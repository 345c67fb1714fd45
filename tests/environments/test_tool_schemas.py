"""A tool's schema is what transformers makes of the function, though only a description reaches the trainer."""

import pickle
from typing import Annotated, Any, Literal, Optional

import pytest
from transformers.utils import get_json_schema

from megarl.environments.tools.signatures import schema_of, signature_of
from megarl.plugins.loader import Unusable
from megarl.types import UserError


def test_schemas_equal_those_of_transformers():
    class Own:  # which can't be pickled
        def method(self, point: tuple[int, float], level: Literal[1, "top"] = 1) -> list[str]:
            """
            Move.
                Indented.

            Args:
                point: Where,
                    in metres.
                level: How high.

            Returns:
                The route.
            """

    async def mixed(
        a: int | str,
        b: dict[str, list[Own]],
        c: Annotated[float, Own],
        *,
        d: Optional[Own] = None,  # noqa: UP045
        e: Any = 0,
        f: list[int] | bool | None = None,
        drink: str = "tea",
    ) -> None:
        """Mix.

        Args:
            a: A.
            b: B.
            c: C.
            d: D.
            e: E.
            f: F.
            drink: What to drink (choices: ["tea", "water"])
        """

    def nothing():
        """Wait."""

    for function in (Own().method, mixed, nothing):
        sent = pickle.loads(pickle.dumps(signature_of("key", function)))
        assert repr(schema_of(sent)) == repr(get_json_schema(function))  # the order of keys is in the prompt, too


@pytest.mark.parametrize(
    ("code", "words"),
    [
        ("def f(a: int): pass", "has no docstring"),
        ("def f(a): 'Do.'", "Argument a is missing a type hint"),
        ("def f(a: int): 'Do.'", "no description for the argument 'a'"),
        ("def f(a: 'Missing'): 'Do.'", "name 'Missing' is not defined"),
        ("def f(a: set[int]): 'Do.'", "set[int] has no JSON schema"),
        ("def f(*a: int): 'Do.'", "is called with keyword arguments"),
        ("def f(a: str): 'Do.\\nArgs:\\n a: A (choices: x, y)'", "write the choices"),
        ("class f: pass", "name it in environment.factory"),
        ("import functools; f = functools.partial(print)", "wrap it in a function"),
    ],
)
def test_a_function_without_a_schema_is_refused(code, words):
    exec(code, defined := {})
    with pytest.raises((UserError, Unusable)) as refused:
        schema_of(signature_of("environment.tools=m:f", defined["f"]))
    assert str(refused.value).startswith("environment.tools=m:f") and words in str(refused.value)
