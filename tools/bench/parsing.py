"""Measure the CPU time of parsing a turn, for every family's parsers, with well-formed and degenerate turns.

`--compare N` instead parses N drawn turns of each family with vLLM's unchanged parsers and with megarl's.
"""

import argparse
import json
import random
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from megarl.data.chat.templates import CLOCK
from megarl.rollout.engines import vllm_releases
from megarl.rollout.multi_turn import parser_worker
from megarl.rollout.multi_turn.parser_messages import Parsed, ParseTurn, Setup
from megarl.rollout.multi_turn.parsing import HARMONY, QUICK_SECONDS, cpu_budget, parse_harmony

sys.path[0] = str(Path(__file__).resolve().parents[2] / "tests/support")  # our kernels.py would hide that package
from chat_templates import TEMPLATES, tokenizer_for  # noqa: E402

SCHEMA = {"type": "object", "properties": {"text": {"type": "string"}}}
TOOLS = [{"type": "function", "function": {"name": "save", "description": "Save a text.", "parameters": SCHEMA}}]
ARGUMENTS = {
    "code": 'def clip(x, top):\n    if x > top and top < 9:\n        return {"x": [x, f(top)]}\n',
    "HTML": '<li><a href="/p">item</a></li>\n',
}
THOUGHT = "<think>\nI save it.\n</think>\n\n"


def in_json(text: str, key: str = "arguments") -> str:
    return json.dumps({"name": "save", key: {"text": text}})


def in_xml(text: str) -> str:
    return f"{THOUGHT}<tool_call>\n<function=save>\n<parameter=text>\n{text}\n</parameter>\n</function>\n</tool_call>"


# The tool parser, the reasoning parser, and a turn that saves a text.
FAMILIES: dict[str, tuple[str, str | None, Callable[[str], str]]] = {
    "Qwen2.5": ("hermes", None, lambda text: f"<tool_call>\n{in_json(text)}\n</tool_call>"),
    "Qwen3": ("hermes", "qwen3", lambda text: f"{THOUGHT}<tool_call>\n{in_json(text)}\n</tool_call>"),
    "Qwen3.5": ("qwen3_coder", "qwen3", in_xml),
    "Nemotron": ("qwen3_coder", "nemotron_v3", in_xml),
    "GLM": (
        "glm45",
        "glm45",
        lambda text: f"{THOUGHT}<tool_call>save\n<arg_key>text</arg_key><arg_value>{text}</arg_value></tool_call>",
    ),
    "Gemma 4": ("gemma4", "gemma4", lambda text: f'<|tool_call>call:save{{text:<|"|>{text}<|"|>}}<tool_call|>'),
    "Mistral": ("mistral", None, lambda text: f"[TOOL_CALLS][{in_json(text)}]"),
    "Llama 3": ("llama3_json", None, lambda text: in_json(text, "parameters")),
    "pythonic": ("pythonic", None, lambda text: f"[save(text={text!r})]"),
    "gpt-oss": (
        HARMONY,
        None,
        lambda text: f" to=functions.save<|channel|>commentary json<|message|>{json.dumps({'text': text})}<|call|>",
    ),
}


def degenerate_turns(call: Callable[[str], str], size: int) -> list[str]:
    """Return turns that begin as a call does, and then repeat a part of its syntax, as a collapsed policy's do."""
    opening, _, closing = call("TEXT").partition("TEXT")
    parts = [opening.removeprefix(THOUGHT), opening[-16:], closing, call("1"), "<", "{", "[", '"', " "]
    return [(opening + part * size)[:size] for part in parts]


def make_parser() -> Callable[[str, str, float], Parsed]:
    tokenizer = tokenizer_for("".join(TEMPLATES.values()))
    server = parser_worker._Server(Setup(tokenizer, {}, CLOCK, False, False, "", []))

    def parse(family: str, text: str, seconds: float) -> Parsed:
        tool, reasoning, _ = FAMILIES[family]
        if tool != HARMONY:
            return server._parse(ParseTurn(text, TOOLS, None, seconds), tool, reasoning)
        began = time.process_time()
        return parse_harmony(text)._replace(cpu_seconds=time.process_time() - began)

    return parse


