"""Where a model comes from, for its card: its base, its earlier stages, and its data and reward. Cards are published,
so local files appear by their names alone."""

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from megarl.config import Config, yaml12
from megarl.config.shipped import BUILT_IN_MODEL
from megarl.models.storage.export import CARD_TITLE, RESULTS_TITLE
from megarl.models.storage.find_checkpoint import find_checkpoint, latest_checkpoint
from megarl.models.storage.find_model import published_name
from megarl.types import UserError

Facts = dict[str, Any]
_OF_A_STAGE = ("recipe", "data", "evaluation_sets", "reward", "lora", "evaluation_problems_trained_on")


def model_name(folder: str) -> str:
    """Return a hub id with its commit, or else the folder's name; for an export, with its run's."""
    name, revision = published_name(folder)
    if revision:
        return f"{name}@{revision}"
    if Path(name).resolve() == BUILT_IN_MODEL.resolve():
        return "built-in"
    return "/".join(Path(name).parts[-2 if Path(name).name in ("hf", "adapter") else -1 :])


def inputs_of(config: Config, is_sft: bool) -> Facts:
    """Return the names of a run's data and reward; with tasks, by task."""
    facts: dict[str, Facts] = {"data": {}, "evaluation_sets": {}, "reward": {}}
    for name, task in config.trained_tasks.items():
        sources = task.data.train if isinstance(task.data.train, list) else task.data.train_shares
        facts["data"][name] = [*map(_source_name, sources)]
        if not is_sft and task.learns_from_rewards:
            reward = re.sub(r"[^\s*+]*/", "", task.reward.name)
            is_replaced = task.environment.may_replace(task.reward.name)
            facts["reward"][name] = f"the environment's score, or else {reward}" if is_replaced else reward
    for name, task in config.of_tasks.items():
        if not is_sft and task.data.eval_sets:
            facts["evaluation_sets"][name] = [evaluation_set.name for evaluation_set in task.data.eval_sets]
    return {key: of_tasks.get("", of_tasks) for key, of_tasks in facts.items()}


def _source_name(source: str) -> str:
    return Path(source).name if os.path.isabs(source) or "://" in source or os.path.exists(source) else source


def earlier_stages(config: Config) -> tuple[str, list[Facts]]:
    """Return the model that training first started from, and the stages since, from the card of the last one."""
    parent, model = Path(config.model.adapter or config.model.path), model_name(config.model.path)
    if config.run.init_from:
        with suppress(UserError):
            if resumed := latest_checkpoint(Path(config.run.dir, "checkpoints")):  # the other run may be gone by now
                facts = _block(resumed / "hf", CARD_TITLE)
                return facts.get("base_model", model), facts.get("earlier_stages", [])
            parent = find_checkpoint(Path(config.run.init_from)) / "hf"
    if not (facts := _block(parent, CARD_TITLE)):
        return model, []
    stage = {key: facts[key] for key in _OF_A_STAGE if key in facts}
    if results := _block(parent, RESULTS_TITLE):
        stage["results"] = results
    is_published = "@" in model and parent == Path(config.model.path)
    return model if is_published else str(facts.get("base_model", model)), [*facts.get("earlier_stages", []), stage]


def _block(folder: Path, title: str) -> Facts:
    """Return the YAML that follows a title of megarl's in the folder's card; nothing if there is none."""
    with suppress(OSError, ValueError, yaml12.InvalidYAML):
        card = (folder / "README.md").read_text(encoding="utf-8")
        if match := re.search(rf"^{title}$.*?^(```+)yaml\n(.*?)^\1$", card, re.DOTALL | re.MULTILINE):
            values = yaml12.load(match[2])
            return values if isinstance(values, dict) else {}
    return {}
