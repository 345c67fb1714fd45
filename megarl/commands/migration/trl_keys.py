"""The keys of `trl grpo --config` at the pinned version, and those that open-r1's configs add."""

from typing import Any

from megarl.commands.migration.releases import Change, History
from megarl.commands.migration.source import Fixed, Keys

VERSION = "1.21.0"

# fmt: off
DEFAULTS: dict[str, Any] = dict(
    model_name_or_path=None, model_revision=None, bf16=None, gradient_checkpointing=None, use_peft=False, lora_r=16,
    lora_alpha=32, lora_dropout=0.05, lora_target_modules=None, disable_dropout=False, router_aux_loss_coef=None,
    lora_target_parameters=None,
    dataset_name=None, dataset_config=None, dataset_train_split="train", dataset_test_split="test",
    activation_checkpointing=None, shuffle_dataset=True, reward_funcs=None, reward_weights=None,
    num_processes=None, per_device_train_batch_size=8, gradient_accumulation_steps=1, generation_batch_size=None,
    steps_per_generation=None, num_generations=8, num_generations_eval=None, num_iterations=1, num_train_epochs=3.0,
    max_steps=-1, seed=42, eval_strategy="no", eval_steps=None, save_strategy="steps", save_steps=500,
    save_total_limit=None, logging_steps=10,
    learning_rate=1e-6, lr_scheduler_type="linear", warmup_steps=0, weight_decay=0.0, adam_beta1=0.9, adam_beta2=0.999,
    adam_epsilon=1e-8, max_grad_norm=1.0,
    max_completion_length=512, temperature=1.0, top_p=1.0, top_k=0, use_vllm=False, vllm_tensor_parallel_size=1,
    loss_type="dapo", scale_rewards="group", importance_sampling_level="token", epsilon=0.2, epsilon_high=None,
    delta=None, sapo_temperature_pos=1.0, sapo_temperature_neg=1.05, beta=0.0, use_bias_correction_kl=True,
    mask_truncated_completions=False, top_entropy_quantile=1.0, entropy_coef=0.0, off_policy_mask_threshold=None,
    sync_ref_model=False, ref_model_mixup_alpha=0.6, ref_model_sync_steps=512,
    vllm_importance_sampling_correction=True, vllm_importance_sampling_mode="sequence_mask",
    vllm_importance_sampling_clip_max=3.0, vllm_importance_sampling_clip_min=None, vllm_importance_sampling_cap=None,
) | dict.fromkeys((
    "lr_scheduler_kwargs.min_lr_rate", "lr_scheduler_kwargs.min_lr",
    "dataset_prompt_column", "system_prompt", "max_prompt_length", "warmup_ratio",  # open-r1's
))

OLDEST = "0.15"  # before it, the batch size counted prompts
HISTORY: History = {
    "beta": {"0.19": 0.04},
    "use_bias_correction_kl": {"1.10": False},
    "loss_type": {"0.16": "grpo", "0.22": "bnpo"},
    "temperature": {"0.18": 0.9},
    "top_k": {"0.16": 0, "0.18": 50},
    "max_prompt_length": {"0.26": 512},
    "max_completion_length": {"1.10": 256},
    "bf16": {"0.19": False},
    "ref_model_mixup_alpha": {"0.16": 0.9},
    "ref_model_sync_steps": {"0.16": 64},
    "router_aux_loss_coef": {"1.7": 0.0, "1.14": 0.001},
    "vllm_importance_sampling_correction": {"0.23": False},
    "vllm_importance_sampling_mode": {"0.26": "token_truncate"},
    "vllm_importance_sampling_clip_max": {"0.26": 2.0},
}
SAMPLING_MASK = Change("1.17", "log-probs were not renormalised over the tokens that top_k and top_p kept")
SERVER_SAMPLING_MASK = SAMPLING_MASK._replace(release="1.20")  # with vllm_mode=server
KL_RATIO = Change("1.20", "the KL was weighted by the sequence's ratio, not by the token's")
CISPO_CAP = Change("1.20", "cispo's epsilon_high defaulted to epsilon, not to 5.0")

