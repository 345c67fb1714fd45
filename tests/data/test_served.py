"""data.chat_rendering. tests/environments/test_against_vllm.py compares with vLLM itself."""

import re

import pytest
from chat_templates import TEMPLATES, tokenizer_for

from megarl.config import dump_config, load_config
from megarl.data.templates import QUESTION, render

TOOLS = [{"type": "function", "function": {"name": "look", "return": {"type": "string"}}}]
CALLED = {"role": "assistant", "content": "", "tool_calls": [{"name": "look"}]}


@pytest.mark.parametrize("is_resumed", [False, True])
def test_tools_and_results_read_as_served_unless_the_run_began_without_that(tmp_path, is_resumed):
    file = tmp_path / "mine.yaml"
    file.write_text(
        f"model: {{path: built-in}}\ndata: {{train: arithmetic, chat_template: true}}\nrun: {{dir: {tmp_path}}}"
    )
    if is_resumed:
        recorded = dump_config(load_config(file)).replace("  chat_rendering: vllm\n", "")
        recorded = re.sub(r"format_version: \d+", "format_version: 3", recorded)
        for name, content in {"config.yaml": recorded, "versions.json": '{"megarl": "1"}', "metrics.jsonl": ""}.items():
            (tmp_path / name).write_text(content)
        assert load_config(file) == load_config(tmp_path / "config.yaml")
    chat = [QUESTION, *(turn for text in ('"a"', "a") for turn in (CALLED, {"role": "tool", "content": text}))]
    text = render(load_config(file).data, tokenizer_for(TEMPLATES["gpt_oss"]), chat, tools=TOOLS)
    results = [part.split("<|message|>")[1].split("<|end|>")[0] for part in text.split("to=assistant")[1:]]
    assert results == ([r'"\"a\""', '"a"'] if is_resumed else ['"a"', "a"]) and ('"return"' in text) == is_resumed