def measure(sizes: list[int]) -> None:
    parse = make_parser()

    def parse_in_budget(family: str, turn: str) -> Parsed:
        """Make the two attempts that Parser.parse makes."""
        if not (quick := parse(family, turn, QUICK_SECONDS)).is_over_budget:
            return quick
        slow = parse(family, turn, cpu_budget(turn) - QUICK_SECONDS)
        return slow._replace(cpu_seconds=quick.cpu_seconds + slow.cpu_seconds)

    print(
        "| Family | kB | code, ms | HTML, ms | slowest degenerate, ms | stopped | budget, ms |\n|---" + "|--:" * 6 + "|"
    )
    for family, (_, _, call) in FAMILIES.items():
        parse(family, call("warm"), 60)
        for size in (1000 * kilobytes for kilobytes in sizes):
            cells = []
            for unit in ARGUMENTS.values():
                text = (unit * size)[:size].strip()
                parsed = parse_in_budget(family, call(text))
                assert [json.loads(arguments) for _, arguments, *_ in parsed.calls] == [{"text": text}], family
                cells.append(f"{1000 * parsed.cpu_seconds:.0f}")
            turns = degenerate_turns(call, size)
            results = [parse_in_budget(family, turn) for turn in turns]
            cells.append(f"{1000 * max(parsed.cpu_seconds for parsed in results):.0f}")
            cells.append(f"{sum(parsed.is_over_budget for parsed in results)} of {len(turns)}")
            cells.append(f"{1000 * cpu_budget(turns[0]):.0f}")
            print(f"| {family} | {size // 1000} | {' | '.join(cells)} |", flush=True)


def drawn_turn(draw: random.Random, call: Callable[[str], str]) -> str:
    """Return up to three calls amid text. Half of the turns then have pieces removed, repeated or moved."""
    pieces = [*ARGUMENTS.values(), "<", ">", " ", "\n", "é∑", '"', "\\", "</think>", "<parameter=x>", "12", "}"]

    def words() -> str:
        return "".join(draw.choices(pieces, k=draw.randrange(6)))

    turn = "".join(draw.choice(["", words()]) + call(words()) for _ in range(draw.randrange(4)))
    turn += draw.choice(["", words()])
    for _ in range(draw.choice([0, 0, 1, 3])):
        start, stop = (draw.randint(0, len(turn)) for _ in range(2))
        turn = turn[:start] + turn[stop:]
    return turn


def compare(count: int, seed: int) -> None:
    draw = random.Random(seed)
    turns = [(family, drawn_turn(draw, call)) for family, (*_, call) in FAMILIES.items() for _ in range(count)]
    turns = [(family, turn) for family, turn in turns if FAMILIES[family][0] != HARMONY]
    parser_worker.parse_in_linear_time = lambda: None
    parse = make_parser()
    expected = [parse(family, turn, 60)[:3] for family, turn in turns]
    vllm_releases.parse_in_linear_time()
    different: list[Any] = []
    for (family, turn), result in zip(turns, expected, strict=True):
        vllm_releases._LEXED_CHARACTERS = draw.choice([1, 3, 17, 100, 2048])  # so that short turns are cut too
        if parse(family, turn, 60)[:3] != result:
            different.append([family, turn])
    with_calls = sum(bool(calls) for *_, calls in expected)
    print(json.dumps({"turns": len(turns), "with_calls": with_calls, "different": different}))


if __name__ == "__main__":
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("--kilobytes", type=int, nargs="+", default=[1, 10, 100])
    options.add_argument("--compare", type=int, metavar="N")
    options.add_argument("--seed", type=int, default=0)
    chosen = options.parse_args()
    compare(chosen.compare, chosen.seed) if chosen.compare else measure(chosen.kilobytes)
