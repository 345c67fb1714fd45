"""megarl init --from, with verl's overrides and YAML."""

import re
from operator import attrgetter
from pathlib import Path

import pytest

from megarl import cli
from megarl.commands.init import write_translation
from megarl.config import load_config, parse_config
from megarl.types import UserError

ACTOR, MODEL, ROLLOUT = (f"actor_rollout_ref.{name}" for name in ("actor", "model", "rollout"))
JOB = f"{MODEL}.path=models/small\ndata.train_files=[a/train.parquet,b/train.parquet]\n"
GRPO = f"{JOB}algorithm.adv_estimator=grpo\n{ROLLOUT}.n=4\n"
OVERLONG = (
    "reward.reward_manager.name=dapo +reward.reward_kwargs.max_resp_len=512 "
    "+reward.reward_kwargs.overlong_buffer_cfg={enable:true,len:128,penalty_factor:1.0}"
)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def translated(text, *overrides, name="job.sh"):
    Path(name).write_text(text)
    write_translation(Path(name), list(overrides), Path("mine.yaml"))
    return load_config("mine.yaml")


def refusals(text, *overrides):
    with pytest.raises(UserError) as error:
        translated(text, *overrides)
    assert not Path("mine.yaml").exists()
    return str(error.value).splitlines()


def test_a_checkpoint_is_refused_only_if_verl_would_resume_from_it():
    job = f"{GRPO}trainer.resume_from_path=checkpoints/global_step_5\n"
    (refusal,) = refusals(job, "trainer.resume_mode=resume_path")
    assert "trainer.resume_mode=resume_path: changes training" in refusal
    assert translated(job).model.path == "models/small"


