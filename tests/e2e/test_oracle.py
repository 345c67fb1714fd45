"""The oracle accepts whole runs of every kind, and reports what is planted in their records."""

import ast
import json
import math
import shutil
import sys
from functools import reduce
from pathlib import Path

import numpy as np
import oracle
import pytest
import yaml
from documented_metrics import undocumented, unwritten
from filelock import FileLock
from oracle import replay
from oracle.failures import check_failures
from oracle.report import Inconsistent
from safetensors.torch import load_file, save_file
from small_runs import rows_of
from tiny_models import make_model
from transformers import AutoTokenizer
from whole_runs import train

BASE = {
    "run": {"steps": 3, "checkpoint_every": 0, "accept": ["ignored_reward"]},
    "model": {"path": "built-in", "precision": "fp32"},
    "data": {"train": "arithmetic", "train_limit": 64, "max_prompt_tokens": 48},
    "recipe": "grpo",
    "schedule": {"prompts_per_step": 4, "samples_per_prompt": 4},
    "optim": {"lr": 1e-3, "eps": 1e-4},
    "rollout": {"max_response_tokens": 12, "max_sequences": 32},
    "reward": {"name": "own:coin", "grade_truncated": True},
}
OWN = """
import zlib


def coin(response, answer):
    return float(zlib.crc32(response.encode()) % 2)


def logging_coin(data_source, solution_str, ground_truth, extra_info):
    return {"score": coin(solution_str, None), "characters": len(solution_str)}


def explaining(response, answer):
    code = zlib.crc32(response.encode())
    return {"score": float(code % 5 == 0), "feedback": answer if code % 2 else ""}


def graded(completions, **_):
    return [[0.0, 0.25, 0.6, 1.0, 1.0, None][zlib.crc32(text.encode()) % 6] for text in completions]


def advantage(rewards, prompts, correct, lengths):
    return (rewards - rewards.mean() + 0.1 * prompts * correct) / lengths.sqrt()


def objective(logprobs, log_ratio, advantages):
    return log_ratio.tanh() * advantages + 0.01 * logprobs, {"tokens": len(logprobs)}


async def play_with_rewards(episode):
    first = await episode.generate(max_tokens=3)
    episode.reward(0.25 + coin(first, None))
    episode.log_metric("characters", len(first))
    episode.count_tool_call("coin")
    return await play(episode)


def crashing(response, answer):
    return 6 / (zlib.crc32(response.encode()) % 4) - 4


async def play_or_crash(episode):
    return crashing(await episode.generate(max_tokens=3), None)


async def play(episode):
    first = await episode.generate(max_tokens=3)
    episode.say("1+1=")
    return coin(first + await episode.generate(max_tokens=3), None)
"""
CHAT = (
    "{{ opening }}{% for m in messages %}{{ m.role | length }}+{{ m.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}9+{% endif %}"
)
UPDATES = "schedule.epochs=2 schedule.minibatch_prompts=3"
MASKED = "rollout.sampling_mask=true recipe.old_policy=rollout"
BF16 = "model.precision=bf16 run.steps=1"
EXPERT_LORA = "learner.lora.rank=4 learner.lora.expert_rank=3 learner.lora.targets=[linear_qkv,experts] optim.lr=3e-3"
# FAMILY_oblong has experts whose gate and up together aren't square.
# FAMILY_all has no choice of experts, which bf16 would make otherwise for some token.
ALL_EXPERTS = dict.fromkeys(("glm4_moe", "gpt_oss", "qwen3_5_moe_text"), {"num_experts_per_tok": 4})
ALL_EXPERTS |= dict.fromkeys(("deepseek_v3", "moonlight"), {"num_experts_per_tok": 8, "n_group": 1})
# A run's model, other than the built-in one, and its settings.
QUICK = {
    "dapo": (
        None,
        f"recipe=dapo {UPDATES} recipe.kl_coef=0.05 recipe.kl_target=0.001 recipe.entropy_coef=0.01 optim.lr=2e-4 "
        "schedule.reference_every=2 rollout.temperature=1.3 optim.lr_schedule=cosine optim.warmup_steps=1 "
        "optim.min_lr_ratio=0.1 optim.grad_clip=0.5 optim.weight_decay=0.1 run.export_every=2",
    ),
    "ppo": (
        "qwen3_moe",
        "recipe=ppo schedule.epochs=2 critic.lr=3e-3 critic.head_start_steps=1 recipe.gamma=0.9 recipe.gae_lambda=0.8 "
        "recipe.value_clip=0.05 learner.lora.rank=4 learner.replay_routes=true reward.name=own:graded "
        "rollout.top_p=0.9 rollout.top_k=20 rollout.allow_truncated_sampling=true",
    ),
    "bf16": ("qwen2", f"{BF16} run.steps=2 run.keep_every=1"),
    "top_k": ("qwen2", f"{MASKED} rollout.top_k=20 learner.tensor_model_parallel_size=2 recipe.entropy_coef=0.01"),
}
FULL = {
    "crashes": (None, "environment.name=own:play_or_crash reward.name=math reward.grade_truncated=false"),
    "failing reward": (
        None,
        "recipe=reinforce reward.name=own:crashing schedule.samples_per_prompt=2 schedule.prompts_per_step=16",
    ),
    "rewarded": (
        None,
        "recipe=ppo environment.name=own:play_with_rewards environment.turn_rewards=true data.eval=arithmetic "
        "data.eval_limit=2 data.decontaminate=false",
    ),
    "stage": (None, f"{QUICK['dapo'][1]} run.init_from=runs/dapo run.steps=5 recipe=gspo recipe.kl_coef=0.1"),
    "dpo": ("llama", f"recipe=iterative_dpo {UPDATES} learner.world_size=2 run.track_kl=true"),
    "remax": (
        "mistral",
        "recipe=remax recipe.length_penalty=0.3 reward.name=0.7*own:graded+0.3*own:logging_coin run.track_kl=true "
        'data.train={"arithmetic":1,"sums.jsonl":1} data.eval=[arithmetic,sums.jsonl] data.eval_limit=2 '
        "data.decontaminate=false",
    ),
    "tasks": (
        None,
        "tasks.sums.data.train=sourced.jsonl tasks.sums.data.eval=sourced.jsonl tasks.sums.max_response_tokens=8 "
        "tasks.sums.reward.name=own:coin-0.5*own:graded tasks.sums.reward.grade_truncated=true "
        "tasks.sums.reward.correct_term=own:coin tasks.other.weight=3 tasks.other.data.eval=arithmetic "
        "data.eval_limit=2 data.decontaminate=false",
    ),
    "adaptive": ("gemma3", f"recipe=reinforce_ada recipe.samples_per_round=2 reward.name=own:graded {UPDATES}"),
    "stale": (
        "qwen3",
        "schedule.max_staleness=2 rollout.weight_update=in_flight run.steps=4 recipe.mismatch=token_icepop "
        "recipe.rejection=geometric recipe.rejection_low=0.9 recipe.rejection_high=1.1 recipe.backfill=budget "
        "recipe.backfill_rounds=2 optim.lr=3e-4 recipe.off_policy_limit=0.02",
    ),
    "centered": (
        None,
        f"{UPDATES} recipe.score_centering=true recipe.mismatch=token_tis recipe.mismatch_high=1.05 "
        "schedule.max_staleness=1 learner.tensor_model_parallel_size=2 environment.name=own:play",
    ),
    "centered masks": (
        "gemma4_text",
        f"{UPDATES} {MASKED} rollout.top_p=0.9 rollout.top_k=12 recipe=remax recipe.ratio=token recipe.clip=ppo "
        "recipe.score_centering=true recipe.entropy_coef=0.01 learner.context_parallel_size=2",
    ),
    "centered gspo": (
        "qwen2",
        f"{UPDATES} recipe=gspo recipe.clip_low=0.01 recipe.clip_high=0.01 recipe.score_centering=true "
        "recipe.centering_top_k=3 rollout.sampling_mask=true rollout.top_k=6 learner.pipeline_model_parallel_size=2",
    ),
    "tokens": (
        "glm4_moe",
        f"{UPDATES} recipe.entropy_share=0.6 recipe.covariance_clip=0.1 recipe.proximal=absolute_log_ratio "
        "recipe.proximal_level=token recipe.proximal_share=0.2 learner.router_aux_loss=0.1",
    ),
    "teacher": (
        "gpt_oss",
        "recipe=on_policy_distillation model.reference=models/llama recipe.reward_coef=0.5 recipe.kl_in=reward",
    ),
    "opsd": (
        "qwen2",
        "recipe=opsd data.train=solved.jsonl data.max_prompt_tokens=12 recipe.max_teacher_prompt_tokens=240 "
        "learner.pipeline_model_parallel_size=2 schedule.reference_every=2 learner.micro_batch_tokens=256",
    ),
    "sdpo": (
        None,
        f"recipe=sdpo {UPDATES} reward.name=own:explaining recipe.max_teacher_prompt_tokens=140 optim.lr=2e-4 "
        "learner.world_size=2 learner.micro_batch_tokens=128 model.reference=models/llama",
    ),
    "own": (
        "deepseek_v3",
        f"recipe=raft recipe.advantage=own:advantage recipe.token_objective=own:objective {UPDATES} "
        "learner.lora.rank=2 learner.lora.targets=[linear_qkv,linear_fc2] data.prompt_template=7+{problem} "
        "data.system_prompt=12",
    ),
    "episodes": (
        "chat",
        "recipe=reinforce_plus_plus recipe.kl_coef=0.1 recipe.kl_in=reward environment.name=own:play "
        "data.train=chats.jsonl data.chat_template=true data.chat_template_kwargs.opening=5 data.system_prompt=12",
    ),
    "top_p": (
        "qwen3",
        f"{MASKED} rollout.top_p=0.9 rollout.top_k=512 learner.context_parallel_size=2 recipe=remax recipe.ratio=token "
        "recipe.kl_coef=0.1 model.reference=models/llama data.eval=sums.jsonl data.eval_limit=2 "
        "data.decontaminate=false",
    ),
    "sft": (
        "chat",
        f"{UPDATES} data.train=chats.jsonl data.validation=chats.jsonl data.chat_template=true data.eval_limit=5 "
        "data.decontaminate=false run.steps=4",
    ),
    **{
        f"adapted {family}": (f"{family}_oblong", f"{EXPERT_LORA} {settings}")
        for family, settings in {
            "qwen3_moe": "learner.expert_model_parallel_size=2 schedule.epochs=2 learner.replay_routes=true",
            "glm4_moe": "learner.pipeline_model_parallel_size=2 learner.recompute=full",
            "gpt_oss": "learner.tensor_model_parallel_size=2 learner.recompute=selective",
            "deepseek_v3": "learner.tensor_model_parallel_size=2 learner.expert_model_parallel_size=2 recipe=ppo",
            "glm4_moe_lite": "learner.pipeline_model_parallel_size=2 learner.lora.targets=[experts]",
            "gemma4_moe": "learner.world_size=2",
            "nemotron_latent": "learner.tensor_model_parallel_size=2",
        }.items()
    },
    "balanced": ("gemma4_moe", "learner.router_aux_loss=0.5 run.steps=1"),
    "bf16 adapted": ("qwen3_5_moe_text_all", f"{BF16} {EXPERT_LORA} run.steps=2 run.keep_every=1"),
    "bf16 ppo": ("moonlight_all", f"{BF16} recipe=ppo learner.lora.rank=4 learner.tensor_model_parallel_size=2"),
    **{f"bf16 {family}": (family, BF16) for family in ("gemma3_text", "qwen3_5")},
    **{f"bf16 {name}": (f"{name}_all", BF16) for name in ("glm4_moe", "gpt_oss", "deepseek_v3", "qwen3_5_moe_text")},
}
RUNS = {name.replace(" ", "_"): case for name, case in (QUICK | FULL).items()}
KINK = None, "run.steps=1 recipe.old_policy=rollout recipe.proximal=absolute_log_ratio recipe.proximal_level=token"


