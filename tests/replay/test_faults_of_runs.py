"""Whole runs with a planted fault: what the run does about it, and what `megarl replay` says."""

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import oracle
import planted_faults
import pytest
import torch
from generated import inputs
from safetensors.torch import load_file, save_file
from small_runs import metrics_of, rows_of
from whole_runs import megarl

pytestmark = pytest.mark.processes


@pytest.fixture
def train(tmp_path, shared_folder, monkeypatch):
    """train(settings, fault) -> the CompletedProcess of a run in ./run, with a checkpoint after two steps."""
    (cache := shared_folder / "job models").mkdir(exist_ok=True)
    monkeypatch.chdir(tmp_path)

    def run(settings="", fault="", family="qwen2", failpoint="", name="run"):
        if not (tmp_path / "job").exists():
            inputs.write_inputs(tmp_path / "job", {"+policy": (family,)}, cache)
        monkeypatch.chdir(tmp_path / "job")
        hook = {"MEGARL_TEST_HOOK": planted_faults.__file__, planted_faults.VARIABLE: fault} if fault else {}
        arguments = ["run.export=false", "reward.grade_truncated=true", *settings.split()]
        return megarl("train", "base.yaml", name, *arguments, variables=hook, failpoint=failpoint)

    return run


def command(line, status=0):
    program, *arguments = shlex.split(line)
    assert program == "megarl"
    done = subprocess.run(
        [sys.executable, "-P", "-m", program, *arguments], capture_output=True, text=True, timeout=300
    )
    assert done.returncode == status, done.stdout + done.stderr[-4000:]
    return done.stdout + done.stderr


def contents(folder):
    return {path: path.is_file() and (path.read_bytes(), path.stat().st_mtime_ns) for path in Path(folder).rglob("*")}


def replayed(line):
    """What a replay prints, and its page. It leaves the run as it is."""
    before = contents("run")
    said = command(line)
    assert contents("run") == before
    return said, Path(re.search("page: (.*)", said)[1]).read_text()


def advised(done):
    return re.search(r"megarl replay run --step \d+", done.stdout + done.stderr)[0]


def norms_in(said):
    return [(float(a), float(b)) for a, b in re.findall(r"│ \d+ +│ (\d[\d.e-]*) +│ (\d[\d.e-]*) +│", said)]


@pytest.mark.parametrize(
    ("family", "settings", "layouts"),
    [
        ("qwen2", "recipe.kl_coef=0.1 recipe.kl_target=0.001", [""]),
        pytest.param(
            "qwen3_moe",
            "recipe=ppo learner.lora.rank=4 rollout.sampling_mask=true rollout.top_k=8 schedule.max_staleness=1 "
            "recipe.mismatch=token_tis environment.name=user_code:scored_turns",
            ["learner.pipeline_model_parallel_size=2", "learner.expert_model_parallel_size=2"],
            marks=pytest.mark.full,
        ),
        pytest.param(
            "llama",
            "recipe=dapo learner.world_size=2 recipe.score_centering=true schedule.epochs=2",
            [
                f"learner.world_size=2 learner.{kind}_parallel_size=2"
                for kind in ("tensor_model", "context", "pipeline_model")
            ],
            marks=pytest.mark.full,
        ),
    ],
)
def test_a_healthy_run_is_reproduced_in_any_layout_and_nothing_is_reported(train, family, settings, layouts):
    settings += " run.steps=6 run.checkpoint_every=3 schedule.minibatch_prompts=2"
    assert train(settings, family=family, failpoint="rank 0 rollout 6").returncode == 1
    recorded = [row["optim/grad_norm_max"] for row in metrics_of(Path("run"))[-2:]]
    for layout in layouts:
        said, page = replayed(f"megarl replay run {layout}")
        assert "replaying steps 4 to 5" in said and "nothing unusual was found" in said and "to continue" not in said
        assert [value for pair in norms_in(said) for value in pair] == pytest.approx(
            sorted(recorded * 2, key=recorded.index), rel=1e-4
        )
        assert all(part in page for part in ("by parameter", "by engine", "by weight version", "by position", "ratio"))
    assert not Path("run/incidents").exists()
    assert "has not kept that step; use one of 4, 5" in command("megarl replay run --step 2", 2)
    assert "change only the learner's layout" in command("megarl replay run optim.lr=1", 2)


@pytest.mark.full
def test_an_extreme_advantage_is_named_and_the_run_resumes_without_its_prompt(train):
    settings = "recipe=dr_grpo run.steps=19 run.checkpoint_every=15 run.on_spike=stop rollout.max_response_tokens=4"
    done = train(settings, "reward 18")
    assert done.returncode == 1 and "run.on_spike=stop ended the run" in done.stderr
    said, page = replayed(advised(done))
    prompt = re.search(
        r"step 18: the gradient norm of update 1 .* without prompt (\S+); sample 1 of prompt \1 has", said
    )[1]
    assert "with reward 1e+04" in said and "step 17:" not in said and f"sample 1 of prompt {prompt}" in page
    command(re.search("to continue: (.*)", said)[1])
    later = [row["prompt_id"] for step in range(16, 20) for row in rows_of(Path(f"run/samples/step_{step:06d}.jsonl"))]
    assert len(later) == 4 * 16 and prompt not in later
    assert "is not a prompt of data.train" in command(
        "megarl train run/config.yaml --resume schedule.skip_prompts=[x]", 2
    )


