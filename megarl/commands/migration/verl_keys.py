"""The keys of verl's PPO trainer at the pinned version. tools/compare_verl.py checks them against its own config."""

from collections.abc import Iterable, Mapping
from typing import Any

from megarl.commands.migration.source import Fixed, Keys

VERSION = "0.9.1"
ACTOR, MODEL, REF, ROLLOUT = (f"actor_rollout_ref.{name}" for name in ("actor", "model", "ref", "rollout"))
CORRECTION, OVERLONG = "algorithm.rollout_correction", "reward.reward_kwargs.overlong_buffer_cfg"
MODELS, OPTIMIZERS = (MODEL, "critic.model"), (f"{ACTOR}.optim", "critic.optim")
FSDP = (f"{ACTOR}.fsdp_config", f"{REF}.fsdp_config", "critic.fsdp")
MEGATRON = (f"{ACTOR}.megatron", f"{REF}.megatron", "critic.megatron")
TRANSFORMERS = tuple(f"{section}.override_transformer_config" for section in MEGATRON)
RENAMED = {  # earlier name of a key or section -> today's
    "custom_reward_function": "reward.custom_reward_function",
    "reward_model.reward_manager": "reward.reward_manager.name",
    "reward_model.reward_kwargs": "reward.reward_kwargs",
    "reward_model.overlong_buffer": OVERLONG,
    "reward_model.sandbox_fusion": "reward.sandbox_fusion",
    "reward_model.reward_loop_source": "reward.reward_manager.source",
    "reward_model.enable": "reward.reward_model.enable",
    "sandbox_fusion": "reward.sandbox_fusion",
    "critic.model.fsdp_config": "critic.fsdp",
    f"{ROLLOUT}.val_temperature": f"{ROLLOUT}.val_kwargs.temperature",  # this and the next: of DeepScaleR's fork
    f"{ROLLOUT}.n_val": f"{ROLLOUT}.val_kwargs.n",
}


def _in[T](sections: str | Iterable[str], keys: Mapping[str, T]) -> dict[str, T]:
    sections = [sections] if isinstance(sections, str) else sections
    return {f"{section}.{key}": value for section in sections for key, value in keys.items()}


def _named(sections: str | Iterable[str], names: str) -> list[str]:
    return list(_in(sections, dict.fromkeys(names.split())))