def prepare(folder):
    folder.mkdir(exist_ok=True)
    (folder / "base.yaml").write_text(yaml.safe_dump(BASE))
    (folder / "own.py").write_text(OWN)
    said = [[("user", f"{i}+1="), ("assistant", str(i + 1)), ("user", f"{i}+2=")] for i in range(12)]
    rows = [
        {"question": [{"role": role, "content": text} for role, text in chat], "answer": str(i + 2)}
        for i, chat in enumerate(said)
    ]
    (folder / "chats.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    sums = [{"question": f"{i}+3=", "answer": str(i + 3)} for i in range(12)]
    (folder / "sums.jsonl").write_text("".join(json.dumps(row) + "\n" for row in sums))
    solved = [row | {"solution": row["answer"] if i % 3 else None} for i, row in enumerate(sums)]
    (folder / "solved.jsonl").write_text("".join(json.dumps(row) + "\n" for row in solved))
    sourced = [row | {"data_source": f"org/{'ab'[i % 2]}"} for i, row in enumerate(sums)]
    (folder / "sourced.jsonl").write_text("".join(json.dumps(row) + "\n" for row in sourced))


def model_in(folder, name):
    if not (model := folder / "models" / name).exists():
        family = "llama" if name == "chat" else name.removesuffix("_all").removesuffix("_oblong")
        oblong = {"moe_intermediate_size": 32} if name.endswith("_oblong") and family != "gpt_oss" else {}
        make_model(model, family, **ALL_EXPERTS[family] if name.endswith("_all") else oblong)
        if name == "chat":
            AutoTokenizer.from_pretrained(model, chat_template=CHAT).save_pretrained(model)
    return f"models/{name}"


def trained(folder, name):
    """The folder of a run, relative to `folder`. It is trained once."""
    run, (model, settings) = Path("runs", name), KINK if name == "kink" else RUNS[name]
    if "run.init_from" in settings:
        trained(folder, "dapo")
    if "model.reference" in settings:
        model_in(folder, "llama")
    if not (folder / run / "hf").exists():
        command = "sft" if name.startswith("sft") else "train"
        path = [f"model.path={model_in(folder, model)}"] if model else []
        train("base.yaml", run, *path, *settings.split(), folder=folder, command=command)
    return run


@pytest.fixture
def run_of(shared_folder, monkeypatch, without_torchvision):
    """run_of(name) -> its folder, relative to the working directory, which all tests share."""
    folder = shared_folder / "oracle"

    def get(name):
        with FileLock(f"{folder}.lock"):
            if not folder.exists():
                prepare(folder)
            monkeypatch.chdir(folder)
            return trained(folder, name)

    return get


@pytest.mark.processes
@pytest.mark.parametrize("name", [pytest.param(name, marks=() if name in QUICK else pytest.mark.full) for name in RUNS])
def test_the_oracle_accepts_a_right_run(run_of, name):
    report = replay(run_of(name))
    assert (report.differences, report.unchecked) == ([], [])
    scores = "validation/loss" if name == "sft" else "engine"
    weights = "the policy's first moment" if name.startswith("bf16") else "hf"
    assert all(report.compared[kind] > 0 for kind in (scores, "optim/grad_norm", weights))


@pytest.mark.processes
@pytest.mark.full
def test_the_oracle_derives_which_failures_are_scored_and_how(run_of):
    rows = rows_of((run := run_of("failing_reward")) / "samples/step_000001.jsonl")
    every_row = [row for file in run.glob("samples/step_*") for row in rows_of(file) if row["status"] == "error"]
    assert {(row.get("penalised"), row["reward"]) for row in every_row} >= {(True, -2), (True, -1), (None, None)}
    assert any(row["reward/penalised"] for row in rows_of(run_of("crashes") / "metrics.jsonl"))
    groups = [rows[i : i + 2] for i in range(0, len(rows), 2)]
    check_failures(groups, {})
    penalised = next(row for row in rows if row.get("penalised"))
    for planted in ({"reward": 0.0}, {"penalised": False}):
        with pytest.raises(Inconsistent, match="caused a failure"):
            check_failures([[row | planted if row is penalised else row for row in group] for group in groups], {})


@pytest.mark.processes
def test_the_metrics_that_runs_write_are_documented(run_of):
    assert undocumented(*map(run_of, QUICK)) == []


@pytest.mark.processes
@pytest.mark.full
def test_runs_write_exactly_the_documented_metrics_but_for_those_of_gpus(run_of):
    runs = [run_of(name) for name in ("dapo", "ppo", "remax", "tasks", "stale", "sft", "rewarded", "sdpo", "centered")]
    assert undocumented(*runs) == []
    # test_own_algorithm.py, test_published_methods.py and test_structured_outputs.py have these in their runs.
    elsewhere = {"custom/NAME/NAME", "episode/constrained", "episode/forced", "alarms/zero_gradient", "time/scoring"}
    elsewhere |= {f"added/{name}" for name in ("groups", "samples", "correct", "skipped")}
    elsewhere |= {"prompts/retired", "prompts/skipped"}  # rollout/test_controller.py checks their values
    elsewhere |= {"eval/maj@K", "eval/SET/maj@K"}  # need the math reward, as in samples/test_own_figures.py
    # test_dpo.py has these.
    of_pairs = ("margin", "accuracy", "chosen_reward", "rejected_reward")
    elsewhere |= {f"{group}/{name}" for group in ("dpo", "validation") for name in of_pairs}
    elsewhere |= {"validation/likelihood_accuracy", "validation/pairs", "time/reference"}
    # Only with missing verdicts, as in report/test_missing_verdicts.py.
    elsewhere |= {
        f"eval/{of_set}{name}@K/{end}"
        for of_set in ("", "SET/")
        for name in ("avg", "pass", "maj")
        for end in ("min", "max")
    }
    of_drafts = "engines/acceptance_length", "engines/break_even_length"
    assert {*unwritten(*runs)} == {*of_drafts, "memory/gpu_PHASE", "speed/mfu", *elsewhere}
    code = "".join(file.read_text() for file in Path(__file__).parents[2].glob("megarl/**/*.py"))
    assert 'f"memory/gpu_{' in code and '"speed/mfu"' in code and '"engines/acceptance_length"' in code


def test_the_oracle_imports_nothing_of_the_package():
    trees = [ast.parse(file.read_text()) for file in Path(oracle.__file__).parent.glob("*.py")]
    imports = [node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Import | ast.ImportFrom)]
    modules = {getattr(node, "module", name.name).partition(".")[0] for node in imports for name in node.names}
    allowed = {"oracle", "torch", "transformers", "safetensors", "huggingface_hub", "numpy", "pyarrow", "yaml"}
    assert modules - sys.stdlib_module_names == allowed