OFF, NULL = Fixed((False,)), Fixed(())
FIXED: dict[str, Fixed] = {
    **dict.fromkeys((
        "fp16", "use_rslora", "use_dora", "load_in_8bit", "load_in_4bit", "use_adaptive_entropy",
        "auto_find_batch_size",
    ), OFF),
    **dict.fromkeys((
        "lora_modules_to_save", "vllm_structured_outputs_regex", "optim_args",
        "optim_target_modules", "neftune_noise_alpha", "generation_kwargs", "generation_kwargs.*", "model_init_kwargs",
        "model_init_kwargs.*", "lr_scheduler_kwargs", "lr_scheduler_kwargs.*", "chat_template_kwargs",
        "vllm_guided_decoding_regex",
    ), NULL),
    "min_p": Fixed((0,), "use top_p"),
    "repetition_penalty": Fixed((1,)),
    "optim": Fixed(("adamw_torch", "adamw_torch_fused")),
    "lora_task_type": Fixed(("CAUSAL_LM",)),
    "multi_objective_aggregation": Fixed(("sum_then_normalize",)),
    "max_tool_calling_iterations": Fixed((), "set environment.tools and environment.max_tool_rounds"),
    "reward_model_name_or_path": Fixed((), "serve the model for reward.name=judge"),
    "datasets": Fixed(([],), "give dataset_name; data.train then takes several sources"),
    "test_split_size": Fixed((), "split the data with megarl prepare-data"),
    "resume_from_checkpoint": Fixed((False,), "give the checkpoint as model_name_or_path"),
    "chat_template": Fixed((), "put the template into the model's folder"),
}

# Hardware, memory, kernels, logging, the hub, and the details of features whose switch is in FIXED or DEFAULTS.
IRRELEVANT = tuple("""
    output_dir overwrite_output_dir run_name project report_to trackio_* wandb_* logging_* log_* disable_tqdm debug
    num_completions_to_print include_* skip_memory_metrics push_to_hub* hub_* overwrite_hub_revision benchmarks
    callbacks env.* save_only_model save_on_each_node enable_jit_checkpoint load_best_model_at_end
    metric_for_best_model greater_is_better ignore_data_skip restore_callback_states_from_checkpoint do_train do_eval
    do_predict eval_delay eval_on_start eval_do_concat_batches eval_use_gather_object eval_accumulation_steps
    per_device_eval_batch_size batch_eval_metrics prediction_loss_only *_full_eval tf32 dtype torch_dtype
    attn_implementation trust_remote_code model_init_kwargs.*dtype model_init_kwargs.attn_implementation
    model_init_kwargs.use_cache cast_lm_head_to_fp32 gradient_checkpointing_kwargs* torch_compile* use_liger_kernel
    liger_kernel_config* use_cache cache_implementation torch_empty_cache_steps full_determinism data_seed use_cpu
    accelerator_config* accelerate_config parallelism_config* num_machines mixed_precision dataloader_* ddp_* fsdp
    fsdp_config* deepspeed* ds3_gather_for_generation local_rank average_tokens_across_devices label_names
    label_smoothing_factor remove_unused_columns train_sampling_strategy length_column_name pad_to_multiple_of
    dataset_streaming streaming ignore_bias_buffers bnb_4bit_* use_bnb_nested_quant vllm_mode vllm_model_impl
    vllm_enable_sleep_mode vllm_server_* vllm_group_port vllm_gpu_memory_utilization vllm_max_model_length
    use_transformers_* transformers_continuous_batching_config* vespo_* entropy_coef_* entropy_target
    use_liger_loss vllm_device vllm_dtype vllm_enable_prefix_caching vllm_max_model_len
    activation_checkpointing_kwargs*
""".split())  # noqa: SIM905
# fmt: on

KEYS = Keys(f"TRL {VERSION}", DEFAULTS, FIXED, IRRELEVANT)
