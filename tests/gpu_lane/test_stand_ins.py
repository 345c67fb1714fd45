"""The emulation itself: it must refuse what a GPU would, or the lane proves nothing."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.full]


def test_the_stand_ins_enforce_the_kernels_rules(emulated):
    command = [sys.executable, "-m", "emulated_gpu", Path(__file__).with_name("stand_in_checks.py")]
    done = subprocess.run(command, env=emulated, capture_output=True, text=True, timeout=600)
    assert done.stdout == "all refused\n", done.stderr
    assert "EMULATED GPU" in done.stderr
