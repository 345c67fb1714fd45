"""The start of a rank that a program has begun by calling `train`, `sft` or `dpo`, without the command line."""

import os
from collections.abc import Callable
from pathlib import Path

from megarl.config import Config
from megarl.data.loading import LoadedData
from megarl.loop.preflight import check_run
from megarl.run.checked_run import CheckedRun
from megarl.run.mirror.fetch import fetch_run
from megarl.run.models import with_models
from megarl.run.privacy import keep_private
from megarl.runtime.storage.guarded_folders import guard

# A rank's loop. It gets the rank's own config, on rank 0 the checked run, and whether to resume.
Loop = Callable[[Config, CheckedRun | None, bool], None]


def run_as_rank(loop: Loop, config: Config, command: str, resume: bool, problems: LoadedData | None) -> None:
    """Find the models; on rank 0 check the run and hold its folder, as the command line does; and run the loop."""
    config = config.for_job(command)
    guard(Path(config.run.dir))
    fetch_run(config, resume)
    config = with_models(config, resume)
    if os.environ.get("RANK", "0") != "0":
        return loop(config, None, resume)
    checked = check_run(config, command, resume, problems=problems)
    keep_private(Path(config.run.dir), config)
    with checked.holding_folder(command, resume):
        loop(config, checked, resume)
