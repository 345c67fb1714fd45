"""Chat templates that behave as those of the published model families do, and a tokenizer for each."""

import os
import re
import sys
from functools import partial
from pathlib import Path

import pytest
from odd_tokenizers import byte_level
from tokenizers import AddedToken

_THOUGHT = (
    "{% set parts = m.content.split('</think>') %}{% set said = parts[-1] | trim %}"
    "{% set thought = m.reasoning_content or (parts[0].replace('<think>', '') | trim if parts | length > 1 else '') %}"
)
_LAST_USER = (
    "{% set at = namespace(user=0) %}"
    "{% for m in messages %}{% if m.role == 'user' %}{% set at.user = loop.index0 %}{% endif %}{% endfor %}"
)
_JSON_CALLS = (
    "{% for c in m.tool_calls or [] %}<tool_call>\n"
    "{{ {'name': c.function.name, 'arguments': c.function.arguments} | tojson }}\n</tool_call>{% endfor %}"
)
_XML_CALLS = (
    "{% for c in m.tool_calls or [] %}<tool_call>\n<function={{ c.function.name }}>\n"
    "{% for k, v in c.function.arguments.items() %}<parameter={{ k }}>\n"
    "{{ v | tojson if v is iterable and v is not string else v }}\n</parameter>\n{% endfor %}"
    "</function>\n</tool_call>{% endfor %}"
)


def _chatml(assistant, opening="", calls=_JSON_CALLS):
    return (
        _LAST_USER + "{% if tools %}<|im_start|>system\nTools: {{ tools | tojson }}<|im_end|>\n{% endif %}"
        "{% for m in messages %}{% if m.role == 'assistant' %}<|im_start|>assistant\n"
        f"{assistant}{calls}<|im_end|>\n"
        "{% elif m.role == 'tool' %}<|im_start|>user\n<tool_response>{{ m.content }}</tool_response><|im_end|>\n"
        "{% elif m.role in ('user', 'system') %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n"
        "{% endif %}{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n" + opening + "{% endif %}"
    )


