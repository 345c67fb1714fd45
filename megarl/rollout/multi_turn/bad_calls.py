"""Count the tool calls that a turn has begun and its parser has not returned.

Some parsers leave such a call in the content and others drop it, so this reads the text that the policy wrote.
"""

import re

from megarl.data.chat.templates import TOOL_NAME
from megarl.rewards.reasoning import after_reasoning
from megarl.rollout.multi_turn.parser_messages import Parsed

OPENINGS = ("<tool_call>", "<function=", "[TOOL_CALLS]", "<|python_tag|>")  # models also use others than their template
TAG = re.compile(r"<[^<>/\s]+>|\[[A-Z_]+\]")
BARE = {"{": r'\s*\{\s*"(?:name|type)"\s*:.*"(?:parameters|arguments)"', "[": r"\s*\[\w+\("}  # JSON and Python calls


def count_bad_calls(text: str, parsed: Parsed, example: str) -> int:
    """`example`: a call as the chat template writes it, from `probe_call`."""
    opening = after_reasoning(example).partition(TOOL_NAME)[0].strip()
    said = text.replace(parsed.reasoning, "", 1) if parsed.reasoning else after_reasoning(text)
    arguments = "".join(call[1] for call in parsed.calls)
    begun = [said.count(tag) - arguments.count(tag) for tag in (*OPENINGS, *TAG.findall(opening))]
    if opening[:1] in BARE and not TAG.search(opening):
        begun.append(bool(re.match(BARE[opening[0]], after_reasoning(said), re.DOTALL)))
    return max(0, max(begun) - len(parsed.calls))


def count_bad_harmony_calls(text: str, parsed: Parsed) -> int:
    headers = (message.partition("<|message|>")[0] for message in text.split("<|start|>"))
    return max(0, sum(bool(re.search(r"\bto=(?!assistant\b)", header)) for header in headers) - len(parsed.calls))
