"""Settings that follow in the same way from verl's and TRL's."""

import re
from collections.abc import Callable, Sequence
from typing import Any

from megarl.commands.migration.draft import Draft
from megarl.config import LoraConfig

LARGE_PACKAGES = ("verl", "trl", "open_r1")  # they import torch
DECAY = "Weight decay also applies to norms and biases."
WARM_UP = "Warm-up starts at lr / warmup_steps, not at 0."
LONG_PROMPTS = "Prompts above data.max_prompt_tokens are dropped, not truncated."
ENDS = "A response also ends at the chat template's end of turn, which a base model may not list as a stop token."
TRACKERS = {"wandb": "run.wandb_project", "mlflow": "run.mlflow_experiment"}
VISION_MODEL = re.compile(r"(?:[-_.]|smol)vlm?(?![a-z])[^/]*/?$", re.IGNORECASE)
# (data.train, the column or None for the usual ones) -> whether the rows have images; None: they aren't here.
ImageFinder = Callable[[Any, str | None], bool | None]


def unread(files: Any, column: str | None) -> None:
    """An ImageFinder that reads nothing."""


def periodically(draft: Draft, action: str, every: int | None, *origins: str, why: str = "") -> None:
    """Set run.ACTION_every; for None, to the steps of an epoch."""
    if every is None:
        draft.set("run.every_epoch", [*draft.values.get("run.every_epoch", []), action], why="the strategy epoch")
    else:
        draft.set(f"run.{action}_every", every, *origins, why=why)


def checkpoints(draft: Draft, every: int | None, origin: str, limit: str) -> None:
    """Save `every` so many steps (0: never; None: each epoch). Both trainers keep all, unless `limit` is set."""
    periodically(draft, "checkpoint", every, origin)
    kept = draft.source.hint(limit, int) or 0
    if kept > 0:
        draft.set("run.keep_checkpoints", kept, limit)
    if every != 0 and kept > 1:
        draft.set("run.checkpoint_minutes", 0, why="checkpoints by time would displace those")
    elif every != 0 and kept < 1:
        periodically(draft, "keep", every, origin, why=f"without {limit}, all are kept")


def trackers(draft: Draft, key: str, logs_responses: bool) -> None:
    """Say how to keep the job's trackers. They aren't turned on, since they need an account or a server."""
    named = str(draft.source.peek(key)).lower()
    keys = [own for name, own in TRACKERS.items() if name in named]
    if keys:
        settings = " and ".join([*keys, *["run.upload_samples=true"] * logs_responses])
        draft.steps.append(f"To log as {key} does, set {settings}.")


def reward_functions(draft: Draft, functions: list[str]) -> None:
    """Set what functions need that were written for the other trainer."""
    draft.set("reward.grade_truncated", True, why="the reward scores truncated responses too")
    if packages := sorted({name.partition(":")[0].partition(".")[0] for name in functions} & {*LARGE_PACKAGES}):
        names = " and ".join(packages)
        draft.set("reward.python", None, why=f"an interpreter that has {names}; null: megarl's")
        draft.set("reward.memory_mib", 16384, why=f"memory to import {names}")
        draft.steps.append(f"Set reward.python to an interpreter that has {names}.")


def sampling(draft: Draft, section: str, temperature: str, top_p: str, top_k: str) -> None:
    """Set the sampling of `rollout` or `eval` from these keys."""
    draft.copy(f"{section}.temperature", temperature, float)
    nucleus = draft.copy(f"{section}.top_p", top_p, float)
    draft.set(f"{section}.top_k", most := max(draft.source.optional(top_k, int) or 0, 0), top_k)
    if section == "rollout" and (nucleus < 1 or most):
        why = "log-probs are not renormalised, as in the source; rollout.sampling_mask would remove that bias"
        draft.set("rollout.allow_truncated_sampling", True, why=why)


def keep_copies(draft: Draft) -> None:
    if draft.values.get("data.eval"):
        draft.set("data.decontaminate", False, why="copies of evaluation problems are trained on, as in the source")


def chat_template(draft: Draft, kwargs: str) -> None:
    draft.set("data.chat_template", True)
    draft.differences.append(ENDS)
    if values := draft.source.below(kwargs):
        draft.set("data.chat_template_kwargs", values, why=kwargs)


def lora(draft: Draft, rank: str, alpha: str, targets: str, usual: list[str], further: Sequence[str] = ()) -> None:
    source = draft.source
    layers = source.either(targets, str, list) or usual
    values = {"rank": source.count(rank), "alpha": source.get(alpha, float)}
    layers = [layers] if isinstance(layers, str) else layers
    if further and layers == ["all-linear"]:
        layers = LoraConfig().targets
    draft.set("learner.lora", values | {"targets": [*layers, *further]}, rank, alpha, targets)
    draft.differences.append("LoRA's A has megarl's initialization, and the parts of a fused layer share one A.")
    draft.differences.append(
        "Routers and a vision encoder get no adapters, and routed experts only with the target experts."
    )


def images(draft: Draft, find: ImageFinder, column: str | None = None) -> None:
    """Set data.images by the rows, if they can be read here; else if the job names their `column` or a vision model."""
    found = find(draft.values["data.train"], column)
    if (
        found is None
        and not column
        and not VISION_MODEL.search(draft.values.get("model.base", draft.values["model.path"]))
    ):
        draft.steps.append("If the rows have images, set data.images=true; the vision encoder stays frozen.")
    elif found is not False:
        why = "the rows have images" if found else "the job names a column of images or a vision model"
        draft.set("data.images", True, why=why)
        if column:
            draft.set("data.image_key", column, "data.image_key")
        draft.differences.append("The vision encoder and its projection are frozen. Videos and audio are not read.")
        draft.differences.append("Only the model's processor resizes an image, and transparent pixels lie on white.")


def engines(draft: Draft, tensor_parallel: str) -> None:
    draft.set("rollout.engines", "auto", why="as many as the GPUs hold")
    if tensor_parallel in draft.source.settings and (size := draft.source.hint(tensor_parallel, int)):
        draft.set("rollout.tensor_parallel_size", size, tensor_parallel)