TEMPLATES = {
    # has no field for reasoning; drops unknown roles
    "qwen2_5": _chatml("{{ m.content }}"),
    # keeps reasoning only behind the last user message, and always gives the last turn a think block
    "qwen3": _chatml(
        _THOUGHT + "{% if loop.index0 > at.user and (thought or loop.last) %}<think>\n{{ thought }}\n</think>\n\n"
        "{% endif %}{{ said }}",
        "{% if enable_thinking is false %}<think>\n\n</think>\n\n{% endif %}",
    ),
    # opens a think block for generation; every turn behind the last user message has one; writes calls as XML
    "qwen3_5": _chatml(
        _THOUGHT + "{% if loop.index0 > at.user %}<think>\n{{ thought }}\n</think>\n\n{% endif %}{{ said }}",
        "<think>\n{% if enable_thinking is false %}{{ '\n' }}</think>\n\n{% endif %}",
        _XML_CALLS,
    ),
    # has no end-of-turn token: the next role's token ends a turn
    "glm4_5": (
        _LAST_USER + "{% if tools %}<|system|>\nTools: {{ tools | tojson }}{% endif %}{% for m in messages %}"
        "{% if m.role == 'assistant' %}<|assistant|>\n" + _THOUGHT + "<think>"
        "{{ thought if loop.index0 > at.user else '' }}</think>{{ said }}"
        "{% for c in m.tool_calls or [] %}<tool_call>{{ c.function.name + '\n' }}"
        "{% for k, v in c.function.arguments.items() %}<arg_key>{{ k }}</arg_key>"
        "<arg_value>{{ v if v is string else v | tojson }}</arg_value>"
        "{% endfor %}</tool_call>{% endfor %}"
        "{% elif m.role == 'tool' %}<|observation|>\n{{ m.content }}"
        "{% elif m.role in ('user', 'system') %}<|{{ m.role }}|>\n{{ m.content }}{% endif %}{% endfor %}"
        "{% if add_generation_prompt %}<|assistant|>{% endif %}"
    ),
    # has channels and three end tokens; writes one call, and a result only behind a call; drops a later system message
    "gpt_oss": (
        "{% set at = namespace(tool=none) %}"
        "{% if tools %}<|start|>developer<|message|>{{ tools | tojson }}<|end|>{% endif %}{% for m in messages %}"
        "{% set is_last = loop.last and not add_generation_prompt %}"
        "{% if m.role == 'assistant' %}{% set answered = messages[-1].role == 'assistant' and not loop.last %}"
        "{% set thought = m.thinking or (m.content if m.tool_calls else '') %}"
        "{% if thought and (is_last or m.tool_calls and not answered) %}"
        "<|start|>assistant<|channel|>analysis<|message|>{{ thought }}<|end|>{% endif %}"
        "{% if m.tool_calls %}{% set at.tool = m.tool_calls[0].function.name %}"
        "<|start|>assistant to=functions.{{ at.tool }}<|channel|>commentary json<|message|>"
        "{{ m.tool_calls[0].function.arguments | tojson }}<|call|>"
        "{% else %}{% set at.tool = none %}<|start|>assistant<|channel|>final<|message|>{{ m.content }}"
        "{{ '<|return|>' if is_last else '<|end|>' }}{% endif %}"
        "{% elif m.role == 'tool' %}{% if not at.tool %}{{ raise_exception('A result needs a call.') }}{% endif %}"
        "<|start|>functions.{{ at.tool }} to=assistant<|channel|>commentary<|message|>{{ m.content | tojson }}<|end|>"
        "{% elif m.role == 'user' or loop.first %}<|start|>{{ m.role }}<|message|>{{ m.content }}<|end|>{% endif %}"
        "{% endfor %}{% if add_generation_prompt %}<|start|>assistant{% endif %}"
    ),
    # knows no tools, and insists that user and assistant alternate
    "gemma3": (
        "{% set first = 1 if messages[0].role == 'system' else 0 %}{{ bos_token }}{% for m in messages[first:] %}"
        "{% if (m.role == 'user') == loop.index is even %}{{ raise_exception('Roles must alternate.') }}{% endif %}"
        "<start_of_turn>{{ 'model' if m.role == 'assistant' else m.role }}\n"
        "{{ messages[0].content + '\n\n' if first and loop.first else '' }}{{ m.content | trim }}<end_of_turn>\n"
        "{% endfor %}{% if add_generation_prompt %}<start_of_turn>model\n{% endif %}"
    ),
    # writes every role; drops the text beside a call, and writes results as JSON
    "llama3": (
        "{{ bos_token }}{% if tools is not none %}<|header|>system\n\n{{ tools | tojson }}<|eot_id|>{% endif %}"
        "{% for m in messages %}<|header|>{{ m.role }}\n\n"
        "{% if 'tool_calls' in m %}{% set f = m.tool_calls[0].function %}"
        "{{ {'name': f.name, 'parameters': f.arguments} | tojson }}{% elif m.role == 'tool' %}{{ m.content | tojson }}"
        "{% else %}{{ m.content | trim }}{% endif %}<|eot_id|>{% endfor %}"
        "{% if add_generation_prompt %}<|header|>assistant\n\n{% endif %}"
    ),
    # writes the system message only into a prompt's last message; needs call ids of nine characters
    "mistral": (
        "{{ bos_token }}{% if tools %}[AVAILABLE_TOOLS]{{ tools | tojson }}{% endif %}{% for m in messages %}"
        "{% if m.role == 'user' %}[INST]{{ messages[0].content + '\n\n' if loop.last and messages[0].role == 'system' "
        "else '' }}{{ m.content }}[/INST]{% elif m.tool_calls %}[TOOL_CALLS]"
        "{{ m.tool_calls | map(attribute='function') | list | tojson }}</s>"
        "{% elif m.role == 'assistant' %}{{ m.content }}</s>{% elif m.role == 'tool' %}"
        "{% if m.tool_call_id | length != 9 %}{{ raise_exception('Ids have nine characters.') }}{% endif %}"
        "[TOOL_RESULTS]{{ m.tool_call_id }} {{ m.content }}[/TOOL_RESULTS]"
        "{% elif not loop.first %}{{ raise_exception('No such role.') }}{% endif %}{% endfor %}"
    ),
    # opens a think block for generation, but strips reasoning from every turn; moves system messages to the front
    "r1_distill": (
        "{{ bos_token }}{{ messages | selectattr('role', 'eq', 'system') | map(attribute='content') | join }}"
        "{% for m in messages %}{% if m.role == 'user' %}<|User|>{{ m.content }}"
        "{% elif m.role == 'assistant' %}<|Assistant|>{{ m.content.split('</think>')[-1] }}</s>{% endif %}{% endfor %}"
        "{% if add_generation_prompt %}<|Assistant|><think>\n{% endif %}"
    ),
    # as qwen3_5, but a turn without reasoning has a think block without white space
    "nemotron": _chatml(
        _THOUGHT + "<think>{{ '\n' + thought + '\n' if thought and loop.index0 > at.user else '' }}</think>{{ said }}",
        "<think>{{ '</think>' if enable_thinking is false else '\n' }}",
        _XML_CALLS,
    ),
    # writes results into the assistant's turn, by their calls' names; without thinking, a prompt has an empty channel
    "gemma4": (
        "{% macro value(v) %}{% if v is string %}<|\"|>{{ v }}<|\"|>{% elif v is mapping %}{{ '{' }}"
        "{% for k, inner in v.items() %}{{ k }}:{{ value(inner) }}{{ '' if loop.last else ',' }}{% endfor %}}"
        "{% elif v is iterable %}[{% for inner in v %}{{ value(inner) }}{{ '' if loop.last else ',' }}{% endfor %}]"
        "{% else %}{{ v | tojson }}{% endif %}{% endmacro %}"
        "{{ bos_token }}" + _LAST_USER + "{% set turn = namespace(is_open=false, calls=[]) %}"
        "{% if tools %}<|turn>system\n<|tool>{{ tools | tojson }}<tool|><turn|>\n{% endif %}"
        "{% for m in messages %}{% if m.role == 'tool' %}{% if turn.calls %}"
        "{% set names = turn.calls | selectattr('id', 'eq', m.tool_call_id) | map(attribute='function.name') | list %}"
        "<|tool_response>response:{{ names[0] or 'unknown' }}{value:{{ m.content }}}<tool_response|>{% endif %}"
        "{% else %}{% if turn.is_open and m.role != 'assistant' %}<turn|>\n{% endif %}"
        "{% if not turn.is_open or m.role != 'assistant' %}<|turn>{{ m.role | replace('assistant', 'model') }}\n"
        "{% endif %}{% if m.reasoning_content and loop.index0 > at.user %}"
        "<|channel>thought\n{{ m.reasoning_content }}\n<channel|>{% endif %}"
        "{% set turn.calls = m.tool_calls or [] %}{% set turn.is_open = turn.calls | length > 0 %}"
        "{% for c in turn.calls %}<|tool_call>call:{{ c.function.name }}{{ value(c.function.arguments) }}"
        "<tool_call|>"
        "{% endfor %}{% if not turn.calls %}{{ m.content.split('<channel|>')[-1] }}<turn|>\n"
        "{% elif loop.last %}{{ m.content }}<|tool_response>{% endif %}{% endif %}{% endfor %}"
        "{% if add_generation_prompt and not turn.is_open %}<|turn>model\n"
        "{% if not enable_thinking %}<|channel>thought\n<channel|>{% endif %}"
        "{% elif add_generation_prompt and enable_thinking %}<|channel>thought\n{% endif %}"
    ),
}
FAMILIES = tuple(TEMPLATES)
CONTROL = re.compile(r"<[|｜][\w▁]+[|｜]>|<\w+_of_turn>|\[/?[A-Z_]{4,}\]|<\|\w+>|<\w+\|>|<\|\"\|>")
EMPTY_CHANNEL = "<|channel>thought\n<channel|>"  # Gemma 4 has it in a prompt without thinking, and in no other turn
TAGS = ("<think>", "</think>", "<tool_call>", "</tool_call>")  # tokens of their own, but not special ones
IN_TRL = Path(sys.prefix, "trl/trl/chat_templates")  # `make trl` installs it
TRL_NAMES = {name: name for name in ("qwen2_5", "qwen3", "gemma3")}
TRL_NAMES |= {"qwen3_5": "qwen3_5_think", "glm4_5": "glm4moe", "gpt_oss": "gptoss", "llama3": "llama3_1"}
TRL_NAMES |= {"r1_distill": "deepseek_r1_distill", "gemma4": "gemma4_v10", "nemotron": "nemotron_3_nano"}
ALIKE = {  # further templates of TRL's that behave as a family's
    "gemma4": ("gemma4_v5",),  # of E2B and E4B
    "nemotron": ("nemotron_3_super", "nemotron_3_ultra", "nemotron_3_5_lightning"),
    "qwen2_5": ("qwen3_vl",),
}


