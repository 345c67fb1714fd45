"""megarl init --from, with the YAML of TRL's GRPO."""

from operator import attrgetter
from pathlib import Path

import pytest

from megarl.commands.init import write_translation
from megarl.config import load_config
from megarl.models.adapters import FUSED
from megarl.types import UserError

JOB = (
    "model_name_or_path: org/model\ndataset_name: org/problems\nreward_funcs: [scorers.mine.brief]\nnum_processes: 2\n"
)
PEFT, EXPERTS = "use_peft=true lora_dropout=0", "lora_target_parameters=[mlp.experts.gate_up_proj,experts.down_proj]"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def translated(overrides="", text=JOB):
    Path("job.yaml").write_text(text)
    write_translation(Path("job.yaml"), overrides.split(), Path("mine.yaml"))
    return load_config("mine.yaml")


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("", {"recipe.aggregation": "token_mean", "recipe.scale_eps": 1e-4, "recipe.mismatch": "none"}),
        ("", {"optim.lr_schedule": "linear", "optim.weight_decay": 0, "run.epochs": 3, "schedule.prompts_per_step": 2}),
        ("", {"reward.name": "scorers.mine:brief", "reward.correct_at": None, "reward.grade_truncated": True}),
        (
            "gradient_accumulation_steps=2 steps_per_generation=8 num_iterations=2 max_steps=80 warmup_steps=16",
            {
                "schedule.prompts_per_step": 16,
                "schedule.minibatch_prompts": 4,
                "run.steps": 10,
                "optim.warmup_steps": 2,
            },
        ),
        ("generation_batch_size=64", {"schedule.prompts_per_step": 8, "schedule.minibatch_prompts": 2}),
        ("gradient_accumulation_steps=4 steps_per_generation=2", {"schedule.prompts_per_step": 8}),
        ("loss_type=dr_grpo", {"recipe.aggregation": "seq_mean_token_sum_norm", "recipe.scale": "group_std"}),
        ("loss_type=cispo epsilon_high=5", {"recipe.clip": "cispo", "recipe.clip_high": 4, "recipe.clip_low": 1}),
        ("importance_sampling_level=sequence", {"recipe.ratio": "sequence_token", "recipe.clip_high": 0.2}),
        ("beta=0.04 scale_rewards=false", {"recipe.kl_estimator": "k3_ratio", "recipe.scale": "none"}),
        ("use_vllm=true", {"recipe.mismatch": "seq_tis", "recipe.rejection_low": 0, "recipe.rejection_high": 3}),
        ("use_vllm=true vllm_importance_sampling_mode=token_mask", {"recipe.mismatch": "token_icepop"}),
        ("loss_type=cispo", {"recipe.clip_high": 4}),
        ("use_vllm=true top_k=50 beta=0.1", {"rollout.sampling_mask": True, "rollout.allow_truncated_sampling": False}),
        ("use_vllm=true top_k=50 version=1.16", {"rollout.sampling_mask": False}),
        ("use_vllm=true top_p=0.9", {"rollout.sampling_mask": False}),
        ("use_vllm=true top_k=50 version=1.17.1", {"rollout.sampling_mask": True}),
        ("use_vllm=true top_k=50 version=1.17.1 vllm_mode=server", {"rollout.sampling_mask": False}),
        ("top_k=50", {"rollout.sampling_mask": False}),
        ("gradient_checkpointing=null", {"learner.recompute": "full"}),
        ("activation_checkpointing=false", {"learner.recompute": "none"}),
        ("save_steps=20", {"run.checkpoint_every": 20, "run.keep_every": 20, "run.checkpoint_minutes": 30}),
        ("save_total_limit=3", {"run.keep_every": 0, "run.keep_checkpoints": 3, "run.checkpoint_minutes": 0}),
        ("save_strategy=no", {"run.checkpoint_every": 0, "run.keep_every": 0, "run.checkpoint_minutes": 30}),
        ("save_steps=0.25 max_steps=80", {"run.keep_every": 20}),
        (
            "eval_strategy=steps logging_steps=4 save_strategy=best",
            {"run.evaluate_every": 4, "run.keep_best": "eval/score"},
        ),
        (
            "save_strategy=epoch eval_strategy=epoch load_best_model_at_end=true metric_for_best_model=eval_reward",
            {"run.every_epoch": ["checkpoint", "keep", "evaluate"], "run.keep_best": "eval/score"},
        ),
        ("warmup_steps=0.1", {"optim.warmup_ratio": 0.1}),
        ("warmup_steps=10 lr_scheduler_type=constant", {"optim.warmup_steps": 0}),
        ("use_peft=true lora_dropout=0", {"learner.lora.rank": 16, "learner.lora.targets": ["q_proj", "v_proj"]}),
        (f"{PEFT} {EXPERTS}", {"learner.lora.targets": ["experts"], "learner.lora.rank_of_experts": 16}),
        (f"{PEFT} {EXPERTS} lora_target_modules=[o_proj]", {"learner.lora.targets": ["o_proj", "experts"]}),
        (f"{PEFT} {EXPERTS} lora_target_modules=all-linear", {"learner.lora.targets": [*FUSED, "experts"]}),
        ("eval_strategy=steps eval_steps=7 temperature=0.7", {"eval.temperature": 0.7, "run.evaluate_every": 7}),
        (
            "reward_funcs=[a.f,accuracy_reward] reward_weights=[-1e-5,2]",
            {"reward.name": "- 1e-05 * a:f + 2 * trl.rewards:accuracy_reward"}
            | {"reward.correct_term": "trl.rewards:accuracy_reward"},
        ),
        (
            "reward_funcs=[accuracy,format] dataset_prompt_column=problem max_prompt_length=300 warmup_ratio=0.2 "
            "lr_scheduler_type=cosine_with_min_lr lr_scheduler_kwargs={min_lr_rate:0.1}",
            {"reward.as_messages": True, "data.prompt_key": "problem", "data.max_prompt_tokens": 300}
            | {"optim.warmup_ratio": 0.2, "optim.min_lr_ratio": 0.1},
        ),
    ],
)
def test_settings_and_defaults_keep_their_meaning(given, expected):
    config = translated(given)
    assert {key: attrgetter(key)(config) for key in expected} == expected


