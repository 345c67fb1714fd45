"""megarl diff with a real engine."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from megarl.commands.diff import report
from megarl.config import parse_config
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.learner.conversion import compare
from megarl.ops.rotary import Angles

pytestmark = pytest.mark.processes


def test_engine_learner_and_transformers_agree_on_a_sound_model(qwen3):
    command = [sys.executable, "-m", "megarl.cli", "diff", str(qwen3), "--prompt", "12+7=", "--tokens", "20"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "no part of the learner's model differs" in done.stdout
    rows = [line for line in done.stdout.splitlines() if " - " in line]
    assert len(rows) == 3 and all("e-0" in row for row in rows), done.stdout


@pytest.mark.parametrize(("noisy", "agrees"), [("transformers", True), ("engine", False)])
def test_what_transformers_itself_rounds_in_bf16_is_no_disagreement(qwen3, monkeypatch, capsys, mesh, noisy, agrees):
    config = parse_config({"model": {"path": str(qwen3), "precision": "bf16"}, "data": {"train": "arithmetic"}})
    tokens, read = torch.arange(2, 22), compare.read_by_transformers
    (exact,) = read(qwen3, torch.float32, [tokens])

    def rounding(folder, dtype, sequences, run_tokens):
        off = 0.3 * (dtype == torch.bfloat16)
        return [compare.Reading(exact.logprobs + off, {name: (1 + off) * x for name, x in exact.parts.items()})]

    monkeypatch.setattr(compare, "read_by_transformers", rounding)
    monkeypatch.setattr("megarl.learner.mesh.Mesh", lambda _: mesh)
    monkeypatch.setattr(mesh, "close", lambda: None)
    by_engine = exact.logprobs + 0.3 * (noisy == "engine")
    assert report(config, load_tokenizer(qwen3), [tokens], [slice(None)], by_engine) == agrees
    said = capsys.readouterr().out
    assert "own rounding" in said and "no part of the learner's model differs" in said


def test_a_fault_that_the_noise_of_bf16_hides_shows_in_the_widened_learner(qwen3, monkeypatch, capsys, mesh):
    config = parse_config({"model": {"path": str(qwen3), "precision": "bf16"}, "data": {"train": "arithmetic"}})
    tokens, angles = torch.arange(128) * 7 % 51, Angles.of
    (exact,) = compare.read_by_transformers(qwen3, torch.float32, [tokens])
    monkeypatch.setattr(Angles, "of", lambda places, frequencies, dtype: angles(places, frequencies.bfloat16(), dtype))
    monkeypatch.setattr("megarl.learner.mesh.Mesh", lambda _: mesh)
    monkeypatch.setattr(mesh, "close", lambda: None)
    assert not report(config, load_tokenizer(qwen3), [tokens], [slice(None)], exact.logprobs)
    said = capsys.readouterr().out
    assert "learner in fp32 - transformers" in said and "diverge at the attention of layer 0" in said
    monkeypatch.setattr("megarl.commands.diff.memory_left", lambda: 0)
    assert report(config, load_tokenizer(qwen3), [tokens], [slice(None)], exact.logprobs)


@pytest.mark.full
def test_the_log_of_an_engine_that_fails_is_kept(qwen3, tmp_path):
    folder = shutil.copytree(qwen3, tmp_path / "model")
    (folder / "generation_config.json").write_text('{"max_new_tokens": -1}')  # which only vLLM reads
    command = [sys.executable, "-m", "megarl.cli", "diff", str(folder), "--prompt", "1+2="]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=200, env=os.environ | {"TMPDIR": str(tmp_path)}
    )
    assert done.returncode == 2 and "error: rollout engine 0" in done.stderr, done.stderr
    assert "max_new_tokens" in Path(re.search(r"log: (.+?)\)", done.stderr)[1]).read_text()