def tokenizer_for(template):
    """A token a byte, and one for each of the template's control tokens."""
    control = ["<pad>", "<s>", "</s>", "<|python_tag|>", "<|user|>", "<|system|>", *CONTROL.findall(template)]
    tokenizer = byte_level(template, special=tuple(dict.fromkeys(control)))
    tokenizer.add_tokens([AddedToken(tag, normalized=False) for tag in TAGS])
    return tokenizer


def families(*names):
    """Return a test's parameters (family, tokenizer maker): our template, and as a `full` test the published one.

    That is FAMILY.jinja in the folder that MEGARL_CHAT_TEMPLATES names, else TRL's copy. TRL's of Mistral has no tools.
    """

    def published(name):
        file = Path(os.environ.get("MEGARL_CHAT_TEMPLATES", "")) / f"{name}.jinja"
        if not file.is_file() and name != "mistral":
            file = IN_TRL / f"{TRL_NAMES.get(name, name)}.jinja"
        if not file.is_file():
            pytest.skip(f"neither MEGARL_CHAT_TEMPLATES nor TRL has {file.name}")
        return tokenizer_for(file.read_text(encoding="utf-8"))

    cases = []
    for name in names or FAMILIES:
        cases.append(pytest.param(name, lambda name=name: tokenizer_for(TEMPLATES[name]), id=name))
        for file in (name, *ALIKE.get(name, ())):
            cases.append(pytest.param(name, partial(published, file), id=f"published {file}", marks=pytest.mark.full))
    return pytest.mark.parametrize(("family", "make"), cases)
