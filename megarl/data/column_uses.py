"""Which columns of a row a config uses beside those of the prompt and the ground truth."""

import ast
import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from megarl.config import Config, DataConfig, RewardConfig
from megarl.config.environment import EnvironmentConfig
from megarl.data.columns import folded
from megarl.data.problems import Problem
from megarl.plugins.loader import terms
from megarl.plugins.snapshot import files_of
from megarl.runtime.dotted_keys import flattened

_LABELS = {"id", "uid", "uuid", "unique_id", "idx", "index", "split", "source", "data_source"}  # in which copies differ
_PLACEHOLDER = re.compile(r"\{(?:row\.)?([^{}.:]+)")


def columns_with_a_use(config: Config) -> frozenset[str]:
    """Return the folded names of the columns that the teacher, the judge or the user's code names."""
    judge = config.reward.judge
    templates = f"{config.recipe.teacher_prompt or ''} {judge.prompt if judge else ''}"
    functions = [*terms(config.reward.name), *(name for _, name in config.environment.functions)]
    functions += [name for _, name in config.training_functions]
    return frozenset(map(folded, {*_PLACEHOLDER.findall(templates), *names_in_code(functions)}))


def names_in_code(functions: Iterable[str]) -> set[str]:
    """Return the parameters and the texts in the files of these `module:function`: the names that they can read."""
    names = set()
    for file in {file for function in functions for file in files_of(function)}:
        with suppress(SyntaxError, ValueError, OSError):  # importing the function reports that
            for node in ast.walk(ast.parse(file.read_bytes())):
                if isinstance(node, ast.arg):
                    names.add(node.arg)
                elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                    names.add(node.value)
    return names


class EpisodeColumns:
    """The columns from which the user's code may make different episodes of one prompt, such as a game's seed."""

    def __init__(self, data: DataConfig, reward: RewardConfig, environment: EnvironmentConfig) -> None:
        self._has_own_reward = any(":" in term for term in terms(reward.name))
        self._sets_episodes_up = environment.may_score and environment.name != "calculator"
        self._has_code = self._has_own_reward or self._sets_episodes_up or bool(environment.functions)
        self._named = names_in_code(name for _, name in environment.functions)
        self._listed = {*data.columns}
        self._prompt_key = folded(data.prompt_key)

    def of(self, problem: Problem) -> dict[str, Any] | None:
        """Return these columns of a problem's row, nested ones by their paths. None: no code of the user's sees it."""
        if not self._has_code:
            return None
        takes_any = self._sets_episodes_up or self._has_own_reward and not problem.answer
        columns = dict(problem.columns)
        for path, value in flattened(problem.row).items():
            name = path.rpartition(".")[2]
            if folded(path) in (self._prompt_key, folded(problem.answer_key)) or value == problem.text:
                continue
            if name in self._named or path in self._listed or takes_any and folded(name) not in _LABELS:
                columns[path] = value
        return columns
