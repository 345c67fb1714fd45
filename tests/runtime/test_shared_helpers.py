"""The helpers that messages, configs and records share."""

from megarl.runtime.dotted_keys import flattened
from megarl.runtime.messages.error_text import first_line, typed_line
from megarl.runtime.storage.json_lines import intact_records


def test_an_errors_line_has_no_key(monkeypatch):
    monkeypatch.setenv("JUDGE_API_KEY", "k7Qx92LmPz41")
    error = RuntimeError("\nrefused k7Qx92LmPz41\nTraceback")
    assert (first_line(error), typed_line(error)) == ("refused ***", "RuntimeError: refused ***")


def test_an_error_without_a_message_is_named_once():
    assert first_line(TimeoutError()) == typed_line(TimeoutError()) == "TimeoutError"


def test_only_sections_are_flattened():
    values = {"run": {"seed": 1, "arguments": {}}, "data": {"train": {"a.jsonl": 2}}}
    assert flattened(values) == {"run.seed": 1, "run.arguments": {}, "data.train.a.jsonl": 2}
    assert flattened(values, lambda key, _: key != "data.train") == {"run.seed": 1, "data.train": {"a.jsonl": 2}}


def test_damaged_lines_are_left_out():
    lines = [b'{"step": 1}', b"", b"\xff", b"[]", b"{}", b'{"step": Infinity}', b"[" * 10**6, b'{"step": 2}', b'{"st']
    assert intact_records(lines, lambda row: int(row["step"])) == [1, 2]
