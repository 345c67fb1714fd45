"""TRL's reward_funcs and reward_weights, as a sum of functions."""

import math
import re

from megarl.commands.migration.common import reward_functions
from megarl.commands.migration.draft import Draft
from megarl.plugins.loader import FUNCTION

OPEN_R1 = {name: f"open_r1.rewards:{name}_reward" for name in ("accuracy", "format", "tag_count", "reasoning_steps")}
NAMED = OPEN_R1 | {
    name: f"trl.rewards:{name}" for name in ("accuracy_reward", "reasoning_accuracy_reward", "think_format_reward")
}
VERDICTS = [function for name, function in NAMED.items() if "accuracy" in name]


def translate_reward(draft: Draft) -> list[str]:
    """Set the section `reward`, and return its functions."""
    source = draft.source
    names = source.either("reward_funcs", str, list) or []
    names = [names] if isinstance(names, str) else [*map(str, names)]
    functions = [NAMED.get(name) or ":".join(name.rsplit(".", 1)) for name in names]
    if wrong := [name for name, function in zip(names, functions, strict=True) if not re.fullmatch(FUNCTION, function)]:
        source.refuse("reward_funcs", f"{wrong[0]} is not translated; wrap it, and name it as MODULE.FUNCTION")
    if not functions:
        source.refuse("reward_funcs", "is required; append reward_funcs=[MODULE.FUNCTION]")
    weights = source.optional("reward_weights", list) or [1] * len(functions)
    if len(weights) != len(functions) or not all(type(x) in (int, float) and abs(x) < math.inf for x in weights):
        source.refuse("reward_weights", "expected a number for each of reward_funcs", "reward_funcs")
        weights = [1] * len(functions)
    terms = [
        f"{'-' if weight < 0 else '+'} {f'{abs(weight)} * ' * (abs(weight) != 1)}{function}"
        for weight, function in zip(weights, functions, strict=True)
    ]
    draft.set("reward.name", " ".join(terms).removeprefix("+ "), "reward_funcs", "reward_weights")
    if verdict := next((function for function in functions if function in VERDICTS), None):
        draft.set("reward.correct_term", verdict, why="decides what counts as correct in pass rates")
    else:
        draft.set("reward.correct_at", None, why="scores only; for pass rates, set this and reward.correct_term")
    reward_functions(draft, functions)
    return functions