@pytest.mark.parametrize(
    ("given", "key"),
    [
        ("num_processes=", "num_processes"),
        ("model_name_or_path=", "model_name_or_path"),
        ("num_generations=5", "num_generations"),
        ("gradient_accumulation_steps=2 steps_per_generation=3", "steps_per_generation"),
        ("loss_type=vespo", "loss_type"),
        ("loss_type=cispo version=1.17.1", "epsilon_high"),
        ("use_peft=true", "lora_dropout"),
        (f"{PEFT} lora_target_parameters=[mlp.experts.down_proj]", "lora_target_parameters"),
        ("min_p=0.1", "min_p"),
        ("beta=0.1 sync_ref_model=true", "ref_model_mixup_alpha"),
        ("reward_funcs=[cosine]", "reward_funcs"),
        ("reward_weights=[1,2]", "reward_weights"),
        ("learning_rat=1", "learning_rat"),
    ],
)
def test_what_has_no_equivalent_gets_one_line_with_its_key(given, key):
    with pytest.raises(UserError, match=rf"^(job.yaml|command line): {key}[=:][^\n]*$"):
        translated(given)
    assert not Path("mine.yaml").exists()


def test_the_values_of_ignored_keys_are_not_copied():
    assert (
        translated(text=f'{JOB}hub_token: private\nsystem_prompt: "One\\n#### two"').data.system_prompt
        == "One\n#### two"
    )
    assert Path("mine.yaml").read_text().endswith("#   hub_token\n") and "private" not in Path("mine.yaml").read_text()


def test_defaults_that_have_changed_are_listed_unless_the_job_sets_or_never_reads_them():
    translated("temperature=0.7")
    text = Path("mine.yaml").read_text()
    assert "beta=0.0; it was 0.04 before 0.19" in text and "grpo before 0.16, bnpo before 0.22" in text
    assert "temperature=" not in text and "vllm_importance_sampling_mode=" not in text


@pytest.mark.parametrize(
    ("version", "expected"),
    [
        ("0.15.2", (0.04, "none", "seq_mean_token_mean", 256)),
        ("0.18", (0.04, "none", "token_mean", 256)),
        ("0.20", (0, "none", "token_mean", 256)),
        ("v0.23.0", (0, "token_tis", "token_mean", 256)),
        ("1.10", (0, "seq_tis", "token_mean", 512)),
    ],
)
def test_a_job_of_a_named_release_gets_its_defaults(version, expected):
    with pytest.raises(UserError, match="version=latest: expected a release from 0.15 on"):
        translated("version=latest")
    keys = attrgetter("recipe.kl_coef", "recipe.mismatch", "recipe.aggregation", "rollout.max_response_tokens")
    assert keys(translated(f"use_vllm=true version={version}")) == expected


@pytest.mark.parametrize(("row", "expected"), [('{"prompt": "1", "image": "a.png"}', True), ('{"prompt": "1"}', False)])
def test_local_rows_decide_whether_the_job_has_images(row, expected):
    Path("rows.jsonl").write_text(row)
    model = "org/model" if expected else "org/Model-VL-2B"
    assert translated(f"dataset_name=rows.jsonl model_name_or_path={model}").data.images == expected


@pytest.mark.parametrize(("version", "is_listed"), [("1.21", False), ("9.0", True)])
def test_a_release_after_the_pinned_one_is_listed(version, is_listed):
    translated(f"version={version}")
    assert ("megarl knows TRL up to" in Path("mine.yaml").read_text()) == is_listed


@pytest.mark.parametrize(("version", "is_listed"), [("1.16", True), ("1.20", False)])
def test_a_kl_that_was_weighted_by_the_sequences_ratio_is_listed(version, is_listed):
    translated(f"beta=0.1 importance_sampling_level=sequence version={version}")
    assert ("The KL is weighted" in Path("mine.yaml").read_text()) == is_listed


def test_the_jobs_trackers_are_named_but_not_turned_on():
    run = translated("report_to=[wandb,mlflow] log_completions=true").run
    assert "run.wandb_project and run.mlflow_experiment and run.upload_samples=true" in Path("mine.yaml").read_text()
    assert (run.wandb_project, run.mlflow_experiment, run.upload_samples) == (None, None, False)
