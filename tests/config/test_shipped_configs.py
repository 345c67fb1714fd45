"""The shipped configs start as they are: against a stand-in for the hub, from an empty folder."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from chat_templates import TEMPLATES, tokenizer_for
from config_table import ONE_GPU, PAGE, planned_hours, planned_layout, table
from published_data import ANSWER, ROWS, push_data_sets
from published_models import MODELS, WITH_IMAGES, published_files, shrunk_qwen

from megarl.cli import main
from megarl.config import load_config
from megarl.config.load import read_yaml
from megarl.config.run import RunConfig
from megarl.config.shipped import CONFIGS
from megarl.data.loading import load_splits
from megarl.data.tasks import load_tasks
from megarl.loop.preflight import check_run
from megarl.planner.nodes import gpus_of
from megarl.planner.search import refusal_of
from megarl.planner.speed_settings import pasted
from megarl.runtime.libraries.versions import LOCKS
from megarl.types import UserError

ON_GPUS = [*MODELS, *WITH_IMAGES]
FAST = ("qwen3_32b", "qwen3_vl_4b")
NEW = (ONE_GPU, "dr_grpo_1_5b", "justrl_1_5b", "dapo_32b")
SMALL = """run.steps=2 model.precision=fp32 learner.world_size=1 learner.tensor_model_parallel_size=1 rollout.engines=1
    learner.pipeline_model_parallel_size=1 rollout.tensor_parallel_size=1 rollout.max_response_tokens=24
    data.max_prompt_tokens=512 eval.max_response_tokens=24 data.eval_limit=2 learner.micro_batch_tokens=2048
    schedule.prompts_per_step=4 schedule.minibatch_prompts=2"""


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def each(names):
    return pytest.mark.parametrize("name", [pytest.param(n, marks=[pytest.mark.full] * (n not in FAST)) for n in names])


def push_model(hub, name, **files):
    published = {file: json.dumps(keys) for file, keys in published_files(name).items()}
    hub.push(f"models/{load_config(name).model.path}", published | files)


def train(name, *overrides):
    command = [sys.executable, "-m", "megarl.cli", "train", name, *overrides]
    return subprocess.run(command, capture_output=True, text=True, timeout=900)


def refusal(name):
    assert (done := train(name)).returncode == 2, done.stderr
    return done.stderr.splitlines()[-1]


def test_every_gpu_config_is_tested_here_and_saves_by_time():
    on_gpus = {name for name in CONFIGS if read_yaml(name, "")["model"]["precision"] == "bf16"}
    assert on_gpus - {"eval_paper", "study_paper"} == set(ON_GPUS)
    default = RunConfig().checkpoint_minutes
    assert all(0 < read_yaml(name, "")["run"].get("checkpoint_minutes", default) <= 60 for name in on_gpus)


@pytest.mark.slow
@each(ON_GPUS)
def test_it_is_planned_for_its_own_gpus_without_overrides(name, hub, capsys):
    push_model(hub, name)
    main(["plan", name, "--json"])
    best = json.loads(capsys.readouterr().out)[0]
    config, planned = load_config(name), load_config(name, pasted(best["settings"]).split())
    assert gpus_of(planned, planned.learner.world_size) == gpus_of(config, config.learner.world_size)


@pytest.mark.slow
@each([name for name in (*ON_GPUS, "smollm2_135m_gsm8k") if name not in ("qwen3_4b_code", "qwen3_5_4b_terminal")])
def test_its_data_loads_in_the_published_layout(name, hub):
    push_data_sets(hub)
    config = load_config(name, [f"data.image_cache={Path('images').absolute()}"])
    splits = load_splits(config.data, "train", reward=config.reward)
    assert len(splits["train"]) == ROWS
    assert len(splits["eval"]) == len(config.data.eval_sets) * (config.data.eval_limit or ROWS)
    for problem in (*splits["train"], *splits["eval"]):
        assert "What is " in problem.text and problem.answer.strip("$") == ANSWER
        assert len(problem.images) == config.data.images


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.needs("bwrap")] * (name == "qwen3_4b_code"))
        for name in (*MODELS, "eval_paper")
        if name != "qwen3_5_4b_terminal"
    ],
)
def test_no_check_of_its_data_prompts_or_reward_refuses_it(name, hub, tmp_path, monkeypatch):
    """With its published config.json, but a tokenizer of bytes. The checks of GPUs can't pass here."""
    monkeypatch.setattr("megarl.loop.preflight.check_machine", lambda *_, **__: None)
    if name == "qwen4_35b_a3b":  # its engines need GPUs and vLLM 0.36
        monkeypatch.setattr("megarl.models.families.qwen4.Qwen4.check_vllm", lambda *_: None)
        monkeypatch.setattr("megarl.loop.preflight.model.check_generation", lambda *_, **__: None)
    push_data_sets(hub)
    tokenizer = tokenizer_for(TEMPLATES["qwen3"])
    tokenizer.save_pretrained(model := tmp_path / "model")
    keys = MODELS["llama_3_2_3b" if name == "eval_paper" else name][1] | {"eos_token_id": tokenizer.eos_token_id}
    (model / "config.json").write_text(json.dumps(keys))
    on_cpus = ["learner.precision_aware_optimizer=false", "rollout.routing_replay=false"]
    few_rows = ["schedule.prompts_per_step=16", "schedule.minibatch_prompts=16"]
    config = load_config(name, [f"model.path={model}", *on_cpus, *few_rows])
    assert check_run(config, "eval" if name == "eval_paper" else "train", resume=False, weights=False).problems["eval"]