def test_verls_defaults_are_written_out():
    config = translated(GRPO)
    recipe, schedule = config.recipe, config.schedule
    assert (recipe.aggregation, recipe.dual_clip, recipe.kl_coef, recipe.mismatch) == ("token_mean", 3, 0, "none")
    assert (schedule.prompts_per_step, schedule.minibatch_prompts, schedule.samples_per_prompt) == (1024, 256, 4)
    assert (config.eval.samples_per_prompt, config.eval.temperature, config.run.epochs) == (1, 0, 30)
    assert config.data.train == ["a/train.parquet", "b/train.parquet"] and config.model.precision == "bf16"
    assert config.reward.name == "verl.utils.reward_score:default_compute_score" and config.reward.grade_truncated
    assert re.search(rf"dual_clip: 3.0 +# {ACTOR}.clip_ratio_c \(default\)", Path("mine.yaml").read_text())


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (f"{ACTOR}.use_kl_loss=True", {"recipe.kl_coef": 0.001, "recipe.kl_estimator": "k3"}),
        ("data.filter_overlong_prompts=True data.max_prompt_length=300", {"eval.max_prompt_tokens": 300}),
        ("data.filter_overlong_prompts=True", {"run.accept": ["dropped_prompts", "partial_evaluation"]}),
        ("trainer.save_freq=20", {"run.checkpoint_every": 20, "run.keep_every": 20}),
        ("trainer.save_freq=20 trainer.max_actor_ckpt_to_keep=3", {"run.keep_every": 0, "run.keep_checkpoints": 3}),
        (f"trainer.save_freq=5 {ACTOR}.checkpoint.save_contents=[model,hf_model]", {"run.export_every": 5}),
        (f"{ACTOR}.kl_loss_coef=$UNUSED", {"recipe.kl_coef": 0}),
        (f"{ACTOR}.clip_ratio=0.1 {ACTOR}.clip_ratio_low=null", {"recipe.clip_low": 0.1, "recipe.clip_high": 0.2}),
        (f"{ACTOR}.policy_loss.loss_mode=gspo", {"recipe.ratio": "sequence_token", "recipe.dual_clip": None}),
        (f"{ACTOR}.policy_loss.loss_mode=sapo", {"recipe.aggregation": "seq_mean_token_mean"}),
        ("algorithm.norm_adv_by_std_in_grpo=False", {"recipe.scale": "none"}),
        ("algorithm.adv_estimator=reinforce_plus_plus algorithm.use_kl_in_reward=true", {"recipe.kl_in": "reward"}),
        (OVERLONG, {"recipe.overlong": "soft", "recipe.overlong_cache_tokens": 128, "recipe.wrong_reward": 0}),
        (f"{OVERLONG} reward.reward_manager.name=naive", {"recipe.overlong": "none"}),
        (
            "algorithm.filter_groups.enable=True",
            {"recipe.group_filter": "zero_variance", "recipe.backfill": "resample"},
        ),
        (
            "algorithm.rollout_correction={rollout_is:token,rollout_is_threshold:0.5_4}",
            {"recipe.mismatch": "token_icepop", "recipe.mismatch_low": 0.5, "recipe.mismatch_high": 4},
        ),
        (
            "algorithm.rollout_correction={rollout_rs:seq_sum_k1,rollout_rs_threshold:0.5_4}",
            {"recipe.rejection_low": 0.25, "recipe.rejection_high": 2},
        ),
        (f"{ROLLOUT}.top_p=0.9", {"rollout.allow_truncated_sampling": True, "rollout.top_k": 0, "eval.top_p": 1}),
        (f"{MODEL}.lora_rank=8", {"learner.lora.rank": 8, "learner.lora.alpha": 16}),
        (f"trainer.total_training_steps=25 {ACTOR}.optim.lr_warmup_steps_ratio=0.1", {"optim.warmup_steps": 2}),
        ("custom_reward_function.path=./scorers/mine.py", {"reward.name": "scorers.mine:compute_score"}),
        ("reward.custom_reward_function={path:/opt/a-b/mine.py,name:f}", {"reward.name": "mine:f"}),
        ("+data.apply_chat_template_kwargs.think=False", {"data.chat_template_kwargs": {"think": False}}),
        (
            "data.image_key=figures +data.mm_processor_kwargs.size={shortest_edge:4,longest_edge:9}",
            {"data.image_key": "figures", "data.image_processor": {"size": {"shortest_edge": 4, "longest_edge": 9}}},
        ),
        (f"{MODEL}.path=Qwen/Qwen3-VL-8B-Instruct", {"data.images": True}),
        ("data.image_key=images data.video_key=videos data.tokenizer=null", {"data.images": False}),
        (f"{MODEL}.lora_rank=8 {MODEL}.exclude_modules='.*visual.*'", {"learner.lora.rank": 8}),
        (
            f"{MODEL}.lora_adapter_path=tuned {ACTOR}.use_kl_loss=True",
            {
                "model.path": "tuned",
                "model.base": "models/small",
                "model.reference": "models/small",
                "learner.lora.rank": 32,
            },
        ),
        ("data.max_response_length=20000", {"rollout.max_response_tokens": 20000}),
        (
            f"--config-name ppo_megatron_trainer.yaml {ACTOR}.megatron.tensor_model_parallel_size=2 "
            f"{ACTOR}.optim.lr_decay_style=linear {ACTOR}.optim.min_lr=1e-7",
            {"learner.tensor_model_parallel_size": 2, "optim.lr_schedule": "linear", "optim.min_lr_ratio": 0.1},
        ),
        (
            "algorithm.adv_estimator=gae algorithm.lam=0.9 trainer.critic_warmup=5",
            {"recipe.baseline": "critic", "recipe.gae_lambda": 0.9, "critic.head_start_steps": 4, "critic.lr": 1e-5},
        ),
    ],
)
def test_settings_keep_their_meaning(given, expected):
    config = translated(GRPO + given)
    assert {key: attrgetter(key)(config) for key in expected} == expected


