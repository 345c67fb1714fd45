"""Ranks that each have something of their own, which must be the same."""

import json
import shutil
from pathlib import Path

import pytest


@pytest.mark.processes
def test_a_rank_that_is_of_another_run_is_named_with_what_differs(run_ranks, qwen2, tmp_path):
    for home in ("shared", "other"):
        shutil.copytree(qwen2, tmp_path / home / "model")
    weights = tmp_path / "other/model/model.safetensors"  # of the same size: trained on from the same
    changed = bytearray(weights.read_bytes())
    changed[-1] ^= 1
    weights.write_bytes(changed)
    run_ranks(Path(__file__).with_name("nodes_ranks.py"), 2, tmp_path / "out.json", tmp_path)
    first, second = json.loads((tmp_path / "out.json").read_text())
    assert first == second and first["alike"] is None
    assert first["hashed for"] == ["another model"]  # else the ranks see the same folders
    for case, name, fix in (
        ("another run folder", "run.dir", "file system that all nodes share"),
        ("another model", "model.path/model.safetensors", "the same files"),
        ("another config", "the config", "the same file and arguments"),
    ):
        assert f": {name} differs from that on " in first[case] and first[case].endswith(fix)
        assert first[case].startswith("rank 1 on ")