# fmt: off
DEFAULTS: dict[str, Any] = {
    "defaults": [], "model_engine": "dp", f"{ACTOR}.grad_clip": 1.0, "critic.grad_clip": 1.0,
    **_in("data", dict(
        train_files="~/data/rlhf/gsm8k/train.parquet", val_files="~/data/rlhf/gsm8k/test.parquet", prompt_key="prompt",
        train_max_samples=-1, val_max_samples=-1, max_prompt_length=512, max_response_length=512, train_batch_size=1024,
        gen_batch_size=None, shuffle=True, seed=None, filter_overlong_prompts=False,
    )),
    **_in(MODELS, {
        "path": "~/models/deepseek-llm-7b-chat", "enable_gradient_checkpointing": True, "lora_rank": 0,
        "lora_alpha": 16, "target_modules": "all-linear", "lora.rank": 0, "lora.alpha": 32,
        "lora.target_modules": ["linear_qkv", "linear_proj", "linear_fc1", "linear_fc2"],
    }),
    **_in(ACTOR, {
        "strategy": "fsdp", "ppo_mini_batch_size": 256, "ppo_epochs": 1, "clip_ratio": 0.2, "clip_ratio_low": 0.2,
        "clip_ratio_high": 0.2, "clip_ratio_c": 3.0, "tau_pos": 1.0, "tau_neg": 1.05, "loss_agg_mode": "token-mean",
        "policy_loss.loss_mode": "vanilla", "loss_scale_factor": None, "entropy_coeff": 0.0, "use_kl_loss": False,
        "kl_loss_coef": 0.001, "kl_loss_type": "low_var_kl", "fsdp_config.dtype": "bfloat16", "optim.lr": 1e-6,
    }),
    **_in(f"{ACTOR}.megatron", {
        "dtype": "bfloat16", "tensor_model_parallel_size": 1, "pipeline_model_parallel_size": 1,
        "context_parallel_size": 1, "expert_model_parallel_size": 1, "expert_tensor_parallel_size": None,
        "router_replay.mode": "disabled", "override_transformer_config.recompute_granularity": None,
    }),
    **_in(OPTIMIZERS, dict(
        lr_warmup_steps=-1, lr_warmup_steps_ratio=0.0, weight_decay=0.01, betas=[0.9, 0.999], clip_grad=1.0,
        lr_scheduler_type="constant", warmup_style=None, min_lr_ratio=0.0, lr_decay_style="constant", min_lr=0.0,
    )),
    **_in(ROLLOUT, {
        "n": 1, "temperature": 1.0, "top_p": 1.0, "top_k": -1, "tensor_model_parallel_size": 2, "quantization": None,
        "calculate_log_probs": True, "prompt_length": "${data.max_prompt_length}",
        "response_length": "${data.max_response_length}", "val_kwargs.n": 1, "val_kwargs.temperature": 0.0,
        "val_kwargs.top_p": 1.0, "val_kwargs.top_k": -1,
    }),
    **_in("critic", {
        "enable": None, "optim.lr": 1e-5, "cliprange_value": 0.5,
        **{key: f"${{{ACTOR}.{key}}}" for key in (
            "ppo_mini_batch_size", "ppo_epochs", "loss_agg_mode", "loss_scale_factor",
        )},
    }),
    **_in("algorithm", {
        "adv_estimator": "gae", "gamma": 1.0, "lam": 1.0, "norm_adv_by_std_in_grpo": True, "use_kl_in_reward": False,
        "kl_penalty": "kl", "kl_ctrl.type": "fixed", "kl_ctrl.kl_coef": 0.001, "filter_groups.enable": False,
        "filter_groups.metric": "reward", "filter_groups.max_num_gen_batches": 0,
    }),
    **_in(CORRECTION, dict(
        rollout_is=None, rollout_is_threshold=2.0, rollout_rs=None, rollout_rs_threshold=None, bypass_mode=False,
    )),
    **_in("reward", {
        "custom_reward_function.path": None, "custom_reward_function.name": "compute_score",
        "reward_manager.name": "naive", "reward_kwargs.max_resp_len": None,
    }),
    **_in(OVERLONG, dict(enable=False, len=None, penalty_factor=None)),
    **_in("trainer", dict(
        total_epochs=30, total_training_steps=None, save_freq=-1, test_freq=-1, critic_warmup=0,
        max_actor_ckpt_to_keep=None,
    )),
}

