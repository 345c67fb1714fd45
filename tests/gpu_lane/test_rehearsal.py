"""Configs whose first step fits a capped emulated GPU, and which run out of memory later, fail their rehearsal there.

Each limit lies between the peaks of the first update and of the failing phase, in MiB.
"""

import re
import subprocess
import sys
from pathlib import Path

import emulated_gpu
import pytest
import whole_runs
from generated.on_gpus import NO_DYNAMO, SMALL_GRAPHS
from tiny_models import make_model

pytestmark = [pytest.mark.processes, pytest.mark.full]
SETTINGS = """quickstart model.precision=bf16 data.eval=null recipe=grpo rollout.max_sequences=32 run.steps=2
    learner.world_size=1 learner.tensor_model_parallel_size=1 schedule.samples_per_prompt=4 rollout.sleep=true"""
FEW_TOKENS = "schedule.prompts_per_step=1 rollout.max_response_tokens=8 learner.micro_batch_tokens=24"
ADVICE = "the nearest layout that should fit: "


@pytest.fixture
def megarl(emulated, tmp_path):
    def run(command, mib, settings):
        script, folder = Path(__file__).with_name("with_cpu_engines.py"), tmp_path / command / "run"
        arguments = ["--ranks", "1", script, command, *f"{SETTINGS} {settings}".split(), f"run.dir={folder}"]
        variables = emulated | {"EMULATED_GPU_LIMIT": str(mib << 20)}
        done = subprocess.run(
            [sys.executable, "-m", "emulated_gpu", *arguments],
            env=variables,
            capture_output=True,
            text=True,
            timeout=900,
        )
        assert command == "train" or not folder.parent.exists()
        return done.returncode, done.stdout + done.stderr

    return run


@pytest.fixture(scope="module")
def wide(tmp_path_factory):
    """A model whose largest matrix outweighs the activations of a few tokens."""
    return make_model(tmp_path_factory.mktemp("wide"), "qwen2", num_hidden_layers=1, intermediate_size=8192)


def advice(said):
    return said.partition(ADVICE)[2].partition("\n")[0]


def test_an_engine_on_the_gpu_counts_in_its_memory_until_it_sleeps(emulated, tmp_path):
    (tmp_path / "node").mkdir()
    arguments = f"{SETTINGS} {FEW_TOKENS} {SMALL_GRAPHS} {NO_DYNAMO} rollout.max_sequences=4".split()[1:]
    variables = emulated_gpu.node(1, tmp_path / "node") | {"EMULATED_CACHE_MIB": "512"}
    done = whole_runs.megarl("rehearse", "quickstart", tmp_path / "run", *arguments, variables=variables)
    assert done.returncode == 0 and done.stdout.endswith("The rehearsal passed.\n"), done.stdout + done.stderr
    gib = dict(re.findall(r"^  (rollout|update) +([\d.]+)", done.stdout, re.MULTILINE))
    assert float(gib["update"]) < 0.5 <= float(gib["rollout"]), done.stdout


def test_a_long_batch(megarl):
    """The built-in model's own responses are short."""
    settings = "schedule.prompts_per_step=8 rollout.max_response_tokens=112 learner.micro_batch_tokens=16384"
    status, said = megarl("train", 54, settings)
    assert status == 0 and "step 2/2" in said, said
    status, said = megarl("rehearse", 54, settings)
    assert status and "out of GPU memory in phase update," in said and ADVICE in said, said
    status, again = megarl("rehearse", 54, f"{settings} {advice(said)}")
    assert status == 0 and "The rehearsal passed" in again, said + again


def test_a_weight_sync_beside_the_optimizer_state(megarl, wide):
    """Its checksums take more than an update. Without the gradient check, the first sync precedes what the first
    backward pass leaves allocated."""
    settings = f"{FEW_TOKENS} model.path={wide} learner.gradient_check=false"
    status, said = megarl("rehearse", 101, settings)
    assert status and "step 1/2" in said and "out of GPU memory in phase weight sync," in said, said
    status, again = megarl("rehearse", 101, f"{settings} {advice(said)}")
    assert status == 0 and "The rehearsal passed" in again, said + again


def test_a_checkpoint_that_widens_the_master_weights(megarl, wide):
    status, said = megarl("rehearse", 105, f"{FEW_TOKENS} model.path={wide} learner.precision_aware_optimizer=true")
    assert status and "phase: update" in said and "out of GPU memory in phase checkpoint," in said, said
