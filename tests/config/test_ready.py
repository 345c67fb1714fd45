"""The configs for published models: legal for their architectures, and by plain arithmetic no GPU is too small."""

import json
import math
import os
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from published_models import COLOCATED, MODELS

from megarl.config import load_config
from megarl.config.shipped import CONFIGS
from megarl.models.family import architecture, read_hf_config
from megarl.models.weights import hf_names, hf_shape
from megarl.planner.gpus import GPUS
from megarl.planner.memory import ENGINE_GIB, RESERVE, check_budget, of_update
from megarl.planner.search import CACHED_SEQUENCES, planned_budget, refusal_of, with_planned_sizes

TESTS = Path(__file__).resolve().parents[1]
MOST_RANKS = 16


@pytest.mark.parametrize("precision", ["bf16", "fp8"])
@pytest.mark.parametrize("name", MODELS)
def test_a_ready_config_fits_its_model_and_its_gpus(name, precision, tmp_path):
    billions, published = MODELS[name]
    (tmp_path / "config.json").write_text(json.dumps(published))
    advised = re.findall(r"fp8 turns it on; .*add (\S+)", CONFIGS[name].read_text()) if precision == "fp8" else []
    config = load_config(name, [f"model.path={tmp_path}", f"model.precision={precision}", *advised])
    arch, learner = architecture(read_hf_config(tmp_path)), config.learner
    assert sum(math.prod(hf_shape(n, arch)) for n in hf_names(arch)) / 1e9 == pytest.approx(billions, rel=5e-3)
    arch.check_layout(
        learner.tensor_model_parallel_size,
        learner.pipeline_model_parallel_size,
        learner.expert_model_parallel_size,
        learner.virtual_pipeline_model_parallel_size,
    )
    assert config.max_sequence_tokens <= arch.max_position_embeddings
    config = with_planned_sizes(config, arch, GPUS["h100"])
    of = planned_budget(config, arch, GPUS["h100"])
    if name in COLOCATED:
        check_budget(config, of)
        assert refusal_of(config, of) is None
    else:
        assert of_update(config, replace(of, engine=0, engine_nccl=0)) < of.total * (1 - RESERVE)
        assert of.engine_weights + ENGINE_GIB + of.moe_workspace + CACHED_SEQUENCES * of.longest < of.engine


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize("name", MODELS)
def test_a_ready_config_learns_under_its_own_layout_on_a_small_model(name, run_ranks, monkeypatch, tmp_path):
    """Of pipeline stages and expert-parallel ranks, as many as this machine can start."""
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(str(TESTS / folder) for folder in ("support", "learner")))
    (tmp_path / "published").mkdir()
    published = MODELS[name][1] | {"vocab_size": 320, "eos_token_id": 2}
    (tmp_path / "published/config.json").write_text(json.dumps(published))
    learner = load_config(name, [f"model.path={tmp_path / 'published'}"]).learner
    stages = min(learner.pipeline_model_parallel_size, MOST_RANKS // learner.tensor_model_parallel_size)
    learner = learner.model_copy(update={"pipeline_model_parallel_size": stages})
    layers = max(4, stages * learner.virtual_pipeline_model_parallel_size)
    shrink = [sys.executable, TESTS.parent / "tools/shrink_model.py", tmp_path / "published", tmp_path / "small"]
    subprocess.run([*shrink, f"--layers={layers}"], check=True)
    experts = min(learner.expert_model_parallel_size, MOST_RANKS // stages)
    ranks = learner.model_copy(update={"expert_model_parallel_size": experts}).fewest_ranks
    changes = [f"learner.expert_model_parallel_size={experts}", f"learner.world_size={ranks}"]
    changes += [f"learner.pipeline_model_parallel_size={stages}", "learner.precision_aware_optimizer=false"]  # on CPUs
    program = Path(__file__).with_name("ready_ranks.py")
    run_ranks(program, ranks, tmp_path / "out.json", name, tmp_path / "small", *changes)
    found = json.loads((tmp_path / "out.json").read_text())
    assert found["layout"].startswith(f"{ranks} ranks on") and found["grad_norm"] > 0
