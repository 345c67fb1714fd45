"""Apply the check of one task to each task of a config."""

from collections.abc import Callable
from functools import wraps

from megarl.config import Config
from megarl.config.tasks import naming
from megarl.data.loading import Splits
from megarl.data.tasks import each_task

Check = Callable[[Config, str, Splits], None]  # of a config, for a command


def of_each_task(check: Check) -> Check:
    """Run a check of one task on each, and name the task in what it says."""

    @wraps(check)
    def checked(config: Config, command: str, problems: Splits) -> None:
        if not config.tasks:
            return check(config, command, problems)
        for name, task, own in each_task(config, problems):
            with naming(name):
                check(task, command, own)

    return checked