@pytest.mark.full
def test_a_run_that_goes_on_after_a_spike_keeps_its_checkpoint_for_the_replay(train):
    settings = "recipe=dr_grpo run.steps=21 run.checkpoint_every=1 run.keep_checkpoints=1 rollout.max_response_tokens=4"
    done = train(settings, "reward 18")
    assert done.returncode == 0 and advised(done).endswith("18")
    assert sorted(path.name[-2:] for path in Path("run/checkpoints").glob("step_*")) == ["17", "21"]
    said, _ = replayed(advised(done))
    assert "sample 1 of prompt" in said and "first write step_000017 into run/checkpoints/LATEST" in said


@pytest.mark.parametrize("layout", ["", pytest.param("learner.tensor_model_parallel_size=2", marks=pytest.mark.full)])
def test_a_nan_weight_is_named_with_the_first_module_that_it_spoils(train, layout):
    assert train("run.steps=0").returncode == 2  # which only writes the inputs
    model = Path("models/own")
    subprocess.run(["cp", "-rL", "models/policy", model], check=True)
    weights = load_file(model / "model.safetensors")
    weights["model.layers.2.mlp.up_proj.weight"][-1, 5] = torch.nan
    save_file(weights, model / "model.safetensors", metadata={"format": "pt"})
    done = train(f"model.path={model}")
    assert done.returncode == 1 and "the learner's log-probs are NaN or Inf" in done.stderr
    assert not [*Path("run").glob("rollouts/*")]
    said, _ = replayed(f"{advised(done)} {layout}")
    assert "the weights of decoder.layers.2.mlp.linear_fc1.weight hold NaN or Inf" in said
    assert "the first module that produces NaN or Inf is decoder.layers.2.mlp.linear_fc1\n" in said
    if not layout:  # the folder has no results, so another run may begin there
        assert train("run.steps=1").returncode == 0 and [*Path("run").glob("history/*/incidents/*/incident.json")]
        assert "has nothing to replay" in command("megarl replay run", 2)


@pytest.mark.parametrize(
    "settings",
    [
        "",
        pytest.param("rollout.placement=disaggregated learner.world_size=2 recipe=ppo", marks=pytest.mark.full),
        pytest.param("schedule.max_staleness=1 recipe.mismatch=token_tis", marks=pytest.mark.full),
    ],
)
def test_a_wrong_engine_is_restarted_and_nothing_is_learned_from_its_samples(train, settings):
    done = train(f"rollout.engines=2 rollout.verify_every=0 {settings}", r"weights 1 1\.1")
    assert done.returncode == 0, done.stderr
    assert re.search("alarm: the log-probs of rollout engine 1 differ .* engine 1 is restarted", done.stdout)
    assert max(row["mismatch/probe"] for row in metrics_of(Path("run"))) < 1e-5
    report = oracle.replay("run")
    assert not report.differences and not report.unchecked
    said, _ = replayed(advised(done))
    assert "step 2: the log-probs of engine 1 differ" in said and "test the GPUs of engine 1" in said
    assert "engine 0 differ" not in said


@pytest.mark.full
@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ("rollout.engines=1", "a restart has not helped"),
        ("rollout.engines=2 learner.world_size=2", "several engines are wrong"),
        ("rollout.engines=1 data.eval=data/test.jsonl run.evaluate_every=1", "a restart has not helped"),
    ],
)
def test_engines_that_stay_wrong_stop_the_run_and_a_resume_never_learns_from_them(train, settings, cause):
    done = train(f"rollout.verify_every=0 {settings}", r"weights 3 \d\.\d")
    assert done.returncode == 1 and cause in done.stderr and "had the learner's checksums" in done.stderr
    assert "step 4: the log-probs of engine 0 differ" in replayed(advised(done))[0]
    assert train(f"rollout.verify_every=0 {settings} --resume").returncode == 0
    assert not oracle.replay("run").differences


@pytest.mark.full
def test_an_engine_that_is_sure_of_wrong_tokens_is_found_although_it_agrees_within_its_masks(train):
    done = train("rollout.sampling_mask=true rollout.top_k=1 rollout.verify_every=0 run.steps=2", r"weights 1 0\.1")
    assert done.returncode == 0 and "engine 0 is restarted" in done.stdout
    assert "step 2: the log-probs of engine 0 differ" in replayed(advised(done))[0]


@pytest.mark.full
def test_one_wrong_logprob_costs_no_restart_and_is_named(train):
    done = train(fault=r"token 2 0\.1")
    assert done.returncode == 0 and "the samples are generated again" in done.stdout and "restart" not in done.stdout
    assert train(name="healthy").returncode == 0 and metrics_of(Path("run")) == metrics_of(Path("healthy"))
    said, _ = replayed("megarl replay run")
    assert re.search(rf"step 3: token {planted_faults.WRONG_PLACE} .* and -9 by engine 0\n", said)
    assert "engine 0 differ from" not in said.partition("step 3: token")[2]


@pytest.mark.full
def test_one_wrong_engine_among_16_is_named_in_its_first_step(train):
    settings = (
        "rollout.engines=16 data.train=data/second.jsonl schedule.prompts_per_step=16 schedule.samples_per_prompt=2"
    )
    done = train(
        f"{settings} optim.lr=0.0 run.steps=1 rollout.max_response_tokens=4 rollout.verify_every=0", "scripted"
    )
    assert done.returncode == 0, done.stderr
    (alarm,) = [line for line in done.stdout.splitlines() if "alarm: the log-probs" in line]
    found = re.search(
        rf"engine {planted_faults.SCRIPTED_WRONG} differ from the learner's by (\S+) .* is restarted", alarm
    )
    assert float(found[1]) / 16 < 1e-3 < float(found[1]), "pooled, it would have passed"
    assert metrics_of(Path("run"))[0]["mismatch/max"] < 1e-5
    assert json.loads(Path("run/incidents/step_000001/incident.json").read_text())["spares_checkpoint"]
