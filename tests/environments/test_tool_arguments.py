"""Random arguments of nested types, written by each family's template, reach the tool unchanged, or their type hint is
reported as ambiguous. What `vllm serve` would change is reported too."""

import asyncio
import json
import random
from contextlib import closing
from types import NoneType
from typing import Any, Literal, Union, get_args, get_origin

import pytest
from chat_templates import families
from scripted_episodes import config_in

from megarl.data.chat.templates import TOOL_NAME
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.data.chat.turn_frame import written_call
from megarl.environments.tools.signatures import Signature, schema_of
from megarl.rollout.decoding import Reader
from megarl.rollout.multi_turn.argument_trials import changed_values, warnings_of
from megarl.rollout.multi_turn.argument_values import typed_arguments
from megarl.rollout.multi_turn.parsing import Parser

pytestmark = pytest.mark.processes

TEXTS = [
    "word",
    "0123",
    "7",
    "1_10",
    "false",
    "null",
    "None",
    "1e3",
    "a, b: {c}",
    "two\nlines",
    " padded ",
    "",
    "é\"'",
    "[1]",
]
VALUES = {str: TEXTS, int: [0, -7, 10**20], float: [0.5, -1e-5, 2.0], bool: [False, True], NoneType: [None]}
FIXED = (int, str, bool, float, list[int], list[str], dict, dict[str, int], tuple[int, bool], str | int, int | None)


def random_hint(rng, depth=0):
    scalars = [str, int, float, bool, Literal["1", "a"], Any]
    if depth == 2 or rng.random() < 0.3:
        return rng.choice(scalars)
    first, second = random_hint(rng, depth + 1), random_hint(rng, depth + 1)
    return rng.choice([list[first], dict[str, first], tuple[first, second], first | None, Union[first, second], list])  # noqa: UP007


def random_value(rng, hint):
    origin, arguments = get_origin(hint), get_args(hint)
    if hint in VALUES:
        return rng.choice(VALUES[hint])
    if origin is None:
        return random_value(rng, {list: list[Any], dict: dict[str, Any]}.get(hint) or rng.choice([*VALUES]))
    if origin is Literal:
        return rng.choice(arguments)
    if origin is Union:
        return random_value(rng, rng.choice(arguments))
    if origin is dict:
        return {key: random_value(rng, arguments[1]) for key in ("a", "b c", "7")[: rng.randint(0, 3)]}
    return [random_value(rng, inner) for inner in (arguments if origin is tuple else arguments * rng.randint(0, 3))]


def tool_of(hint):
    return schema_of(Signature("", TOOL_NAME, "A tool.\n\nArgs:\n    x: A value.", {"x": True}, {"x": hint}))


def is_same(left, right):
    return json.dumps(left, sort_keys=True) == json.dumps(right, sort_keys=True)


@pytest.mark.full
@families("qwen2_5", "qwen3_5", "nemotron", "glm4_5", "gemma4", "llama3", "mistral", "gpt_oss")
def test_arguments_arrive_unchanged_or_are_reported(family, make, tmp_path):
    make().save_pretrained(tmp_path / family)
    (tmp_path / family / "config.json").write_text('{"model_type": "llama"}')
    config, rng = config_in(tmp_path, {}, family=family), random.Random(0)
    reader = Reader(config, load_tokenizer(config.model.path))
    writes_json = family not in ("qwen3_5", "nemotron", "glm4_5", "gemma4")

    async def read(value, tool, as_served):
        call = written_call(config.data, reader.tokenizer, {"x": value})
        text = reader.text_of(reader.tokenizer(call, add_special_tokens=False)["input_ids"])
        ((_, arguments, *_),) = (await parser.parse(text, [tool], as_served=as_served)).calls
        return json.loads(arguments)["x"]

    async def check(hint):
        changes = await changed_values(config.data, reader, parser, [tool := tool_of(hint)])
        is_ambiguous = any(not change.is_only_served for change in changes)
        assert not (is_ambiguous and (writes_json or family == "gemma4")), changes
        for value in (random_value(rng, hint) for _ in range(8)):
            assert is_ambiguous or is_same(await read(value, tool, False), value), (hint, value)
            if not changes and "2.0" not in str(value):  # vLLM gives the equal 2
                assert await read(value, tool, True) == value, (hint, value)
        return [*warnings_of(changes)]

    async def check_all():
        return {hint: await check(hint) for hint in (*FIXED, *(random_hint(rng) for _ in range(40)))}

    with closing(Parser(config, reader)) as parser:
        warnings = asyncio.run(check_all())
    assert not any(warnings[hint] for hint in FIXED[:6])
    if family == "gemma4":
        assert warnings[dict][0].startswith(f"vllm serve would give {TOOL_NAME}(x) other values than training does: ")
    elif not writes_json:
        assert "is ambiguous" in warnings[str | int][0] and "'7' arrives as 7; use one type" in warnings[str | int][0]


def test_a_text_stays_a_text_unless_a_template_writes_another_allowed_value_like_that():
    model = {"type": "object", "properties": {"n": {"type": "integer"}}}
    schema = {
        "$defs": {"Model": model},
        "additionalProperties": {"anyOf": [{"$ref": "#/$defs/Model"}, {"type": ["string", "number"]}]},
    }
    texts = {"a": "0123", "b": "1_10", "c": "1.5", "d": '{"n": 1}', "e": "true", "f": "NaN"}
    typed = json.loads(typed_arguments(json.dumps(texts), schema, "qwen3_coder", coerce=None))
    assert typed == texts | {"c": 1.5, "d": {"n": 1}}