OFF, NULL = Fixed((False,)), Fixed(())
OWN_FOLDER = Fixed((), "put that into the model's folder")
EPISODES = "write an environment (docs/environments.md)"
FIXED: dict[str, Fixed] = {
    **_in("data", {
        "tokenizer": OWN_FOLDER, "reward_fn_key": Fixed(("data_source",), "name the column data_source"),
        "custom_cls.path": Fixed((), "save its rows to a file"), "tool_config_path": Fixed((), EPISODES),
        "function_tool_path": Fixed((), EPISODES), "video_key": Fixed(("videos",)), "audio_key": Fixed(("audios",)),
    }),
    **_in(MODELS, {
        **dict.fromkeys(("hf_config_path", "tokenizer_path", "custom_chat_template"), OWN_FOLDER),
        "override_config.*drop*": Fixed((0,)), "override_config.*": OWN_FOLDER, "external_lib": NULL,
        "exclude_modules": Fixed(([],)), "lora.exclude_modules": Fixed(([],)), "lora.type": Fixed(("lora",)),
        "lora.dropout": Fixed((0,)), "lora.lora_B_init_method": Fixed(("zero",)), "mtp.enable": OFF,
        **dict.fromkeys(("lora_adapter_path", "lora.adapter_path"), Fixed((), "merge the adapter into the model")),
    }),
    **_in(OPTIMIZERS, {
        "optimizer": Fixed(("AdamW", "adam")), "optimizer_impl": Fixed(("torch.optim",)), "num_cycles": Fixed((0.5,)),
        "lr_warmup_init": Fixed((0,)), "lr_decay_steps": NULL, "weight_decay_incr_style": Fixed(("constant",)),
        "override_optimizer_config": NULL, "override_optimizer_config.*": Fixed((), "see the section optim"),
    }),
    **_in((ACTOR, *FSDP, *MEGATRON), {"qat.enable": OFF}),
    **_in(TRANSFORMERS, {
        "moe_router_load_balancing_type": Fixed(("none",), "see learner.router_aux_loss"),
        "moe_aux_loss_coeff": Fixed((0,), "see learner.router_aux_loss"), "moe_z_loss_coeff": Fixed((0,)),
        "moe_router_bias_update_rate": Fixed((0,)), "*": Fixed((), "see learner.megatron"),
    }),
    **_in(MEGATRON, {"override_mcore_model_config.*": NULL}),
    **_in(ROLLOUT, {
        "ignore_eos": OFF, "do_sample": Fixed((True,)), "over_sample_rate": Fixed((0,)),
        "quantization_config_file": NULL, "multi_turn.enable": Fixed((False,), EPISODES),
        "agent.default_agent_loop": Fixed(("single_turn_agent",), EPISODES),
        "agent.agent_loop_config_path": Fixed((), EPISODES), "agent.agent_loop_manager_class": Fixed((), EPISODES),
        "engine_kwargs.vllm.kv_cache_dtype": Fixed(("auto",), "set rollout.kv_cache_dtype"),
        "engine_kwargs.vllm.mm_processor_kwargs*": Fixed((), "set data.image_processor"),
        "engine_kwargs.vllm.*": Fixed((), "see rollout.vllm"), "repetition_penalty": Fixed((1,)),
    }),
    "algorithm.use_pf_ppo": OFF,
    **_in(CORRECTION, {"loss_type": Fixed(("ppo_clip",)), "rollout_is_batch_normalize": OFF}),
    **_in("reward", {
        "reward_model.enable": Fixed((False,), "serve the model for reward.name=judge"),
        "reward_manager.source": Fixed(("register",)), "sandbox_fusion.url": Fixed((), "see reward.name=code"),
        "custom_reward_function.reward_kwargs.*": Fixed((), "make it the default of the function's parameter"),
    }),
    "distillation.enabled": Fixed((False,), "see recipe=on_policy_distillation"),
    **_in("trainer", {
        "val_only": Fixed((False,), "use megarl eval"),
        "resume_mode": Fixed(("auto", "disable"), "export its checkpoint as the model"),
        "v1.trainer_mode": Fixed(("sync",), "see schedule.max_staleness"), "v1.sampler.custom_sampler.path": NULL,
    }),
    "skip.*.enable": OFF, "trainer.remove_clip": OFF, "trainer.rejection_sample": OFF,
}

# Hardware, memory, kernels, logging, and the details of features whose switch is in FIXED or DEFAULTS.
_OF_WORKERS = """strategy rollout_n use_torch_compile ulysses_sequence_parallel_size entropy_from_logits_*
    entropy_checkpointing pad_to_length* nccl_timeout profiler.* checkpoint.* use_dynamic_bsz *micro_batch_size
    *micro_batch_size_per_gpu *max_token_len_per_gpu log_prob_use_dynamic_bsz shuffle data_loader_seed"""
_OF_ENGINES = """param_offload optimizer_offload grad_offload seed entropy_from_logits_* pad_to_length* forward_only
    dtype"""