# ---- planted differences ---------------------------------------------------------------------------------------------


def setting(key, value):
    def plant(run):
        config, (*sections, name) = yaml.safe_load((run / "config.yaml").read_text()), key.split(".")
        section = reduce(dict.get, sections, config)
        assert section[name] != value
        section[name] = value
        (run / "config.yaml").write_text(yaml.safe_dump(config))

    return plant


def row(file, number, name, change):
    def plant(run):
        rows = rows_of(run / file)
        rows[number][name] = change(rows[number][name])
        (run / file).write_text("".join(json.dumps(one) + "\n" for one in rows))

    return plant


def metric(step, name, factor):
    return row("metrics.jsonl", step - 1, name, lambda value: value * factor)


def logprob(step, change):
    """Of the first token of the journal's first response."""

    def plant(run):
        file = next(run.with_suffix(".journal").glob(f"step_{step:06d}.*"))
        data = bytearray(file.read_bytes())
        start = data.index(b"\n", 16) + 1
        arrays = json.loads(data[16:start])["arrays"]
        assert [*arrays][:2] == ["token_ids", "logprobs"]
        np.frombuffer(data, np.float32, 1, start + 4 * arrays["token_ids"][1][0])[0] += change
        file.write_bytes(data)

    return plant


def weight(file, name, change):
    """Of one element."""

    def plant(run):
        tensors = {key: tensor.clone() for key, tensor in load_file(run / file).items()}
        next(tensor for key, tensor in tensors.items() if key.endswith(name)).view(-1)[0] += change
        save_file(tensors, run / file, metadata={"format": "pt"})

    return plant


