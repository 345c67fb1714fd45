"""A run's checkpoint converts to the run's own export: every pair of family, command, tying, kind of parallelism,
precision and checkpoint format."""

import json
import shutil
from functools import cache
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
from grids import pairwise
from model_families import DISTINCT, FAMILIES, TWO_RANKS
from small_runs import assert_same_folders
from tiny_models import make_model

from megarl.config.checkpoint_format import GATHERED, PER_RANK
from megarl.learner.conversion.convert import certificate_of, convert
from megarl.models.storage.find_model import find_model
from megarl.models.storage.hugging_face import HuggingFaceFiles
from megarl.types import UserError

pytestmark = pytest.mark.processes

LAYOUTS = {"one": {"world_size": 1}} | TWO_RANKS


class Case(NamedTuple):
    family: str
    command: str
    tying: str
    layout: str
    precision: str
    format: str
    lora: bool = False

    def __str__(self):
        return "-".join([*self[:-1], *["lora"] * self.lora])


GRID = pairwise(
    lambda family, layout, tying: (
        layout in ("one", *FAMILIES[family].parallelism) and (tying == "untied" or FAMILIES[family].may_tie)
    ),
    family=DISTINCT,
    command=("train", "sft"),
    tying=("tied", "untied"),
    layout=LAYOUTS,
    precision=("fp32", "bf16"),
    format=(GATHERED, PER_RANK),
)
ADAPTERS = Case("qwen2", "sft", "tied", "TP", "fp32", GATHERED, lora=True)
SAMPLE = [Case("qwen3_moe", "train", "untied", "EP", "bf16", PER_RANK), ADAPTERS]
CASES = [*SAMPLE, *(case for row in GRID if (case := Case(**row)) not in SAMPLE)]
CASES += [
    Case("qwen3_moe", "sft", "untied", "EP", "bf16", GATHERED, lora=True),
    Case("qwen2", "sft", "tied", "TP", "bf16", GATHERED, lora=True),
    Case("qwen2", "sft", "tied", "PP", "bf16", GATHERED, lora=True),
    Case("gemma3_text", "sft", "tied", "PP", "fp32", GATHERED, lora=True),
    Case("qwen3_5_text", "sft", "tied", "TP", "fp32", GATHERED, lora=True),
    Case("gemma3", "sft", "tied", "TP", "fp32", PER_RANK, lora=True),
    Case("gemma4_text", "sft", "tied", "TP", "fp32", GATHERED, lora=True),
    Case("nemotron_latent", "sft", "untied", "TP", "fp32", PER_RANK, lora=True),
]


def config_of(case, model, folder):
    return {
        "run": {"dir": str(folder / str(case)), "steps": 1, "checkpoint_format": case.format},
        "model": {"path": str(model), "precision": case.precision},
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
def model_of(tiny_model):
    return lambda family, tying: tiny_model(family, tie_word_embeddings=tying == "tied")


@pytest.fixture(scope="module")
def run_of(request, folder, model_of, run_ranks):
    """case -> its run folder. This session's cases of one layout share their ranks."""
    ours = [item for item in request.session.items if item.path == request.path]
    asked = {item.callspec.params["case"] if hasattr(item, "callspec") else ADAPTERS for item in ours}

    def group(case):
        return case.layout, case.lora

    @cache
    def run(which):
        cases = [case for case in CASES if case in asked and group(case) == which]
        jobs = [(case.command, config_of(case, model_of(case.family, case.tying), folder)) for case in cases]
        (folder / "jobs.json").write_text(json.dumps(jobs))
        ranks = LAYOUTS[which[0]]["world_size"]
        run_ranks(Path(__file__).with_name("round_trip_ranks.py"), ranks, folder / "jobs.json", seconds=3000)

    return lambda case: run(group(case)) or folder / str(case)


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=() if case in SAMPLE else pytest.mark.full) for case in CASES], ids=str
)
def test_a_checkpoint_converts_to_the_runs_own_export(case, run_of, model_of, mesh, tmp_path):
    """Byte for byte, by the two functions through which `eval` and `diff` read a checkpoint."""
    run = run_of(case)
    convert("to-hf", find_model(str(run / "checkpoints")), tmp_path / "out", None, mesh, certify=True)
    assert_same_folders(tmp_path / "out", run / "hf")
    trained, begun = (HuggingFaceFiles(of) for of in (run / "hf", model_of(case.family, case.tying)))
    name = (
        "model.layers.0.mixer.in_proj.weight" if "nemotron" in case.family else "model.layers.3.self_attn.o_proj.weight"
    )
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
