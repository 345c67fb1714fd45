"""From a file of verl or TRL to the text of a valid config."""

import re
from pathlib import Path

from megarl.commands.migration import trl, trl_keys, trl_offline, verl, verl_keys
from megarl.commands.migration.common import ImageFinder, unread
from megarl.commands.migration.draft import Draft
from megarl.commands.migration.reading import overridden, read
from megarl.commands.migration.source import Source
from megarl.commands.migration.text import one_line, shown
from megarl.config import parse_config, yaml12
from megarl.config.jobs import OFFLINE_JOBS
from megarl.types import UserError

OF_RL_JOBS = ("actor_rollout_ref.", "algorithm.", "reward_funcs", "reward_model", "num_generations", "max_completion_")
VERL_SECTIONS = {key.partition(".")[0] for key in (*verl_keys.DEFAULTS, *verl_keys.RENAMED)}


def translate(
    path: Path,
    overrides: list[str],
    run_folder: str,
    find_images: ImageFinder = unread,
    job: str | None = None,
    find_row: trl_offline.RowFinder = lambda source: None,
) -> Draft:
    """Translate a file, with further key=value settings of its trainer. Raises UserError with a line per mistake.

    `job`: what a file of TRL is for; None: what it shows.
    """
    file, settings = one_line(str(path)), read(path)
    if settings.keys() & trl_keys.DEFAULTS.keys():
        with_overrides = overridden(settings, overrides)
        job = job or trl_offline.job_of(path, with_overrides)
        if job in OFFLINE_JOBS:
            draft = trl_offline.translate(job, file, with_overrides, find_images, find_row)
        else:
            draft = trl.translate(file, settings, overrides, find_images)
    elif job in OFFLINE_JOBS:
        raise UserError(f"--job {job}: {file} has no key of {trl_keys.KEYS.trainer}, whose jobs alone it applies to")
    elif {key.partition(".")[0] for key in settings} & VERL_SECTIONS:
        draft = verl.translate(file, settings, overrides, find_images)
    else:
        raise UserError(f"{file} has no key of {verl_keys.KEYS.trainer} or {trl_keys.KEYS.trainer}; give their config")
    if draft.source.mistakes:
        raise UserError("\n".join(_causes(draft.source, is_rl=job not in OFFLINE_JOBS)))
    draft.set("run.dir", run_folder)
    draft.steps.append("Check the layout for your GPUs with megarl plan, and the rest with megarl doctor.")
    try:
        parse_config(yaml12.load(draft.text()))
    except yaml12.InvalidYAML as error:
        raise UserError(f"{file} gives no valid config ({one_line(error.problem)}); shorten its values") from None
    except UserError as error:
        raise UserError("\n".join(_traced(draft, line) for line in str(error).splitlines())) from None
    return draft


def _causes(source: Source, is_rl: bool) -> list[str]:
    """Return the mistakes in the file's order, with one line for those that have one cause."""
    if is_rl and source.unknown and not any(key.startswith(OF_RL_JOBS) for key in source.settings):
        return [
            f"{source.file} is not an RL job of {source.keys.trainer}: it has no rollout or reward, and keys such as "
            f"{shown(source.unknown[0])}; megarl translates verl's main_ppo and TRL's GRPO, and with --job sft or "
            "--job dpo those of TRL; otherwise start from megarl init"
        ]
    if backend := next((source.mistakes[key] for key in verl.BACKEND_KEYS if key in source.mistakes), None):
        return [backend]
    by_cause: dict[str, list[str]] = {}
    for key in [*dict.fromkeys(key for key in (*source.settings, *source.mistakes) if key in source.mistakes)]:
        doubt = source.settings[key].doubt if key in source.settings else ""
        by_cause.setdefault(doubt if doubt and doubt in source.mistakes[key] else key, []).append(key)
    return [
        source.mistakes[first] + one_line(f", and likewise {', '.join(others)}") * bool(others)
        for first, *others in by_cause.values()
    ]


def _traced(draft: Draft, mistake: str) -> str:
    """Return a mistake in the translated config, with the source's key that it stems from."""
    keys = [".".join(key.split(".")[:2]) for key in re.findall(r"[a-z]+\.[\w.]+", mistake)]
    origin = next((draft.comments[key].partition(";")[0] for key in keys if draft.comments.get(key)), "")
    return one_line(f"{draft.source.file}: {f'{origin}: ' * bool(origin)}in megarl's terms, {mistake}")