def planted(run, plant, folder):
    """The report on a copy of the run."""
    for part in (run, run.with_suffix(".journal")):
        shutil.copytree(part, folder / part.name)
    plant(folder / run.name)
    return replay(folder / run.name)


def in_full(*case):
    return pytest.param(*case, marks=pytest.mark.full)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("name", "plant", "line"),
    [
        ("dapo", metric(1, "optim/grad_norm", 1.001), "step 1: optim/grad_norm is"),
        ("dapo", logprob(1, 1e-3), "step 1: the engine's log-prob of token 0"),
        ("dapo", setting("schedule.minibatch_prompts", 4), "step 1: updates/count is 4, not 2"),
        ("dapo", weight("exports/step_000002/hf/model.safetensors", "norm.weight", 1e-4), "step 2: hf: "),
        ("bf16", setting("optim.beta1", 0.8), "step 1: the policy's first moment"),
        ("bf16", metric(2, "optim/grad_norm", 1.5), "step 2: optim/grad_norm is"),
        in_full("dapo", weight("hf/model.safetensors", "1.mlp.up_proj.weight", 1e-3), "step 3: hf: layers.1.mlp.up"),
        in_full("dapo", metric(3, "optim/lr", 1.000001), "step 3: optim/lr is"),
        in_full("dapo", metric(2, "policy/kl_coef", 1.000001), "step 2: policy/kl_coef is"),
        in_full("dapo", metric(2, "policy/kl_k3", 1.01), "step 2: policy/kl_k3 is"),
        in_full("dapo", metric(1, "optim/loss", 1.01), "step 1: optim/loss is"),
        in_full("dapo", metric(1, "optim/grad_norm", math.nan), "step 1: optim/grad_norm is nan"),
        in_full("dapo", setting("optim.weight_decay", 0.09), "step 2: hf: "),
        in_full("dapo", setting("optim.grad_clip", 0.55), "step 1: optim/"),
        in_full("dapo", setting("recipe.std_ddof", 0), "step 1: optim/"),
        in_full("dapo", setting("rollout.temperature", 1.301), "step 1: the engine's log-prob"),
        in_full("dapo", setting("schedule.reference_every", 0), "step 3: optim/"),
        in_full("dapo", row("samples/step_000001.jsonl", 0, "reward", lambda r: abs(r - 0.1)), "step 1: optim/"),
        in_full("dapo", row("samples/step_000001.jsonl", 0, "response", lambda _: ""), "step 1: sample 0 of"),
        in_full("ppo", setting("recipe.gamma", 0.91), "step 1: critic/value_loss is"),
        in_full("ppo", setting("rollout.top_p", 0.91), "step 1: the engine's log-prob"),
        in_full("own", weight("adapter/adapter_model.safetensors", "lora_A.weight", 1e-3), "step 3: adapter: "),
        in_full("centered", setting("recipe.score_centering", False), "step 1: optim/grad_norm"),
        in_full("stale", setting("schedule.max_staleness", 0), "step 2: sample"),
        in_full("bf16", setting("recipe.aggregation", "seq_mean_token_sum"), "step 1: optim/"),
        in_full("bf16", setting("optim.beta2", 0.99), "step 1: the policy's second moment"),
        in_full("bf16", setting("optim.weight_decay", 0.02), "step 1: the policy's master weights"),
        in_full("bf16", logprob(2, 0.5), "step 2: the engine's log-prob of token 0"),
        in_full("tasks", setting("tasks.other.weight", 1), "step 1: sums has 1 of 4 prompts, for a share of 0.5"),
        in_full("tasks", setting("tasks.sums.weight", 0), "step 1: sums/sourced.jsonl:"),
        in_full("remax", setting("data.train.arithmetic", 3), "step 1: arithmetic has 2 of 4 prompts"),
    ],
)
def test_the_oracle_reports_a_planted_difference(run_of, tmp_path, name, plant, line):
    report = planted(run_of(name), plant, tmp_path)
    assert any(difference.startswith(line) for difference in report.differences), report


