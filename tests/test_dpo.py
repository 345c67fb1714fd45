"""megarl dpo as users start it: its held-out metrics are transformers', in every layout and after a kill."""

import os
import subprocess
import sys

import pytest
import torch
import yaml
from documented_metrics import undocumented, unwritten
from preference_pairs import chat_model, pairs_in, write_rows
from small_runs import metrics_of
from transformers import AutoModelForCausalLM, AutoTokenizer

from megarl.commands.report.status import read_status
from megarl.run.reference_scores import FILE

pytestmark = pytest.mark.processes

TRAIN, HELD_OUT, STEPS, BETA = pairs_in("whole conversations", 12), pairs_in("messages", 5, first=50), 5, 0.02


class Runs:
    """Starts jobs of five steps of four pairs: almost two epochs."""

    def __init__(self, folder):
        self.folder, self.model = folder, chat_model(folder / "dense")
        data = {"train": write_rows(folder / "train.jsonl", TRAIN)}
        data["validation"] = write_rows(folder / "held_out.jsonl", HELD_OUT)
        values = {"run": {"steps": STEPS}, "model": {"path": str(self.model)}, "data": data, "dpo": {"beta": BETA}}
        # With the usual epsilon, Adam turns the rounding of a tiny gradient into a full step.
        values |= {"optim": {"lr": 1e-3, "eps": 1e-3}, "schedule": {"prompts_per_step": 4}}
        values["learner"] = {"micro_batch_tokens": 256}
        (folder / "dpo.yaml").write_text(yaml.safe_dump(values))

    def start(self, name, *arguments, failpoint="", status=0):
        run = self.folder / name
        command = [sys.executable, "-m", "megarl.cli", "dpo", str(self.folder / "dpo.yaml"), f"run.dir={run}"]
        variables = os.environ | {"MEGARL_FAILPOINT": failpoint}
        done = subprocess.run([*command, *arguments], env=variables, capture_output=True, text=True, timeout=600)
        assert done.returncode == status, done.stderr
        self.said = done.stdout
        return run


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    return Runs(tmp_path_factory.mktemp("dpo"))


@pytest.fixture(scope="module")
def plain(runs):
    run = runs.start("plain")
    assert "12 pairs, 0 over" in runs.said and "scored 17 pairs" in runs.said, "each once, for both epochs"
    return run


def logprobs_by_transformers(folder):
    """f64[pairs, 2] of the held-out responses."""
    model, tokenizer = AutoModelForCausalLM.from_pretrained(folder), AutoTokenizer.from_pretrained(folder)

    def logprob(prompt, response):
        start = len(tokenizer.apply_chat_template(prompt, add_generation_prompt=True, return_dict=False))
        ids = torch.tensor(tokenizer.apply_chat_template(prompt + response, return_dict=False))
        logits = model(ids[None]).logits[0, start - 1 : -1].double()
        return logits.log_softmax(-1).gather(1, ids[start:, None]).sum().item()

    return torch.tensor([[logprob(row["prompt"], row[side]) for side in ("chosen", "rejected")] for row in HELD_OUT])


def assert_as_transformers(run, reference):
    """The last validation is that of the export."""
    logprobs = logprobs_by_transformers(run / "hf")
    chosen, rejected = (BETA * (logprobs - logprobs_by_transformers(reference))).unbind(1)
    expected = {
        "validation/loss": -torch.nn.functional.logsigmoid(chosen - rejected).mean(),
        "validation/margin": (chosen - rejected).mean(),
        "validation/chosen_reward": chosen.mean(),
        "validation/accuracy": (chosen > rejected).double().mean(),
        "validation/likelihood_accuracy": (logprobs[:, 0] > logprobs[:, 1]).double().mean(),
    }
    last = metrics_of(run)[-1]
    assert {name: last[name] for name in expected} == pytest.approx(
        {n: float(v) for n, v in expected.items()}, abs=1e-4
    )