@pytest.mark.full
def test_the_code_configs_subsets_load_and_its_prompts_show_the_starter_code(hub):
    push_data_sets(hub)
    splits = load_tasks(load_config("qwen3_4b_code"), "train")
    assert (len(splits["train"]), len(splits["eval"])) == (3 * ROWS, ROWS)
    assert all("def add(self" in problem.text for problem in splits["eval"])


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.fresh
def test_a_licence_or_a_conversion_is_named_with_its_step(hub):
    push_data_sets(hub)
    hub.refusal = "meta-llama", 401, {"X-Error-Code": "GatedRepo"}
    assert "/meta-llama/Llama-3.2-3B-Instruct, then run `hf auth login`" in refusal("llama_3_2_3b")
    remote_code = json.dumps({"auto_map": {"AutoTokenizer": ["tokenization_moonshot.TikTokenTokenizer", None]}})
    push_model(hub, "moonlight_16b_a3b", **{"tokenizer_config.json": remote_code, "tiktoken.model": ""})
    assert "`megarl convert tokenizer DIR`" in refusal("moonlight_16b_a3b")
    fp8 = {"quantization_config": {"quant_method": "fp8", "weight_block_size": [128, 128]}}
    push_model(hub, "deepseek_v3", **{"config.json": json.dumps(MODELS["deepseek_v3"][1] | fp8)})
    assert "`megarl convert dequantize deepseek-ai/DeepSeek-V3@" in refusal("deepseek_v3")


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.fresh
@pytest.mark.parametrize("name", NEW)
def test_it_trains_two_steps_with_a_shrunk_model(name, hub, tmp_path):
    config = load_config(name)
    push_data_sets(hub)
    hub.push(f"models/{config.model.path}", shrunk_qwen(tmp_path / "published", name))
    overlong = ["recipe.overlong_cache_tokens=8"] * bool(config.recipe.overlong_cache_tokens)
    done = train(name, *SMALL.split(), "reward.lenient=true", *overlong)
    assert done.returncode == 0, done.stdout + done.stderr
    steps = [*map(json.loads, Path(config.run.dir, "metrics.jsonl").read_text().splitlines())]
    assert [step["step"] for step in steps] == [0, 1, 2] and max(step.get("optim/grad_norm", 0) for step in steps) > 0


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.fresh
@pytest.mark.parametrize(
    ("name", "overrides"),
    [
        pytest.param(
            "qwen3_4b_code", "tasks.primeintellect.weight=6 tasks.taco.weight=12", marks=pytest.mark.needs("bwrap")
        ),
        ("qwen3_30b_a3b_async", "learner.expert_model_parallel_size=1 schedule.samples_per_prompt=4"),
    ],
)
def test_the_code_and_the_asynchronous_config_train_with_a_shrunk_model(name, overrides, hub, tmp_path):
    config = load_config(name)
    push_data_sets(hub)
    hub.push(f"models/{config.model.path}", shrunk_qwen(tmp_path / "published", name))
    done = train(name, *SMALL.split(), *overrides.split(), "eval.samples_per_prompt=1")
    assert done.returncode == 0, done.stdout + done.stderr
    steps = [*map(json.loads, Path(config.run.dir, "metrics.jsonl").read_text().splitlines())]
    assert [step["step"] for step in steps] == [0, 1, 2] and steps[-1]["reward/error"] == 0


@pytest.mark.processes
def test_the_terminal_config_names_the_step_that_its_first_lines_give():
    with pytest.raises(UserError, match="after: ") as refused:
        load_tasks(load_config("qwen3_5_4b_terminal"), "train")
    step = str(refused.value).partition("after: ")[2].replace(str(LOCKS), "megarl/locks")
    assert step in CONFIGS["qwen3_5_4b_terminal"].read_text()


def test_the_first_run_fits_one_gpu_of_24_gb_and_takes_under_an_hour():
    layout = planned_layout(ONE_GPU)
    assert refusal_of(layout.config, layout.memory) is None and max(planned_hours(ONE_GPU)) < 1


@pytest.mark.slow
def test_the_manual_has_the_generated_table():
    assert table() in PAGE.read_text(), "run tests/config/config_table.py"
