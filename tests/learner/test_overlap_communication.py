"""Overlapped gradient reduction and parameter gather change no bit of what leaves the learner."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

pytestmark = [pytest.mark.processes, pytest.mark.full]  # the emulated lane has a quick case with overlap


@pytest.mark.parametrize("family", ["qwen3_moe", "llama"])
def test_two_replicas_sync_and_export_the_same_weights_with_overlap(request, run_ranks, tmp_path, family):
    model = request.getfixturevalue(family)
    run_ranks(Path(__file__).with_name("overlap_ranks.py"), 2, tmp_path, model)
    start = load_file(model / "model.safetensors")
    for read, file in ((torch.load, "synced.pt"), (load_file, "hf/model.safetensors")):
        plain, overlap = (read(tmp_path / family / name / file) for name in ("plain", "overlap"))
        assert plain.keys() == overlap.keys()
        assert [name for name in plain if not torch.equal(plain[name], overlap[name])] == []
        assert not torch.equal(plain["model.norm.weight"], start["model.norm.weight"])
