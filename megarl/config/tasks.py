"""The config section `tasks`. A task has the keys in which it differs from the top-level sections."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from pydantic import Field

from megarl.config.data import DataConfig
from megarl.config.environment import EnvironmentConfig
from megarl.config.mistakes import validated
from megarl.config.reward import RewardConfig
from megarl.config.section import Section
from megarl.config.teacher import TeacherConfig
from megarl.plugins.loader import terms
from megarl.runtime.messages.terminal import collecting, report
from megarl.types import UserError

SECTIONS = ("data", "reward", "environment", "teacher")
OF_ALL_TASKS = (  # keys of `data`
    "chat_template",
    "max_prompt_tokens",
    "shuffle",
    "decontaminate",
    "validation",
    "assistant_turns",
    "sft_limits",
    "chat_rendering",
    "images",
    "image_processor",
    "image_alpha",
)
OF_ONE_REWARD = ("correct_at", "correct_term", "grade_truncated")  # a task with another reward doesn't inherit them
OF_TERMS = {"judge": "judge", "code": "code", "lenient": "math"}  # nor these keys, unless it has that term
_SECTION_TYPES: tuple[type[Section], ...] = (DataConfig, RewardConfig, EnvironmentConfig, TeacherConfig)
_TASK_KEYS = [  # as patterns
    rf"{section}\.{key}"
    for section, kind in zip(SECTIONS, _SECTION_TYPES, strict=True)
    for key in kind.model_fields
    if section != "data" or key not in OF_ALL_TASKS
]


class TaskConfig(Section):
    """One of several tasks. What it doesn't set comes from the top-level sections."""

    weight: float = Field(1.0, ge=0, description="its share of the run's prompts, relative to the others; 0: none")
    data: dict[str, Any] = Field({}, description="keys of data, such as train, eval and prompt_template")
    reward: dict[str, Any] = Field({}, description="keys of reward")
    environment: dict[str, Any] = Field({}, description="keys of environment")
    teacher: dict[str, Any] = Field({}, description="keys of teacher")
    max_response_tokens: int | None = Field(
        None, ge=1, description="length limit; at most rollout.max_response_tokens, which is the default"
    )


def with_first_data(values: Any) -> Any:
    """Return a config's plain values with a data.train, which isn't needed if every task has its own."""
    tasks, data = (values.get("tasks"), values.get("data", {})) if isinstance(values, dict) else (None, None)
    if not (tasks and isinstance(tasks, dict) and isinstance(data, dict)) or "train" in data:
        return values
    sources = []
    for name, task in tasks.items():
        own = validated(TaskConfig, task, ("tasks", str(name)))
        if own.weight and "train" not in own.data:
            raise UserError(f"tasks.{name}.data.train is required")
        sources += [own.data["train"]] if own.weight else []
    return values | {"data": data | {"train": sources[0] if sources else "none"}}


def sections_of(name: str, task: TaskConfig, top: Any) -> dict[str, Any]:
    """Return a task's whole sections. `top`: the config. Raises UserError."""
    if name == "mean" or not re.fullmatch(r"[\w-]+", name):
        raise UserError(f"tasks: {name!r} can't be the name of a task; use letters, digits, _ and -, and not mean")
    if shared := next((key for key in OF_ALL_TASKS if key in task.data), None):
        raise UserError(f"tasks.{name}.data.{shared} is the same for all tasks; set data.{shared}")
    limit = task.max_response_tokens or top.rollout.max_response_tokens
    sections = {"rollout": top.rollout.model_copy(update={"max_response_tokens": limit})}
    for key in filter(vars(task).get, SECTIONS):
        inherited, own = getattr(top, key), getattr(task, key)
        values = inherited.model_dump() if inherited else {}
        if key == "reward" and own.get("name", inherited.name) != inherited.name:
            unused = [field for field, term in OF_TERMS.items() if term not in _terms(own["name"])]
            values = {field: value for field, value in values.items() if field not in (*OF_ONE_REWARD, *unused)}
        if key == "reward" and own.get("correct_term") and inherited.correct_at is None:  # the term needs a threshold
            values.pop("correct_at", None)
        for field, value in own.items():
            is_nested = key == "reward" and isinstance(value, dict) and isinstance(values.get(field), dict)
            values[field] = values[field] | value if is_nested else value
        with naming(name):
            sections[key] = validated(type(inherited) if inherited else TeacherConfig, values, (key,))
        if inherited:  # an inherited default stays unset
            sections[key].model_fields_set.intersection_update({*own, *inherited.model_fields_set})
    if "name" not in task.reward and _uses_top_reward(top):  # so it is no mistake if this task's score replaces it
        sections["reward"] = sections.get("reward", top.reward).model_copy()
        sections["reward"].model_fields_set.difference_update({"name", "lenient"})
    return sections


def _uses_top_reward(top: Any) -> bool:
    """Return whether a task inherits the reward, and has no environment that may score."""
    environments = [task.environment for task in top.tasks.values() if "name" not in task.reward]
    return any(not top.environment.model_copy(update=keys).may_score for keys in environments)


def unused_keys(config: Any) -> list[str]:
    """Return the keys of the top-level sections that are set, but that every task overrides or doesn't inherit."""
    tasks = config.of_tasks.values()
    return [
        f"{section}.{key}"
        for section in SECTIONS
        if (top := getattr(config, section))
        for key in top.model_dump(exclude_defaults=True)
        if all(getattr(getattr(task, section), key) != getattr(top, key) for task in tasks)
        and not isinstance(getattr(top, key), Section)  # a task may take some of its keys
    ]


@contextmanager
def naming(task: str) -> Iterator[None]:
    """Name the task, unless it is a config's only one, in the findings and in a UserError of the block."""
    if not task:
        yield
        return
    try:
        with collecting() as findings:
            yield
    except UserError as error:
        raise UserError("\n".join(about(task, line) for line in str(error).splitlines())) from None
    finally:
        for finding in findings:
            report(replace(finding, message=about(task, finding.message)))


def about(task: str, line: str) -> str:
    """Return a message about a task's sections with the task's name, also in the keys that it advises setting."""
    if not task:
        return line
    facts, separator, advice = line.rpartition("; ")
    if separator:
        advice = re.sub(rf"(?<![\w./])(?=({'|'.join(_TASK_KEYS)})\b)", f"tasks.{task}.", advice)
        line = f"{facts}; {advice.replace('rollout.max_response_tokens=', f'tasks.{task}.max_response_tokens=')}"
    return f"tasks.{task}{'.' if line.startswith(tuple(f'{key}.' for key in SECTIONS)) else ': '}{line}"


def _terms(reward: Any) -> dict[str, float]:
    try:
        return terms(str(reward))
    except ValueError:  # validation names it
        return {}
