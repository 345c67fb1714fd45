"""Whole runs through the command line, which take a few seconds within `forks.serving()`, as under pytest."""

import os
import subprocess
import sys
from pathlib import Path


def megarl(command, config, run, *arguments, folder=".", failpoint="", variables=None, seconds=300):
    """Run `megarl COMMAND CONFIG run.dir=RUN ARGUMENT ...` in `folder`; return the CompletedProcess, with its text.

    The files that the run deletes from its journal stay in RUN.journal, for the oracle.
    """
    where = Path(folder, run).absolute()
    own = {"MEGARL_FAILPOINT": failpoint, "MEGARL_TEST_RUN": str(where), "MEGARL_TEST_JOURNAL": f"{where}.journal"}
    return subprocess.run(
        [sys.executable, "-P", "-m", "megarl", command, str(config), f"run.dir={run}", *arguments],
        cwd=folder,
        env=os.environ | own | (variables or {}),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=seconds,
    )


def train(config, run, *arguments, command="train", **named):
    """As `megarl`, for a run that must finish."""
    done = megarl(command, config, run, *arguments, **named)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-4000:]
    return done
