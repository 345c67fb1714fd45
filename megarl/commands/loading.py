"""The first seconds of a slow command: it says what it is doing, and then imports torch."""

import importlib
import os
import sys

from megarl.runtime.distributed.rank import launched_by_megarl
from megarl.runtime.imports import importing


class BrokenInstall(RuntimeError):
    """A library that every slow command needs can't be imported."""

    def __init__(self, error: Exception) -> None:
        super().__init__(f"{error}; `megarl doctor` says what is wrong here")


def announce(command: str, activity: str, is_run: bool = False) -> None:
    """Print a job's first line. Programs read the output of commands that aren't runs, so those tell only terminals."""
    stream = sys.stdout if is_run else sys.stderr
    if os.environ.get("RANK", "0") == "0" and not launched_by_megarl() and stream and (is_run or stream.isatty()):
        print(f"megarl {command}: loading libraries, then {activity}", file=stream, flush=True)


def load_libraries(command: str, activity: str, is_run: bool = False) -> None:
    """`announce` the command, and import torch. Raises BrokenInstall."""
    announce(command, activity, is_run)
    try:
        with importing():
            importlib.import_module("torch")
    except (ImportError, OSError) as error:  # OSError: a shared library that torch needs
        raise BrokenInstall(error) from None
