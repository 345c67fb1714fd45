"""The main job through the command line: real ranks, a real engine, the built-in model and task."""

import gzip
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from megarl.commands.prove_resume import TIMED
from megarl.runtime.memory import GIB, SPARE_BYTES

pytestmark = pytest.mark.processes

ROOT = Path(__file__).parents[2]
SETTINGS = [
    "schedule.prompts_per_step=16",
    "schedule.samples_per_prompt=4",
    "schedule.minibatch_prompts=8",
    "data.eval_limit=16",
    "rollout.max_sequences=128",
    "recipe=grpo",
]


ONE_RANK = ["learner.world_size=1", "learner.tensor_model_parallel_size=1"]  # half the processes


def command(folder: Path, *arguments: str) -> list[str]:
    config = str(ROOT / "configs/quickstart.yaml")
    return [sys.executable, "-m", "megarl.cli", "train", config, f"run.dir={folder}", *SETTINGS, *arguments]


def run(folder: Path, *arguments: str) -> subprocess.CompletedProcess:
    done = subprocess.run(command(folder, *arguments), cwd=ROOT, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def metrics(folder: Path) -> dict[int, dict]:
    rows = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    assert len({row["step"] for row in rows}) == len(rows), "a step was recorded twice"
    return {row["step"]: {k: v for k, v in row.items() if not k.startswith(TIMED)} for row in rows}


# A KL whose weight and reference move: both go on from the checkpoint.
RESUMED = [
    "run.steps=4",
    "run.checkpoint_every=2",
    "recipe.kl_coef=0.1",
    "recipe.kl_target=0.001",
    "schedule.reference_every=2",
]


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("runs") / "uninterrupted"
    run(folder, *RESUMED)
    return folder


def check_tokens(samples):
    """Of samples that were learned from, what each token was worth."""
    recorded = [(sample, sample["by_token"]) for sample in samples if "by_token" in sample]
    assert recorded
    for sample, tokens in recorded:
        assert {len(values) for values in tokens.values()} == {sample["tokens"]}
        assert "".join(tokens["text"]).startswith(sample["response"])
        assert max(map(abs, tokens["mismatch"])) < 1e-3
        (advantage,) = set(tokens["advantage"])
        assert advantage == 0 or (advantage > 0) == (sample["status"] == "correct")  # 0: it has a KL alone
    first, second = recorded[0], recorded[-1]  # of the step's two updates
    assert set(first[1]["ratio"]) == {1} != set(second[1]["ratio"])


@pytest.mark.fresh  # for its memory; the runs that are compared with it are forks
def test_every_step_agrees_with_the_engine_and_is_recorded(uninterrupted):
    rows = metrics(uninterrupted)
    assert sorted(rows) == [0, 1, 2, 3, 4]
    assert rows[0]["eval/mismatch/mean"] < 1e-3 and rows[4]["eval/mismatch/mean"] < 1e-3
    for step in range(1, 5):
        assert rows[step]["mismatch/mean"] < 1e-3
        assert rows[step]["updates/count"] == 2
        samples = [json.loads(x) for x in (uninterrupted / f"samples/step_{step:06d}.jsonl").read_text().splitlines()]
        assert len(samples) == 64 and all(s["weight_versions"] == [step - 1] * 2 for s in samples)
        check_tokens(samples)
    times = json.loads((uninterrupted / "metrics.jsonl").read_text().splitlines()[-1])
    for phase in ("rollout", "grading", "annotate", "update", "weight_sync", "checkpoint"):
        assert times[f"time/{phase}"] > 0
    assert times["speed/tflops"] > 0 and "speed/mfu" not in times
    held = [json.loads(line) for line in (uninterrupted / "metrics.jsonl").read_text().splitlines()[1:]]
    for processes in ("ranks", "engines"):  # a process may keep SPARE_BYTES of what it has freed
        gib = [row[f"memory/{processes}"] for row in held]
        assert 0.1 < gib[-1] < 1.05 * max(gib[:2]) + SPARE_BYTES / GIB, (processes, gib)
    assert {"config.yaml", "versions.json", "tensorboard", "hf", "checkpoints"} <= {
        p.name for p in uninterrupted.iterdir()
    }


def test_a_killed_run_resumes_to_the_uninterrupted_one(uninterrupted, tmp_path):
    killed = subprocess.run(
        command(tmp_path, *RESUMED),
        env={**os.environ, "MEGARL_FAILPOINT": "rank 1 update 4"},
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=300,
    )
    output = killed.stdout
    assert killed.returncode == 1
    assert "rank 1 was killed by SIGKILL" in output and "--resume" in output, output
    assert "Traceback" not in output
    assert (tmp_path / "checkpoints/LATEST").read_text().strip() == "step_000002"

    (tmp_path / "checkpoints/LATEST").unlink()  # the newest complete one is found without
    output = run(tmp_path, *RESUMED, "learner.offload=all", "--resume").stdout
    assert (
        "resuming from" in output
        and f"at step 2; earlier settings and later metrics are in {tmp_path / 'history/001'}" in output
    )
    assert (tmp_path / "history/001/samples/step_000003.jsonl").exists()
    assert metrics(tmp_path) == metrics(uninterrupted)
    assert len({row["policy/kl_coef"] for step, row in metrics(tmp_path).items() if step}) == 4
    resumed, expected = (load_file(folder / "hf/model.safetensors") for folder in (tmp_path, uninterrupted))
    assert all(torch.equal(resumed[name], expected[name]) for name in expected)


@pytest.mark.full
def test_a_run_that_gets_sigterm_saves_at_once_and_resumes_to_the_uninterrupted_one(uninterrupted, tmp_path):
    """In a rollout, on one rank alone; in an update; in the last evaluation, after which the reference would move."""
    for failpoint, step in (("rank 1 rollout 2 term", 1), ("rank 0 update 2 term", 3), ("rank 0 evaluate 1 term", 4)):
        variables = os.environ | {"MEGARL_FAILPOINT": failpoint}
        again = command(tmp_path, *RESUMED, "--resume")
        done = subprocess.run(again, cwd=ROOT, env=variables, capture_output=True, text=True, timeout=900)
        assert done.returncode == 130 and "Traceback" not in done.stderr, done.stdout + done.stderr
        assert f"stopped by SIGTERM after step {step}, which is saved" in done.stdout
        assert (tmp_path / "checkpoints/LATEST").read_text().strip() == f"step_{step:06d}"
    assert "eval/prompts" not in metrics(tmp_path)[4] and not (tmp_path / "hf").exists()
    run(tmp_path, *RESUMED, "--resume")
    assert metrics(tmp_path) == metrics(uninterrupted)
    found, expected = (load_file(folder / "hf/model.safetensors") for folder in (tmp_path, uninterrupted))
    assert all(torch.equal(found[name], tensor) for name, tensor in expected.items())


@pytest.mark.full
def test_sigterm_in_a_profiled_rollout_is_an_ordinary_stop(tmp_path):
    arguments = command(tmp_path, "run.steps=3", "data.eval=null", "run.profile_steps=[2,2]", *ONE_RANK)
    variables = os.environ | {"MEGARL_FAILPOINT": "rank 0 rollout 2 term"}
    done = subprocess.run(arguments, cwd=ROOT, env=variables, capture_output=True, text=True, timeout=300)
    assert done.returncode == 130 and "stopped by SIGTERM after step 1" in done.stdout, done.stdout + done.stderr
    assert (tmp_path / "profile/rank_0.json.gz").exists()


@pytest.mark.full
def test_without_a_learning_rate_nothing_improves_and_a_stop_file_saves_and_ends(tmp_path):
    tmp_path.mkdir(exist_ok=True)
    (tmp_path / "STOP").touch()
    settings = ["run.steps=3", "optim.lr=0", "run.evaluate_every=1", "run.profile_steps=[1,1]"]
    output = run(tmp_path, *settings, *ONE_RANK).stdout
    rows = metrics(tmp_path)
    assert sorted(rows) == [0, 1] and "continue with --resume" in output
    assert (tmp_path / "checkpoints/LATEST").read_text().strip() == "step_000001"
    before, after = ({k: v for k, v in row.items() if k.startswith("eval/")} for row in (rows[0], rows[1]))
    assert before == after and rows[1]["updates/count"] == 2
    with gzip.open(tmp_path / "profile/rank_0.json.gz", "rt") as trace:
        names = {event.get("name") for event in json.load(trace)["traceEvents"]}
    assert {"rollout", "update"} <= names
    assert len(list((tmp_path / "profile").glob("*.gz"))) == 2, "there is no engine's trace"


@pytest.mark.parametrize(
    ("recipe", "settings", "expected"),
    [
        pytest.param(
            "ppo",
            [
                "critic.head_start_steps=1",
                "optim.warmup_steps=4",
                "recipe.mismatch=seq_tis",
                "learner.offload=optimizer",
                *ONE_RANK,
            ],
            {"updates/count": 2},
            marks=pytest.mark.full,
        ),
        pytest.param("iterative_dpo", ["schedule.epochs=2", *ONE_RANK], {"updates/count": 2}, marks=pytest.mark.full),
        pytest.param("dapo", ONE_RANK, {"updates/count": 2}, marks=pytest.mark.full),
        pytest.param("remax", ONE_RANK, {"samples/generated": 64 + 16}, marks=pytest.mark.full),
        pytest.param("reinforce_ada", ONE_RANK, {"samples/kept": 64}, marks=pytest.mark.full),
    ],
)
def test_critics_pairs_and_every_way_of_sampling_run_through_the_same_loop(tmp_path, recipe, settings, expected):
    run(tmp_path, f"recipe={recipe}", "run.steps=2", "run.export=false", "run.track_kl=true", *settings)
    rows = metrics(tmp_path)
    assert sorted(rows) == [0, 1, 2]
    assert rows[0]["eval/kl_k1"] == pytest.approx(0, abs=1e-5) and rows[2]["eval/kl_k3"] > 1e-7
    for step in (1, 2):
        assert {name: rows[step][name] for name in expected} == expected
        assert rows[step]["mismatch/mean"] < 1e-3
    samples = [json.loads(line) for line in (tmp_path / "samples/step_000001.jsonl").read_text().splitlines()]
    if recipe == "dapo":  # all-correct and all-wrong prompts were replaced by others
        assert rows[1]["samples/generated"] > 64 >= rows[1]["samples/kept"]
        assert len({sample["prompt_id"] for sample in samples}) == rows[1]["samples/generated"] / 4
    if recipe == "reinforce_ada":  # prompts without two right and two wrong were sampled on
        assert rows[1]["samples/generated"] == len(samples) > 64
    if recipe == "iterative_dpo":  # at most 8 of the 16 prompts have a pair: one mini-batch a pass
        assert all(0 < rows[step]["samples/kept"] <= 16 for step in (1, 2))
    if recipe == "ppo":
        warm_up = [0, 3e-4 / 4]  # begins where the policy does
        assert [rows[step]["optim/lr"] for step in (1, 2)] == pytest.approx(warm_up)
        assert rows[2]["critic/value_grad_norm"] > 0 and rows[1]["mismatch/correction"] == pytest.approx(1, abs=1e-3)


@pytest.mark.full
def test_steps_that_the_recipe_filters_away_entirely_move_nothing_and_are_logged(tmp_path):
    cold = ["rollout.temperature=0.01", "recipe=reinforce_rej", "optim.weight_decay=0.5"]  # no mixed groups
    run(tmp_path, "run.steps=2", "data.eval=null", *ONE_RANK, *cold)
    rows = metrics(tmp_path)
    assert [(rows[step]["samples/kept"], rows[step]["updates/skipped"]) for step in (1, 2)] == [(0, 1)] * 2
    trained, start = (load_file(f / "model.safetensors") for f in (tmp_path / "hf", ROOT / "megarl/data/base_model"))
    assert all(torch.equal(trained[name], start[name]) for name in start)


@pytest.mark.full
def test_distillation_moves_the_policy_towards_a_teacher_of_another_architecture(qwen3, tmp_path):
    settings = ["recipe=on_policy_distillation", f"model.reference={qwen3}", "optim.lr=1e-3", "data.eval=null"]
    run(tmp_path, "run.steps=5", "run.export=false", *settings, *ONE_RANK)
    kl = [row["policy/kl_k1"] for row in metrics(tmp_path).values()]
    assert len(kl) == 5 and 0 < sum(kl[-2:]) < 0.96 * sum(kl[:2]), kl


@pytest.mark.full
def test_prove_resume_finds_a_twice_killed_run_equal_to_an_undisturbed_one(tmp_path):
    proof = [sys.executable, "-m", "megarl.cli", "prove-resume", "quickstart", *SETTINGS, *ONE_RANK]
    done = subprocess.run([*proof, "--steps", "2", "--out", tmp_path / "out"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    verdicts = dict(re.findall(r"│ (\w[\w ]*?) +│ (\w+)", done.stdout))
    assert verdicts == dict.fromkeys(["prompts", "samples", "metrics", "weights and optimizer"], "yes")
    assert len(list((tmp_path / "out/killed/history").iterdir())) >= 1
