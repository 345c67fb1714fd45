"""A blockwise FP8 learner rounds its weights as blockwise FP8 engines do."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.full]
SCRIPT = Path(__file__).with_name("fp8_scales.py")
OTHER_ROUNDING = 0.02  # E4M3 keeps 4 bits, so two roundings with other scales differ by about 0.04


def differences(variables, model, *quantizations):
    command = [sys.executable, "-m", "emulated_gpu", "--ranks", "1", SCRIPT, model, *quantizations]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def test_only_a_learner_beside_blockwise_engines_takes_their_scales(emulated, qwen2):
    matched, alone = differences(emulated, qwen2, "fp8_per_block", "none")
    assert matched < 1e-6 and alone > OTHER_ROUNDING


def test_the_users_own_scales_stay(emulated, qwen2):
    (own,) = differences(emulated | {"NVTE_FP8_BLOCK_SCALING_FP32_SCALES": "0"}, qwen2, "fp8_per_block")
    assert own > OTHER_ROUNDING