@pytest.mark.parametrize(
    ("given", "key"),
    [
        ("algorithm.adv_estimator=gdpo", "algorithm.adv_estimator"),
        ("algorithm.use_kl_in_reward=True", "algorithm.use_kl_in_reward"),
        (f"{ACTOR}.use_kl_loss=True {ACTOR}.kl_loss_type=kl", f"{ACTOR}.kl_loss_type"),
        (f"{ACTOR}.loss_agg_mode=token-sum", f"{ACTOR}.loss_agg_mode"),
        (f"{ACTOR}.optim.optimizer=muon", f"{ACTOR}.optim.optimizer"),
        (f"{ROLLOUT}.multi_turn.enable=True", f"{ROLLOUT}.multi_turn.enable"),
        (f"{ROLLOUT}.temperature=warm", f"{ROLLOUT}.temperature"),
        (f"{ROLLOUT}.temperature=5", f"{ROLLOUT}.temperature"),
        ("data.train_batch_size=100", f"{ACTOR}.ppo_mini_batch_size"),
        ("reward_model.enable=True", "reward.reward_model.enable"),
        ("+reward.custom_reward_function.reward_kwargs.k=1", "reward.custom_reward_function.reward_kwargs.k"),
        ("reward.custom_reward_function={path:a.py,name:'\"f + math\"'}", "reward.custom_reward_function.name"),
        (f"{OVERLONG} data.max_response_length=1024", "reward.reward_kwargs.max_resp_len"),
        (f"algorithm.adv_estimator=gae {ACTOR}.optim.weight_decay=0.1", "critic.optim.weight_decay"),
        ("algorithm.adv_estimator=gae critic.model.path=other", "critic.model.path"),
        (f"{MODEL}.exclude_modules='.*visual.*|.*o_proj'", f"{MODEL}.exclude_modules"),
        (f"{MODEL}.exclude_modules='^(?!visual).*'", f"{MODEL}.exclude_modules"),
        ("data.video_key=clips", "data.video_key"),
        ("--config-name=my_own", "defaults"),
    ],
)
def test_what_has_no_equivalent_gets_one_line_with_file_and_key(given, key):
    (line,) = refusals(GRPO + given)
    assert re.match(rf"job.sh(, line 5)?: {key}[=:]", line)


def test_values_that_lack_one_variable_get_one_line_whose_advice_works(monkeypatch):
    text = f"SIZE=${{SIZE:-$(nproc)}}\n{GRPO}data.train_batch_size=$((2 * SIZE)) {ACTOR}.ppo_mini_batch_size=$SIZE"
    (line,) = refusals(text)
    assert "$SIZE, which you can export" in line and line.endswith(f"likewise {ACTOR}.ppo_mini_batch_size")
    monkeypatch.setenv("SIZE", "8")
    assert translated(text).schedule.prompts_per_step == 16


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("torchrun -m verl.trainer.sft_trainer data.train_files=a model.path=b optim.lr=1 engine.x=1", "not an RL job"),
        ("base_model: a\nlearning_rate: 1e-5\nsequence_len: 8\nsample_packing: true\nval_set_size: 0", "not an RL job"),
        ("compute_environment: LOCAL_MACHINE\nnum_processes: 8\ndistributed_type: FSDP", "not an RL job"),
        ("model_name_or_path: a/b\ndataset_name: c\nmax_length: 8", "not an RL job"),
        ("# Notes\nIt (still) isn't a script.", "not a valid shell script.* give --from"),
        ('{"question": "a"}\n{"question": "b"}', "not valid YAML.* give --from"),
        (f"{GRPO}model_engine=veomni\n{ACTOR}.veomni.param_offload=true", "model_engine=veomni: .* dp, megatron"),
    ],
)
def test_a_file_of_another_kind_gets_one_line(text, said):
    (line,) = refusals(text)
    assert re.search(said, line)


def test_a_python_program_is_named_as_such():
    with pytest.raises(UserError, match="^train.py is a Python program"):
        translated("from trl import GRPOConfig\nconfig = GRPOConfig(beta=0.1)\n", name="train.py")


def test_every_mistake_is_named_and_its_advice_works():
    text = f"{GRPO}data.train_batch_size=$BATCH\n{ACTOR}.clip_ratio_hihg=0.3\ntrainer.experiment_name=$(date)\n"
    assert refusals(text) == [
        "job.sh, line 5: data.train_batch_size=$BATCH: the script doesn't set $BATCH, which you can export; append "
        "data.train_batch_size=VALUE to the command",
        f"job.sh, line 6: {ACTOR}.clip_ratio_hihg=0.3: not a known key of verl 0.9.1, did you mean "
        f"{ACTOR}.clip_ratio_high?; to drop it, append {ACTOR}.clip_ratio_hihg=",
    ]
    assert translated(text, "data.train_batch_size=512", f"{ACTOR}.clip_ratio_hihg=").schedule.prompts_per_step == 512
    assert Path("mine.yaml").read_text().endswith("training:\n#   trainer.experiment_name\n")