IRRELEVANT = (
    "hydra.*", "global_profiler.*", "ray_kwargs.*", "transfer_queue.*", "reward_model.*",
    *_named("actor_rollout_ref", "hybrid_engine nccl_timeout ref.megatron.override_transformer_config"),
    *_named("data", """use_shm val_batch_size return_* dataloader_num_workers image_key image_patch_size
        validation_shuffle filter_overlong_prompts_workers truncation trust_remote_code custom_cls.name
        mm_processor_kwargs.*"""),
    *_named(MODELS, """use_shm trust_remote_code enable_activation_offload use_remove_padding use_liger
        use_fused_kernels fused_kernel_options.* tiled_mlp.* override_config.attn_implementation mtp.enable_*
        mtp.detach_encoder mtp.mtp_* mtp.*speculative* mtp.method lora.merge lora.dropout_position
        lora.lora_A_init_method lora.a2a_experimental lora.dtype lora.freeze_*"""),
    *_named((ACTOR, REF, "critic"), _OF_WORKERS),
    # Of earlier releases and their forks.
    "ray_init.*", f"{ROLLOUT}.micro_rollout_batch_size", f"{ROLLOUT}.update_weights_bucket_megabytes",
    *_named("trainer", "remove_previous_ckpt* val_generations_to_log_to_wandb use_legacy_worker_impl"),
    *_named(ACTOR, """freeze_vision_tower calculate_entropy calculate_sum_pi_squared use_prefix_grouper
        use_fused_kernels use_remove_padding policy_loss.*_cov_* policy_loss.ppo_kl_coef policy_loss.dro_beta"""),
    *_named((ACTOR, *FSDP, *MEGATRON), "qat.mode qat.group_size qat.ignore_patterns qat.activation_* qat.quant*"),
    *_named(OPTIMIZERS, """total_training_steps zero_indexed_step lr_wsd_* use_checkpoint_opt_param_scheduler
        use_precision_aware_optimizer main_grads_dtype exp_avg*_dtype use_layer_wise_* muon_*
        override_optimizer_config.*offload* override_optimizer_config.overlap_* override_optimizer_config.foreach
        override_optimizer_config.fused override_optimizer_config.use_precision_aware_optimizer"""),
    *_named(FSDP, f"""{_OF_ENGINES} wrap_policy.* offload_policy reshard_after_forward fsdp_size forward_prefetch
        model_dtype use_orig_params full_determinism ulysses_sequence_parallel_size use_torch_compile strategy
        entropy_checkpointing use_no_sync_* turbo_config.* mixed_precision.*"""),
    *_named(MEGATRON, f"""{_OF_ENGINES} *_parallel_size sequence_parallel use_distributed_optimizer *dist_c*
        distrib_optim_* dynamic_context_parallel max_seqlen_per_dp_cp_rank override_ddp_config.* *_mbridge
        use_remove_padding pad_bshd_* use_megatron_fsdp router_replay.*"""),
    *_named(TRANSFORMERS, """recompute_* attention_backend *_fusion *pipeline* persist_layer_norm use_flash_attn
        moe_grouped_gemm moe_enable_deepep moe_token_dispatcher_type moe_router_dtype moe_shared_expert_overlap"""),
    *_named(ROLLOUT, """name mode nnodes n_gpus_per_node full_determinism seed dtype gpu_memory_utilization
        enforce_eager cudagraph_capture_sizes free_cache_engine *_parallel_size max_num_batched_tokens max_model_len
        max_num_seqs enable_chunked_prefill enable_prefix_caching logprobs_mode scheduling_policy load_format
        layered_summon log_prob_* disable_log_stats multi_stage_wake_up val_kwargs.do_sample router_config_path
        multi_turn.max_* multi_turn.*tool* multi_turn.use_* multi_turn.tokenization_* multi_turn.format
        multi_turn.num_repeat_rollouts agent.num_workers agent.custom_async_server.* checkpoint_engine.* trace.*
        skip_tokenizer_init enable_rollout_routing_replay moe_load_balance_metrics_interval prometheus.* profiler.*
        mtp mtp.* qat qat.* disaggregation.* engine_kwargs.sglang.* engine_kwargs.trtllm.*
        engine_kwargs.vllm.compilation_config.* engine_kwargs.vllm.max_model_len engine_kwargs.vllm.mm_*cache*
        engine_kwargs.vllm.mm_encoder_*"""),
    *_named("algorithm", "kl_ctrl.horizon kl_ctrl.target_kl pf_ppo.* filter_groups.max_inflight_gen_batches"),
    *_named("reward", """num_workers reward_manager.module.* reward_model.enable_resource_pool reward_model.n*
        reward_model.model_path reward_model.rollout.* sandbox_fusion.m* reward_kwargs.overlong_buffer_cfg.log"""),
    *_named("distillation", "distillation_loss.* n_gpus_per_node nnodes teacher_*"),
    *_named("skip.*", "dump_dir steps action"),
    *_named("trainer", """balance_batch project_name experiment_name logger log_val_generations *_data_dir nnodes
        n_gpus_per_node esi_redundant_time resume_from_path checkpoint_callback_class val_before_train default_*_dir
        del_local_ckpt_after_load max_critic_ckpt_to_keep ray_wait_register_center_timeout device use_v1 v1.*_async.*
        v1.sampler.max_off_policy_* v1.sampler.sync_refill_failed_groups v1.sampler.custom_sampler.name
        v1.sampler.sampler_kwargs.*"""),
)
# fmt: on

KEYS = Keys(f"verl {VERSION}", DEFAULTS, FIXED, IRRELEVANT)
