"""All checks that can refuse a run before a rank starts.

A check raises UserError to refuse, and reports other findings with `harmful`, `warn` or `note`
(megarl/runtime/messages/terminal.py). A `Checklist` runs every check whose inputs exist, and refuses after the last.
"""

from dataclasses import replace

from megarl.algorithms.trial import check_own
from megarl.config import Config
from megarl.config.jobs import JOBS, OFFLINE_JOBS
from megarl.data.checked import CheckedData
from megarl.data.loading import LoadedData
from megarl.loop.preflight.data import (
    check_data,
    check_lengths,
    check_parsers,
    check_rows,
    check_services,
    with_previews,
)
from megarl.loop.preflight.demonstrations import check_same_rows
from megarl.loop.preflight.functions import check_functions
from megarl.loop.preflight.machine import check_machine, check_packages, check_precision
from megarl.loop.preflight.memory import check_gpu_memory, check_state_blocks
from megarl.loop.preflight.model import check_model, check_reference
from megarl.loop.preflight.rewards import (
    check_code_tests,
    check_ground_truths,
    check_reward,
    check_reward_calls,
)
from megarl.loop.preflight.services import check_trackers
from megarl.run.checked_run import CheckedRun
from megarl.run.data_check import DataCheck, DataCheckFile, NewDataCheck
from megarl.run.early_checks import check_settings
from megarl.run.end_tokens import check_teachers_end, check_token_rows
from megarl.run.epochs import counted_epochs, counts_epochs
from megarl.run.mirror.fetch import check_mirror
from megarl.run.prompt_settings import with_lora_tokens
from megarl.run.resume import begun_origins, check_inputs, check_run_folder
from megarl.run.retention import check_metric
from megarl.run.stages import find_origin
from megarl.runtime.messages.checklist import Checklist
from megarl.runtime.messages.terminal import obeys_accept

__all__ = ["check_data", "check_lengths", "check_reward", "check_run"]


@obeys_accept
def check_run(
    config: Config, command: str, resume: bool, *, weights: bool = True, problems: LoadedData | None = None
) -> CheckedRun:
    """Check a run, and make the choices that its config leaves open. Raises UserError with a line for each mistake.

    Without `weights`, the models' weight files are not needed. `problems` take the place of the config's data.
    """
    if command in JOBS:
        config = config.for_job(command)
    check_packages(config, command)
    if not counts_epochs(config):  # otherwise that needs the data
        check_run_folder(config, command, resume)
    if config.run.mirror:
        check_mirror(config, resume)
    checks = Checklist()
    check_settings(checks, config, command)
    _check_surroundings(checks, config, command)
    has_model = _check_models(checks, config, command, weights)
    data_check, new_data_check = _check_all_rows(checks, config, command, has_model, problems)
    if data_check:
        config, data = _resolved(checks, config, command, data_check), data_check.data
        _check_resolved(checks, config, command, resume, weights, data)
        data = _check_users_code(checks, config, command, data)
    checks.refuse()
    return CheckedRun(config, with_previews(config, command, data), tuple(checks.findings), new_data_check)


def _check_surroundings(checks: Checklist, config: Config, command: str) -> None:
    with checks.check():
        check_precision(config)
    with checks.check():
        check_machine(config, generates=command not in OFFLINE_JOBS)
    with checks.check():
        check_trackers(config)


def _check_models(checks: Checklist, config: Config, command: str, weights: bool) -> bool:
    """Return whether the policy has passed, so that later checks can use its tokenizer."""
    with checks.check() as policy:
        check_model(config, command, weights=weights)
    if command in ("train", "dpo") and policy.is_complete:
        with checks.check():
            check_reference(config, weights=weights)
    if command == "train":
        with checks.check():
            check_own(config.recipe, config.run.track_kl)
    return policy.is_complete


def _check_all_rows(
    checks: Checklist, config: Config, command: str, has_model: bool, problems: LoadedData | None
) -> tuple[DataCheck | None, NewDataCheck | None]:
    """Run the checks that read every row, unless the run's folder has their result. That is None after an error."""
    file = DataCheckFile(config, command, begun_origins(config)) if has_model and problems is None else None
    if stored := file and file.read():
        checks.add(stored.findings)
        return stored, None
    earlier = len(checks.findings)
    with checks.check() as loading:
        problems = check_data(config, command, problems)
    if not loading.is_complete or problems is None:
        return None, None
    with checks.check():
        check_ground_truths(config, command, problems)
    rendered = check_rows(checks, config, command, problems) if has_model else None
    if rendered is None:
        with checks.check():
            check_reward_calls(config, command, problems)
        return None, None
    resolved, data = rendered
    check = DataCheck(data, resolved.data.chat_template, resolved.eval.max_prompt_tokens, checks.findings[earlier:])
    return check, file.replacement(check) if file else None


def _resolved(checks: Checklist, config: Config, command: str, data_check: DataCheck) -> Config:
    """Return the config with the choices that follow from its data and its model."""
    config = config.with_prompt_settings(data_check.chat_template, data_check.eval_prompt_tokens)
    if command == "eval":
        return config
    with checks.check():
        config = counted_epochs(config, data_check.data.selections["train"].kept.total())
    with checks.check():
        config = with_lora_tokens(config)
        check_token_rows(config)
    return config


def _check_resolved(
    checks: Checklist, config: Config, command: str, resume: bool, weights: bool, data: CheckedData
) -> None:
    """Run the checks that need the run's length, or its longest sequence."""
    if counts_epochs(config):  # counting has failed
        return
    with checks.check():
        check_run_folder(config, command, resume)
        if weights:
            find_origin(config)
        if resume:
            check_inputs(config, data.problems)
        if command in OFFLINE_JOBS:
            check_same_rows(config, data)
    with checks.check():
        check_gpu_memory(config, command)
        if command not in OFFLINE_JOBS:
            check_state_blocks(config)
    if command == "train":
        with checks.check():
            check_teachers_end(config)
    if config.run.keep_best:
        with checks.check():
            check_metric(config, command, sorted(data.problems["eval"].firsts) if "eval" in data.problems else [])


def _check_users_code(checks: Checklist, config: Config, command: str, data: CheckedData) -> CheckedData:
    """Try the reward, the services and the user's functions. Return the data with what the rows' tests have shown."""
    with checks.check():
        tested = check_code_tests(config, command, data.problems)
        data = replace(data, skipped=tested.skipped, faults=tested.faults)
    with checks.check():
        check_reward_calls(config, command, data.problems)
    with checks.check():
        check_services(config, command, data.problems)
        check_parsers(config, command, data.problems)
    with checks.check():
        check_functions(config, command, data)
    return data