def test_a_yaml_config_may_refer_to_its_own_keys():
    text = """
        defaults: [ppo_trainer, _self_]
        data: {max_response_length: 300, max_prompt_length: "${data.max_response_length}"}
        actor_rollout_ref:
          actor: {_target_: some.Class, ppo_epochs: 2}
        critic: {ppo_epochs: "${oc.select:actor_rollout_ref.actor.ppo_epochs,1}"}
    """
    config = translated(text, name="job.yaml")
    assert (config.data.max_prompt_tokens, config.schedule.epochs, config.recipe.name) == (300, 2, "ppo")
    Path("mine.yaml").unlink()
    assert "doesn't expand this value" in refusals(GRPO + "data.prompt_key='${oc.env:KEY}'")[0]


def test_text_from_the_file_stays_text():
    odd = "x\nrun: {steps: 1} # \x1b[2J\u2028\x85\U000e0001'\"\\"
    name = "a\nb: 1\n.sh"
    Path(name).write_text(GRPO)
    overrides = [f"{MODEL}.path={odd}", f"ray_kwargs.{odd}=1", f"custom_reward_function.path=/{odd}/f.py"]
    said = write_translation(Path(name), overrides, Path("mine.yaml"))
    assert load_config("mine.yaml").model.path == odd
    assert all(line.isprintable() for line in (said + Path("mine.yaml").read_text()).split("\n"))
    assert "\nrun:" not in said


def test_the_command_takes_settings_around_its_options_and_overwrites_nothing(capsys):
    Path("job.sh").write_text(GRPO)
    settings = ["data.shuffle=false", "data.seed=3", "trainer.total_epochs=2", "--out", "new.yaml", "data.prompt_key=q"]
    options = cli._parse(["init", "--from", "job.sh", *settings])
    options.execute(options)
    config, text = load_config("new.yaml"), Path("new.yaml").read_text()
    assert (config.data.shuffle, config.run.seed, config.run.epochs, config.data.prompt_key) == (False, 3, 2, "q")
    assert capsys.readouterr().out.startswith("new.yaml, from job.sh as verl 0.9.1 reads it")
    with pytest.raises(UserError, match="new.yaml already exists"):
        options.execute(options)
    assert Path("new.yaml").read_text() == text


@pytest.mark.parametrize("words", [[], ["quickstart", "a.jsonl", "b"], ["--from", "job.sh", "--gpus", "8"]])
def test_a_command_line_of_no_form_is_refused(words):
    options = cli._parse(["init", *words])
    with pytest.raises(UserError, match="--from"):
        options.execute(options)


def test_the_dapo_recipes_keys_for_its_penalty_are_not_ignored():
    penalty = "reward_model.overlong_buffer={enable:true,len:128,penalty_factor:1.0} reward_model.reward_manager=dapo"
    assert "sandbox_fusion.url" in refusals(f"{GRPO}reward_model.sandbox_fusion.url=http://box")[0]
    recipe = translated(GRPO + penalty).recipe
    assert (recipe.overlong, recipe.overlong_cache_tokens) == ("soft", 128)


def test_a_limit_of_rows_is_shared_out_among_the_files():
    data = translated(f"{GRPO}data.train_max_samples=4000 data.val_max_samples=50").data
    assert (data.train_limit, data.eval_limit) == (2000, 50)


def test_changed_defaults_are_listed_or_follow_the_named_release():
    job = f"{GRPO}{ACTOR}.use_kl_loss=True {ACTOR}.clip_ratio=0.1 {ACTOR}.grad_clip=0.5"
    translated(job)
    assert re.findall(r"(\w+=\S+); it was (\S+)", Path("mine.yaml").read_text()) == [
        ("entropy_coeff=0.0", "0.001"),
        ("clip_ratio_c=3.0", "null"),
        ("clip_ratio_low=0.2", "0.1"),
        ("clip_ratio_high=0.2", "0.1"),
        ("clip_grad=1.0", "0.5"),
    ]
    Path("mine.yaml").unlink()
    keys = attrgetter("recipe.entropy_coef", "recipe.dual_clip", "recipe.clip_high", "optim.grad_clip")
    assert keys(translated(job, "version=0.3.0.post1")) == (0.001, None, 0.1, 0.5)


