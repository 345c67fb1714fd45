"""A run's checkpoint converts to the run's own export: every family, command, tying and kind of parallelism."""

import json
import shutil
import subprocess
import sys
from functools import cache
from itertools import product
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
from model_families import DISTINCT, families_with
from small_runs import rows_of, write_config
from tiny_models import make_model, make_served_model, served_in

from megarl.learner.convert import certificate_of, convert
from megarl.models.find_model import find_model
from megarl.models.hugging_face import HuggingFaceFiles
from megarl.types import UserError

pytestmark = pytest.mark.processes

WITH_EXPERTS = families_with(experts=True)
LAYOUTS = {
    "one": {"world_size": 1},
    "TP": {"world_size": 2, "tensor_model_parallel_size": 2},
    "PP": {"world_size": 2, "pipeline_model_parallel_size": 2},
    "EP": {"world_size": 2, "expert_model_parallel_size": 2},
}


class Case(NamedTuple):
    family: str
    command: str
    tying: str
    layout: str
    lora: bool = False

    def __str__(self):
        return "-".join([*self[:4], *["lora"] * self.lora])


CASES = [
    Case(*values)
    for values in product(DISTINCT, ("train", "sft"), ("tied", "untied"), LAYOUTS)
    if values[3] != "EP" or values[0] in WITH_EXPERTS
]
ADAPTERS = Case("qwen2", "sft", "tied", "TP", lora=True)
CASES += [ADAPTERS, Case("qwen3_moe", "sft", "untied", "EP", True), Case("gemma3_text", "sft", "tied", "PP", True)]
CASES += [Case("qwen3_5_text", "sft", "tied", "TP", True)]
CASES += [Case("gemma3", "sft", "tied", "TP", True)]
SAMPLE = [Case("qwen3_moe", "train", "untied", "EP"), ADAPTERS]


def config_of(case, model, folder):
    """Precision and checkpoint format alternate, so that each layout and family meets both."""
    turn = [*LAYOUTS].index(case.layout) + [*DISTINCT].index(case.family)
    return {
        "run": {
            "dir": str(folder / str(case)),
            "steps": 1,
            "checkpoint_format": ("fully_reshardable", "dp_reshardable")[(turn + (case.command == "sft")) % 2],
        },
        "model": {"path": str(model), "precision": ("fp32", "bf16")[(turn + (case.tying == "tied")) % 2]},
        "data": {"train": str(folder / "rows.jsonl"), "max_prompt_tokens": 20},
        "recipe": {"name": "ppo", "kl_coef": 0.1} if case.command == "train" else "reinforce",
        "critic": {"head_start_steps": 0} if case.command == "train" else {},
        "schedule": {"prompts_per_step": 4, "reference_every": int(case.command == "train")},
        "optim": {"lr": 0.01},
        "rollout": {"max_response_tokens": 40},
        "learner": LAYOUTS[case.layout] | ({"lora": {"rank": 4, "alpha": 6}} if case.lora else {}),
    }


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("round_trip")
    rows = (json.dumps({"question": f"{i}+{i}=", "answer": str(2 * i)}) + "\n" for i in range(8))
    (folder / "rows.jsonl").write_text("".join(rows))
    return folder


@pytest.fixture(scope="module")
def model_of(folder):
    return cache(
        lambda family, tying: make_model(folder / f"{family}-{tying}", family, tie_word_embeddings=tying == "tied")
    )


@pytest.fixture(scope="module")
def run_of(folder, model_of, run_ranks):
    """case -> its run folder. The sample shares its ranks, and so do all other cases with as many."""

    def group(case):
        return case in SAMPLE, LAYOUTS[case.layout]["world_size"]

    @cache
    def run(which):
        cases = [case for case in CASES if group(case) == which]
        jobs = [(case.command, config_of(case, model_of(case.family, case.tying), folder)) for case in cases]
        (folder / "jobs.json").write_text(json.dumps(jobs))
        run_ranks(Path(__file__).with_name("round_trip_ranks.py"), which[1], folder / "jobs.json", seconds=3000)

    return lambda case: run(group(case)) or folder / str(case)


def assert_same_folders(converted, exported):
    names = sorted(file.name for file in exported.iterdir())
    assert sorted(file.name for file in converted.iterdir()) == names
    assert [name for name in names if (converted / name).read_bytes() != (exported / name).read_bytes()] == []


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=() if case in SAMPLE else pytest.mark.full) for case in CASES], ids=str
)
def test_a_checkpoint_converts_to_the_runs_own_export(case, run_of, model_of, mesh, tmp_path):
    """Byte for byte, by the two functions through which `eval` and `diff` read a checkpoint."""
    run = run_of(case)
    convert("to-hf", find_model(str(run / "checkpoints")), tmp_path / "out", None, mesh, certify=True)
    assert_same_folders(tmp_path / "out", run / "hf")
    trained, begun = (HuggingFaceFiles(of) for of in (run / "hf", model_of(case.family, case.tying)))
    name = "model.layers.3.self_attn.o_proj.weight"
    assert not torch.equal(trained[name], begun[name].to(trained[name].dtype))
    assert json.loads(certificate_of(tmp_path / "out").read_text())["tensors_rounded"] == 0


def test_adapters_are_merged_only_into_the_model_that_they_were_trained_on(run_of, model_of, mesh, tmp_path):
    run, base = run_of(ADAPTERS), model_of(ADAPTERS.family, ADAPTERS.tying)
    other = make_model(tmp_path / "other", ADAPTERS.family, seed=1, tie_word_embeddings=True)
    with pytest.raises(UserError, match="other/model.safetensors is not the file that they were trained on"):
        convert("to-hf", run, tmp_path / "out", None, mesh, base_model=other)
    alone = shutil.copytree(run / "checkpoints/step_000001", tmp_path / "alone")
    with pytest.raises(UserError, match="needs its run's config.yaml and inputs.json"):
        convert("to-hf", alone, tmp_path / "out", None, mesh)
    convert("to-hf", run, tmp_path / "out", None, mesh, base_model=shutil.copytree(base, tmp_path / "moved"))
    assert_same_folders(tmp_path / "out", run / "hf")


@pytest.mark.full
@pytest.mark.parametrize("family", DISTINCT)
def test_eval_accepts_the_checkpoint_of_a_run(family, mesh, without_torchvision, tmp_path):
    """The commands themselves, with engines."""
    turn = [*DISTINCT].index(family)
    layout = "EP" if family in WITH_EXPERTS else ("TP", "PP", "one")[turn % 3]
    config = write_config(
        tmp_path,
        make_served_model(tmp_path / family, family, tie_word_embeddings=turn % 2 == 0),
        steps=1,
        run={"steps": 1, "checkpoint_format": ("dp_reshardable", "fully_reshardable")[turn // 2 % 2]},
        recipe="reinforce",
        learner=LAYOUTS[layout],
        rollout={"engines": 1, "max_response_tokens": 8},
    )
    run, evaluation = tmp_path / "run", tmp_path / "evaluation"
    for arguments in (["train", f"run.dir={run}"], ["eval", f"run.dir={evaluation}", f"model.path={run}"]):
        command = [sys.executable, "-m", "megarl.cli", arguments[0], str(config), *arguments[1:]]
        command.append(f"model.precision={served_in(family)}")
        done = subprocess.run(command, capture_output=True, text=True, timeout=900)
        assert done.returncode == 0, done.stdout + done.stderr
    assert "converting" in done.stdout + done.stderr and len(rows_of(evaluation / "problems.jsonl")) == 8
    convert("to-hf", run, tmp_path / "out", None, mesh)
    assert_same_folders(tmp_path / "out", run / "hf")
