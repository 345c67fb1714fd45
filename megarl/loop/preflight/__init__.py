"""All checks that can refuse a run before a rank starts.

A check raises UserError to refuse, and reports other findings with `harmful`, `warn` or `note`
(megarl/runtime/messages/terminal.py).
"""

from megarl.algorithms.trial import check_own
from megarl.config import Config
from megarl.data.loading import Splits
from megarl.loop.preflight.data import (
    add_previews,
    check_data,
    check_lengths,
    check_prompts,
    check_reward,
    check_services,
)
from megarl.loop.preflight.functions import check_functions
from megarl.loop.preflight.machine import check_machine, check_packages, check_precision
from megarl.loop.preflight.memory import check_gpu_memory, check_state_blocks
from megarl.loop.preflight.model import check_model, check_reference
from megarl.loop.preflight.services import check_secrets, check_trackers
from megarl.run.end_tokens import check_teachers_end, check_token_rows
from megarl.run.epochs import counted_epochs
from megarl.run.mirror.fetch import check_mirror
from megarl.run.prompt_settings import with_prompt_settings
from megarl.run.resume import check_inputs, check_run_folder
from megarl.run.retention import check_metric
from megarl.run.stages import find_origin
from megarl.runtime.messages.terminal import obeys_accept


@obeys_accept
def check_run(config: Config, command: str, resume: bool, *, weights: bool = True) -> Splits:
    """Check a run and return its data's problems. Raises UserError naming the key or row, and what would be legal.

    Without `weights`, the models' weight files are not needed.
    """
    check_packages(config, command)
    config = counted_epochs(config, command)
    check_run_folder(config, command, resume)
    if config.run.mirror:
        check_mirror(config, resume)
    check_precision(config)
    check_machine(config, generates=command != "sft")
    check_trackers(config)
    check_secrets(config, command)
    check_model(config, command, weights=weights)
    if weights:
        find_origin(config)
    if command == "train":
        check_reference(config, weights=weights)
        check_own(config.recipe, config.run.track_kl)
    check_gpu_memory(config, command)
    if command != "sft":
        check_state_blocks(config)
    problems = check_data(config, command)
    tokens, config = config.max_sequence_tokens, with_prompt_settings(config, problems, command)
    check_token_rows(config)
    if config.max_sequence_tokens > tokens or config.lora_tokens:
        check_gpu_memory(config, command)
    if command == "train":
        check_teachers_end(config)
    if config.run.keep_best:
        check_metric(config, command, sorted({problem.source for problem in problems.get("eval", ())}))
    check_reward(config, command, problems)
    check_services(config, command, problems)
    check_prompts(config, command, problems)
    if resume:
        check_inputs(config, problems)
    check_lengths(config, command, problems)
    add_previews(config, command, problems)
    check_functions(config, command, problems)
    return problems