@pytest.mark.parametrize(
    ("given", "recipe"),
    [
        (f"algorithm.adv_estimator=raft {ACTOR}.policy_loss=vanilla", "raft"),
        (f"algorithm.adv_estimator=raft {ACTOR}.policy_loss=plusplus", "raft_pp"),
        ("algorithm.adv_estimator=reinforce_rej", "reinforce_rej"),
        ("version=minimal_rl", "grpo"),
    ],
)
def test_the_jobs_of_the_papers_authors_become_the_recipes_of_their_setting(given, recipe):
    config = translated(f"{GRPO}{ACTOR}.use_kl_loss=True", *given.split())
    values = {"setting": "minimal_rl", "model": {"path": "m"}, "data": {"train": "d"}}
    expected = parse_config(values | {"recipe": {"name": recipe, "mismatch": "none"}}).recipe
    assert (
        config.recipe.model_dump(exclude={"dropped"} if recipe == "grpo" else None).items()
        <= expected.model_dump().items()
    )
    assert config.reward.name == "verl_math_verify"


GSPO, WARM = f"{ACTOR}.policy_loss.loss_mode=gspo", f"{ROLLOUT}.val_kwargs.temperature=0.6"
CLIPS = f"{ACTOR}.grad_clip=0.5 {ACTOR}.optim.clip_grad=2"


@pytest.mark.parametrize(
    ("given", "key", "expected"),
    [
        (f"{GSPO} version=0.9", "recipe.aggregation", "seq_mean_token_mean"),
        (f"{GSPO} version=0.9.1", "recipe.aggregation", "token_mean"),
        (f"{WARM} {ROLLOUT}.val_kwargs.n=4 version=0.6.1", "eval.temperature", 0),
        (f"{WARM} version=0.6.1 {ROLLOUT}.val_kwargs.do_sample=true", "eval.temperature", 0.6),
        (f"{WARM} version=0.6.1 {ROLLOUT}.mode=async", "eval.temperature", 0.6),
        (f"{WARM} version=0.7", "eval.temperature", 0.6),
        (f"{ROLLOUT}.val_temperature=0.6 {ACTOR}.use_kl_loss=true version=0.2", "eval.temperature", 0.6),
        (f"{CLIPS} version=0.7.1", "optim.grad_clip", 0.5),
        (f"{CLIPS} version=0.7.1 trainer.use_legacy_worker_impl=disable", "optim.grad_clip", 2),
        (f"{CLIPS} version=0.8", "optim.grad_clip", 2),
    ],
)
def test_a_setting_means_what_it_did_in_the_named_release(given, key, expected):
    assert attrgetter(key)(translated(GRPO, *given.split())) == expected


@pytest.mark.parametrize(
    ("given", "words", "unless"),
    [
        (GSPO, "before 0.9.1, gspo", f"{ACTOR}.loss_agg_mode=seq-mean-token-mean"),
        (WARM, "before 0.7, validation", f"{ROLLOUT}.val_kwargs.do_sample=true"),
        (CLIPS, "before 0.8, FSDP", f"{ACTOR}.grad_clip=2"),
        (f"{ACTOR}.loss_agg_mode=seq-mean-token-sum-norm", "before 0.7.1, seq", "version=0.7.1"),
        (f"{ACTOR}.loss_agg_mode=seq-mean-token-sum-norm version=0.7", "verl sums", "version=0.7.1"),
        ("data.gen_batch_size=2048", "(data.gen_batch_size)", "data.train_batch_size=2048"),
    ],
)
def test_a_changed_behaviour_is_listed_where_it_matters(given, words, unless):
    (job := Path("job.sh")).write_text(GRPO)
    assert words in write_translation(job, given.split(), Path("listed.yaml"))
    assert words not in write_translation(job, [*given.split(), unless], Path("other.yaml"))


def test_the_critic_may_name_the_base_of_the_actors_adapter():
    job = f"{JOB}{MODEL}.lora_adapter_path=tuned"
    assert "critic.model.path" in refusals(job, "critic.model.path=other")[0]
    assert translated(job, "critic.model.path=models/small").model.base == "models/small"
    assert "The critic starts from the model with the adapter" in Path("mine.yaml").read_text()
