"""What the parameters of a reward in megarl's convention ask for: the prompt, the response or the ground truth."""

from __future__ import annotations

import re
from collections.abc import Mapping
from inspect import Parameter

PROMPT, RESPONSE, GROUND_TRUTH = "the prompt", "the response", "the ground truth"
_NAMES = {
    PROMPT: "prompt|question|problem|instruction",
    RESPONSE: "response|completion|generation|generated|prediction|pred|reply|output",
    GROUND_TRUTH: "(correct_|expected_|gold_|reference_|true_)?answer|(ground_)?truth|gt|gold|expected|reference|label"
    "|target|solution",
}


def role_of(name: str) -> str | None:
    """Return what a parameter's name says that it is, as in `prompt`, `model_output` or `answer_text`."""
    word = re.sub(r"^_?(user|model|policy|llm)_|^_|_(text|str)$", "", name.lower())
    return next((role for role, words in _NAMES.items() if re.fullmatch(words, word)), None)


def named_roles(parameters: Mapping[str, Parameter]) -> dict[str, str]:
    """Return parameter -> role, if a signature names the prompt and the response, and (response, ground truth) by
    position would contradict it. For any other signature the result is empty."""
    roles = {name: role_of(name) for name in parameters}
    if len(roles) < 2:
        return {}
    first, second, *_ = roles
    if first in ("query", "input", "input_text", "messages") and "output" not in roles:  # else a policy's SQL, say
        roles[first] = PROMPT
    if [*roles.values()].count(RESPONSE) != 1 or PROMPT not in roles.values() or not roles[first]:
        return {}
    if PROMPT not in (roles[first], roles[second]) and roles[second] != RESPONSE:
        return {}
    settings = {name for name in [*parameters][2:] if _is_setting(parameters[name]) and roles[name] != RESPONSE}
    return {name: role for name, role in roles.items() if role and name not in settings}


def _is_setting(parameter: Parameter) -> bool:
    """Return whether a parameter has a value of its own, as `target=100` has."""
    default = parameter.default
    return not (default is parameter.empty or default is None or isinstance(default, str) and not default)
