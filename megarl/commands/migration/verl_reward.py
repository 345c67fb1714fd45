"""verl's reward function and DAPO's overlong penalty."""

import re
from pathlib import PurePosixPath

from megarl.commands.migration.common import reward_functions
from megarl.commands.migration.draft import Draft
from megarl.commands.migration.verl_keys import OVERLONG
from megarl.commands.migration.verl_releases import is_fork
from megarl.plugins.loader import FUNCTION

PATH, NAME = "reward.custom_reward_function.path", "reward.custom_reward_function.name"
BY_DATA_SOURCE = "verl.utils.reward_score:default_compute_score"


def translate_reward(draft: Draft) -> None:
    source = draft.source
    if path := source.optional(PATH, str):
        function = f"{_module(draft, path)}:{source.get(NAME, str)}"
        if not re.fullmatch(FUNCTION, function):
            key = NAME if re.fullmatch(FUNCTION, f"{function.partition(':')[0]}:name") else PATH
            source.refuse(key, "not a name that Python can import; use letters, digits and _")
        draft.set("reward.name", function, PATH, NAME)
        draft.set("reward.correct_at", None, why="scores only; for pass rates, give the score that counts as correct")
    elif is_fork(source):
        draft.set("reward.name", function := "verl_math_verify", why="Minimal-RL's reward for NuminaMath and MATH")
        draft.differences.append(
            "math-verify grades every data_source; Minimal-RL has other graders for GSM8K and AIME."
        )
    else:
        draft.set("reward.name", function := BY_DATA_SOURCE, why="verl's reward for each data_source")
        draft.steps.append(
            "A fork of verl may have its own reward and defaults: name its function in reward.name, or for Minimal-RL "
            "append version=minimal_rl."
        )
    reward_functions(draft, [function])
    is_dapo = source.choice("reward.reward_manager.name", {"naive": False, "dapo": True})
    if is_dapo and source.get(f"{OVERLONG}.enable", bool):
        _overlong(draft)


def _module(draft: Draft, path: str) -> str:
    if path.startswith("pkg://"):
        return path.removeprefix("pkg://").replace("/", ".")
    file = PurePosixPath(path.removeprefix("file://").removesuffix(".py"))
    if all(part.isidentifier() for part in file.parts):
        return ".".join(file.parts)
    draft.steps.append(f"Put the reward's folder on PYTHONPATH: {file.parent}")
    return file.name


def _overlong(draft: Draft) -> None:
    source, limit = draft.source, draft.values["rollout.max_response_tokens"]
    factor, end = f"{OVERLONG}.penalty_factor", "reward.reward_kwargs.max_resp_len"
    draft.set("recipe.overlong", "soft", f"{OVERLONG}.enable")
    draft.copy("recipe.overlong_cache_tokens", f"{OVERLONG}.len", int)
    if source.get(factor, float) != 1:
        source.refuse(factor, "megarl's penalty ends at -1; use 1")
    if source.optional(end, int) not in (None, limit):
        source.refuse(end, f"megarl's penalty ends at the response limit; use {limit}", "data.max_response_length")
