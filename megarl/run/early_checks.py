"""The checks that need only the config and the file system, and so can run before a library is loaded."""

import os
from pathlib import Path

from megarl.config import Config
from megarl.config.contradictions import biased_ratios
from megarl.config.evaluation_sets import GYM, VERIFIERS
from megarl.config.jobs import OFFLINE_JOBS
from megarl.config.scores import deciding_fix, penalty_decides, raw_threshold, without_deciding_term
from megarl.config.tasks import naming, unused_keys
from megarl.data.loading import check_sft_settings
from megarl.data.readers.downloads import is_downloaded
from megarl.data.readers.folders import files_of, is_file_name
from megarl.models.storage.find_model import check_is_model_folder, model_folder
from megarl.models.storage.hub import is_hub_id
from megarl.run.resume import check_run_folder, keys_of, without_task
from megarl.runtime.messages.checklist import Checklist
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import ADVICE, log
from megarl.runtime.messages.recorded_secrets import with_placeholders
from megarl.runtime.messages.secrets import check_variables, secrets_in
from megarl.runtime.messages.terminal import collecting, harmful, note, obeys_accept, printable, warn
from megarl.types import UserError

_UNUSED = {  # keys, by command
    "eval": ("run.", "recipe.", "teacher.", "learner.", "data.train"),
    **dict.fromkeys(OFFLINE_JOBS, ("recipe.", "teacher.")),
}


@obeys_accept
def check_early(config: Config, command: str, needs_new_folder: bool = False) -> bool:
    """Raise UserError for all mistakes that would keep the other checks from running.

    Returns whether a harmful finding will refuse the run. It is shown now, and again with those of the other checks.
    """
    checks = Checklist()
    with collecting():  # the other checks repeat warnings and notes
        check_settings(checks, config, command)
        _check_files(checks, config, command)
        if needs_new_folder:
            with checks.check():
                check_run_folder(config, command, resume=False)
    if checks.has_errors:
        checks.refuse()
    for finding in checks.harmful:
        log(f"the run will be refused, after the other checks: {printable(finding.message)}")
    return checks.refuses


def check_settings(checks: Checklist, config: Config, command: str) -> None:
    with checks.check():
        check_secrets(config, command)
    with checks.check():
        check_unused_settings(config)
    with checks.check():
        if command in OFFLINE_JOBS:
            check_sft_settings(config.data, command)
        else:
            check_correctness(config)
    if command == "train" and (bias := biased_ratios(config)):
        with checks.check():
            harmful(Harmful.TRUNCATED_SAMPLING, bias, "rollout.top_p")


def check_secrets(config: Config, command: str = "train") -> None:
    """Raise UserError if the command needs a secret whose variable isn't set. Say how secrets are recorded."""
    for key, value in keys_of(config).items():
        if not without_task(key).startswith(_UNUSED.get(command, ())):
            check_variables(value, key)
        if secrets_in(value, key) and key.endswith("chat_template_kwargs"):
            warn(ADVICE, f"{key} holds a secret, which the prompts in samples and reports show; exports lack it", key)
    names = with_placeholders(config.model_dump(mode="json"))[1]
    if unset := [name for name in names if name not in os.environ]:
        note(f"the run's config.yaml gets variables in place of secrets; to use that file, export {', '.join(unset)}")


def check_unused_settings(config: Config) -> None:
    if unused := unused_keys(config):
        words = f"{', '.join(unused)}: no task inherits this top-level setting; set it as tasks.NAME.{unused[0]}"
        harmful(Harmful.UNUSED_SETTING, words, unused[0])


def check_correctness(config: Config) -> None:
    """Check that it is clear which responses of each task are correct."""
    for name, task in config.of_tasks.items():
        reward = task.reward
        with naming(name):
            if doubt := reward.ambiguity or penalty_decides(reward):
                if reward.correct_at == 1:  # any other threshold was chosen for this sum
                    raise UserError(doubt)
                warn(ADVICE, doubt, "reward.correct_term")
            if words := raw_threshold(reward):
                note(words, "reward.correct_at")
            if reward.is_tied:
                note(f"{without_deciding_term(reward)}; for pass rates, {deciding_fix(reward)}", "reward.correct_term")


def _check_files(checks: Checklist, config: Config, command: str) -> None:
    if command != "eval" and not is_hub_id(config.model.path):
        with checks.check():
            check_is_model_folder(model_folder(config.model.path))
    for name, task in config.of_tasks.items():
        is_trained = not name or bool(config.tasks[name].weight)
        for setting, source in _sources(task, command, is_trained):
            is_generated = source.startswith(GYM) or VERIFIERS.fullmatch(source)
            if not is_generated and not is_downloaded(source) and not Path(source).exists() and is_file_name(source):
                with checks.check(), naming(name):
                    files_of(setting, source)


def _sources(config: Config, command: str, is_trained: bool) -> list[tuple[str, str]]:
    """Return the sources that a command needs, each with the setting that names it."""
    data = config.data
    train = data.train if isinstance(data.train, list) else [*data.train_shares]
    sources = [("data.train", source) for source in train if is_trained and command != "eval"]
    if command in OFFLINE_JOBS:
        return [*sources, ("data.validation", data.validation)] if data.validation else sources
    return sources + [(f"data.eval.{of.name}" if of.is_named else "data.eval", of.source) for of in data.eval_sets]
