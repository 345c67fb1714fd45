"""megarl diff with a real engine."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.processes


def test_engine_learner_and_transformers_agree_on_a_sound_model(qwen3):
    command = [sys.executable, "-m", "megarl.cli", "diff", str(qwen3), "--prompt", "12+7=", "--tokens", "20"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "no part of the learner's model differs" in done.stdout
    rows = [line for line in done.stdout.splitlines() if " - " in line]
    assert len(rows) == 3 and all("e-0" in row for row in rows), done.stdout
