"""Runs of a small model that tests start through the command line, and what such a run has recorded."""

import contextlib
import json
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import psutil
import yaml

from megarl.commands.prove_resume import TIMED


def write_config(folder: Path, model: Path, steps: int, **sections: dict[str, Any]) -> Path:
    """A configuration with two engines."""
    values = {
        "run": {"steps": steps, "export": False},
        "model": {"path": str(model), "precision": "fp32"},
        "data": {"train": "arithmetic", "eval": "arithmetic", "eval_limit": 8, "max_prompt_tokens": 16},
        "recipe": "raft_pp",
        "schedule": {"prompts_per_step": 6, "samples_per_prompt": 4},
        "optim": {"lr": 1e-3},
        "rollout": {"engines": 2, "max_response_tokens": 24},
    }
    path = folder / "config.yaml"
    path.write_text(yaml.safe_dump(values | sections))
    return path


def rows_of(path: Path) -> list[dict[str, Any]]:
    """Of a file with a JSON object a line."""
    return [json.loads(line) for line in path.read_text().splitlines()]


def metrics_of(run: Path) -> list[dict[str, float]]:
    """What a run recorded of each step, but for time, memory and the health of its engines."""
    rows = rows_of(run / "metrics.jsonl")
    return [{name: row[name] for name in row if not name.startswith(TIMED)} for row in rows]


def assert_same_folders(found: Path, expected: Path) -> None:
    names = sorted(file.name for file in expected.iterdir())
    assert sorted(file.name for file in found.iterdir()) == names
    different = [name for name in names if (found / name).read_bytes() != (expected / name).read_bytes()]
    assert not different, different


def start(config: Path, run: Path, *arguments: str, failpoint: str = "") -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "megarl.cli", "train", str(config), f"run.dir={run}", *arguments],
        env={**os.environ, "MEGARL_FAILPOINT": failpoint, "MEGARL_TEST_RUN": str(run)},
        stderr=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        text=True,
    )


def processes_of(run: Path) -> list[psutil.Process]:
    """Of everything that the run has started, in sessions of their own too."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if process.environ().get("MEGARL_TEST_RUN") == str(run) and process.status() != psutil.STATUS_ZOMBIE:
                found.append(process)
    return found


def gone(run: Path, seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while processes_of(run) and time.monotonic() < deadline:
        time.sleep(0.5)
    return not processes_of(run)
