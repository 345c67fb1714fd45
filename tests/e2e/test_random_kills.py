"""Whatever process of a run is killed, at whatever moment: it goes on, and ends as one that was left alone.

MEGARL_KILLS=200 makes it so many; each takes about as long as a run takes to start.
"""

import os
import random
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from small_runs import gone, processes_of, start, write_config

from megarl.commands.prove_resume import compare
from megarl.config import load_config
from megarl.models.storage.find_checkpoint import latest_checkpoint, step_of

pytestmark = [pytest.mark.processes, pytest.mark.full]

KILLS = int(os.environ.get("MEGARL_KILLS", 10))


def seconds_to_begin(config: Path, run: Path) -> float:
    """Until it has saved its first step; it is killed then."""
    began, process = time.monotonic(), start(config, run)
    while not (run / "checkpoints/LATEST").exists():
        assert process.poll() is None, process.stderr.read()
        time.sleep(0.1)
    process.kill()
    assert gone(run, 60)
    return time.monotonic() - began


def test_a_run_ends_as_if_it_had_been_left_alone_whatever_of_it_is_killed(qwen2, tmp_path):
    settings = {"steps": 100_000, "checkpoint_every": 1, "export": False, "accept": ["no_updates"]}
    config = write_config(tmp_path, qwen2, 0, run=settings, rollout={"engines": 1, "max_response_tokens": 24})
    run, whole, chosen = tmp_path / "killed", tmp_path / "whole", random.Random(KILLS)
    longest, kills = 1.5 * seconds_to_begin(config, run), 1
    while kills < KILLS:
        process, victim = start(config, run, "--resume"), None
        while process.poll() is None and kills < KILLS:
            with suppress(subprocess.TimeoutExpired):
                process.wait(chosen.uniform(0, longest))
            if process.poll() is None:
                victim = chosen.choice(processes_of(run))
                with suppress(psutil.NoSuchProcess):
                    print(f"{kills}: {' '.join(victim.cmdline()[-3:])[:100]}")
                    victim.kill()
                kills += 1
        process.kill()
        _, said = process.communicate()
        assert victim, f"it ended by itself: {said}"
        assert "is damaged" not in said
        assert gone(run, 60)
    steps = step_of(latest_checkpoint(run / "checkpoints")) + 2
    for folder, every in ((run, 1), (whole, 0)):
        process = start(config, folder, f"run.steps={steps}", f"run.checkpoint_every={every}", "--resume")
        _, said = process.communicate(timeout=3600)
        assert process.returncode == 0, said
    assert not {what: where for what, where in compare(load_config(config), whole, run).items() if where}