def assert_same_curves(run, expected):
    names = ("optim/loss", "optim/grad_norm", "dpo/margin", "dpo/accuracy", "validation/loss", "validation/margin")
    for row, other in zip(metrics_of(run), metrics_of(expected), strict=True):
        values = {name: other[name] for name in names if name in other}
        assert {name: row[name] for name in values} == pytest.approx(values, rel=2e-4, abs=1e-5)


def test_a_run_learns_the_preference_and_reports_what_transformers_finds_in_its_export(runs, plain):
    before, first, *_, last = metrics_of(plain)
    assert (before["validation/margin"], before["validation/accuracy"], before["validation/pairs"]) == (0, 0.5, 5)
    assert first["optim/loss"] == pytest.approx(0.693147, abs=1e-5) and first["dpo/accuracy"] == 0.5
    assert last["validation/accuracy"] == last["dpo/accuracy"] == 1 and last["validation/margin"] > 0.05
    assert_as_transformers(plain, runs.model)
    assert undocumented(plain) == [] and not [name for name in unwritten(plain) if name.startswith("dpo/")]
    assert "recipe: dpo" in (plain / "hf/README.md").read_text() and read_status(plain).state == "finished"


@pytest.mark.full
@pytest.mark.parametrize(
    "setting",
    [
        "world_size=3",  # one rank has fewer pairs than the others
        "tensor_model_parallel_size=2",
        "pipeline_model_parallel_size=2",
        "context_parallel_size=2",
        "packing=false",
    ],
)
def test_every_layout_has_the_same_curves(runs, plain, setting):
    tokens = ["learner.micro_batch_tokens=512"] if setting == "packing=false" else []
    run = runs.start(setting.partition("=")[0], f"learner.{setting}", *tokens)
    assert_same_curves(run, plain)
    assert_as_transformers(run, runs.model)


@pytest.mark.full
def test_prove_resume_finds_a_twice_killed_run_bitwise_equal(runs):
    arguments = [str(runs.folder / "dpo.yaml"), "run.job=dpo", "--steps", "2", "--out", str(runs.folder / "proof")]
    done = subprocess.run(
        [sys.executable, "-m", "megarl.cli", "prove-resume", *arguments], capture_output=True, text=True
    )
    assert done.returncode == 0 and done.stdout.count("yes") == 2, done.stdout + done.stderr


@pytest.mark.full
def test_experts_on_two_ranks_have_the_curves_of_one(runs):
    model = chat_model(runs.folder / "moe_model", "qwen3_moe")
    single = runs.start("moe", f"model.path={model}")
    sharded = runs.start("ep", f"model.path={model}", "learner.expert_model_parallel_size=2")
    assert_same_curves(sharded, single)
    assert_as_transformers(sharded, model)


@pytest.mark.full
@pytest.mark.parametrize("kind", ["full", "lora", "another reference"])
def test_a_killed_run_ends_as_an_undisturbed_one_also_without_its_stored_scores(runs, kind):
    reference = chat_model(runs.folder / "other", seed=1) if kind == "another reference" else runs.model
    settings = {"full": [], "lora": ["learner.lora.rank=4"], "another reference": [f"model.reference={reference}"]}[
        kind
    ]
    whole = runs.start(f"whole {kind}", *settings)
    assert_as_transformers(whole, reference)
    settings.append("run.checkpoint_every=1")  # each save waits for the one before it
    killed = runs.start(f"killed {kind}", *settings, failpoint="rank 0 update 4", status=1)
    assert read_status(killed).go_on.startswith("megarl dpo ")
    if kind == "full":
        runs.start(killed.name, *settings, "--resume", failpoint="rank 0 update 2", status=1)
        assert "resuming from" in runs.said and "scored" not in runs.said
        recorded = metrics_of(killed)
        assert len(recorded) > 3 and recorded == metrics_of(whole)[: len(recorded)]
    (killed / FILE).write_text("damaged")
    runs.start(killed.name, *settings, "--resume")
    assert "resuming from" in runs.said and "scored" in runs.said
    assert_same_curves(killed, whole)