@pytest.mark.processes
def test_a_step_without_its_journal_is_unchecked(run_of, tmp_path):
    report = planted(run_of("dapo"), lambda run: next(tmp_path.glob("*.journal/step_000002.*")).unlink(), tmp_path)
    assert not report.differences
    assert [line[:32] for line in report.unchecked] == ["from step 2 on: neither rollouts"]


@pytest.mark.processes
@pytest.mark.full
def test_a_run_that_rounding_decides_is_unchecked_from_there_on(run_of):
    """The log-ratio to the engine is nothing but rounding, and its sign is the slope of its absolute value."""
    report = replay(run_of("kink"))
    assert not report.differences
    (line,) = report.unchecked
    assert line.startswith("from step 1 on: the kink of the proximal term in step 1 is within rounding")


@pytest.mark.processes
@pytest.mark.parametrize("name", ["top_k", pytest.param("top_p", marks=pytest.mark.full)])
def test_under_sampling_masks_on_policy_ratios_are_1_and_an_evaluation_has_its_own_distribution(run_of, name):
    rows = rows_of(run_of(name) / "metrics.jsonl")
    steps = [row for row in rows if "ratio/max" in row]
    assert steps and all(row["mismatch/max"] < 1e-4 and abs(row["ratio/max"] - 1) < 1e-4 for row in steps)
    if name == "top_p":
        assert rows[0]["eval/mismatch/max"] < 1e-4
        assert rows[0]["eval/entropy"] == pytest.approx(rows[1]["policy/entropy"], rel=0.02)  # both of all tokens
