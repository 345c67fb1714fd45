"""Where `vllm serve` gives a model another prompt than its chat template writes: data.chat_rendering=vllm.

This is for rows and for an environment's own messages, which are rendered where vLLM can't be imported.
"""

import json
import re
from collections.abc import Sequence
from functools import cache, lru_cache
from typing import Any

from megarl.data.chat.conversations import Turn

DEVELOPER = re.compile(r"<\|start\|>developer<\|message\|># (?:Instructions|Tools).*?<\|end\|>(?=<\|start\|>|\Z)", re.S)
QUOTED_RESULT = " to=assistant<|channel|>commentary<|message|>{}<|end|>"
RESULT = "<|channel|>commentary to=assistant<|message|>{}<|end|>"


def is_harmony(tokenizer: Any) -> bool:
    """Return whether the template writes gpt-oss's format."""
    return "<|channel|>" in str(tokenizer.chat_template)


def served_tool(tool: dict[str, Any]) -> dict[str, Any]:
    """Return a tool with the keys of vLLM's protocol, in their order. transformers' `return` is not among them."""
    function = tool.get("function", tool)
    if not isinstance(function, dict):
        return tool
    optional = [key for key in ("strict", "defer_loading") if function.get(key) is not None]
    keys = ("name", "description", "parameters", *optional)
    return {"type": "function", "function": {key: function.get(key) for key in keys}}


def in_harmony(text: str, chat: Sequence[Turn], tools: Sequence[dict[str, Any]]) -> str:
    """Return what gpt-oss's template has written of a chat as the Harmony library writes it, which vLLM uses.

    The template quotes tool results as JSON, and lays out their headers, instructions and schemas in its own way.
    """
    done: list[str] = []
    for result in (turn["content"] for turn in chat if turn["role"] == "tool" and isinstance(turn["content"], str)):
        before, found, behind = text.partition(QUOTED_RESULT.format(json.dumps(result, ensure_ascii=False)))
        if found:
            done, text = [*done, before, RESULT.format(result)], behind
    instructions = chat[0]["content"] if chat[0]["role"] in ("system", "developer") else ""
    text = "".join([*done, text])
    if not (instructions or tools):
        return text
    return DEVELOPER.sub(lambda _: _developer_message(instructions, json.dumps(tools)), text, count=1)


@lru_cache(maxsize=256)
def _developer_message(instructions: str, tools: str) -> str:
    from openai_harmony import DeveloperContent, Message, Role, ToolDescription

    content = DeveloperContent(instructions=instructions or None)
    if functions := [tool["function"] for tool in json.loads(tools)]:
        described = [ToolDescription.new(one["name"], one["description"] or "", one["parameters"]) for one in functions]
        content = content.with_function_tools(described)
    return str(_encoding().decode(_encoding().render(Message.from_role_and_content(Role.DEVELOPER, content))))


@cache
def _encoding() -> Any:
    from openai_harmony import HarmonyEncodingName, load_harmony_encoding  # vLLM's build has the vocabulary inside

    return load_harmony_encoding(HarmonyEncodingName.HARMONY_GPT_OSS)
