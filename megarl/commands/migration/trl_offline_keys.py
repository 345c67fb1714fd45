"""The keys of `trl sft --config` and `trl dpo --config` at the pinned version."""

from typing import Any

from megarl.commands.migration import trl_keys
from megarl.commands.migration.source import Fixed, Keys
from megarl.commands.migration.trl_keys import NULL, OFF

# fmt: off
_SHARED_NAMES = """
    model_name_or_path model_revision bf16 gradient_checkpointing activation_checkpointing use_peft lora_r lora_alpha
    lora_dropout lora_target_modules lora_target_parameters router_aux_loss_coef dataset_name dataset_config
    dataset_train_split dataset_test_split num_processes per_device_train_batch_size gradient_accumulation_steps
    num_train_epochs max_steps seed eval_strategy eval_steps save_strategy save_steps save_total_limit logging_steps
    lr_scheduler_type warmup_steps warmup_ratio weight_decay adam_beta1 adam_beta2 adam_epsilon max_grad_norm
    lr_scheduler_kwargs.min_lr_rate lr_scheduler_kwargs.min_lr
""".split()  # noqa: SIM905
SHARED: dict[str, Any] = {name: trl_keys.DEFAULTS[name] for name in _SHARED_NAMES} | {"max_length": 1024}
SFT_DEFAULTS = SHARED | dict(
    learning_rate=2e-5, disable_dropout=False, dataset_text_field="text", packing=False, completion_only_loss=None,
    assistant_only_loss=False, max_seq_length=None,  # max_length's earlier name
)
DPO_DEFAULTS = SHARED | dict(
    learning_rate=1e-6, disable_dropout=True, beta=0.1, label_smoothing=0.0, loss_type="sigmoid",
)

_SHARED_FIXED = trl_keys.FIXED | {"label_smoothing_factor": Fixed((0,))}
SFT_FIXED = _SHARED_FIXED | {
    "loss_type": Fixed(("nll", "chunked_nll")),
    "chat_template_path": Fixed((), "put the template into the model's folder"),
    "eos_token": Fixed((), "note that megarl trains the chat template's end of turn, and exports it as a stop token"),
    "dataset_kwargs*": Fixed((False,)),
}
DPO_FIXED = _SHARED_FIXED | {
    **dict.fromkeys(("use_weighting", "sync_ref_model", "reference_free"), OFF),
    **dict.fromkeys(("ld_alpha", "rpo_alpha", "ref_adapter_name", "model_adapter_name"), NULL),
    "loss_weights": Fixed(([1], [1.0])),
    "f_divergence_type": Fixed(("reverse_kl",)),
}

# Preparation of the data, memory, and the details of features whose switch is fixed.
_SHARED_IRRELEVANT = (
    *(pattern for pattern in trl_keys.IRRELEVANT if pattern != "label_smoothing_factor"),
    "dataset_num_proc", "padding_free", "activation_offloading", "pad_token", "truncation_mode",
)
SFT_IRRELEVANT = (*_SHARED_IRRELEVANT, "packing_strategy", "eval_packing", "shuffle_dataset")
DPO_IRRELEVANT = (
    *_SHARED_IRRELEVANT, "precompute_ref_*", "f_alpha_divergence_coef", "discopop_tau", "ref_model_mixup_alpha",
    "ref_model_sync_steps", "max_prompt_length", "max_completion_length", "use_logits_to_keep", "generate_during_eval",
)

# The keys that show a file's job.
OF_SFT = {
    "packing", "packing_strategy", "eval_packing", "dataset_text_field", "completion_only_loss", "assistant_only_loss",
    "max_seq_length", "chat_template_path", "eos_token",
}
OF_DPO = {
    "precompute_ref_log_probs", "precompute_ref_batch_size", "label_smoothing", "f_divergence_type", "use_weighting",
    "loss_weights", "ld_alpha", "rpo_alpha",
}
# fmt: on

KEYS = {
    "sft": Keys(trl_keys.KEYS.trainer, SFT_DEFAULTS, SFT_FIXED, SFT_IRRELEVANT),
    "dpo": Keys(trl_keys.KEYS.trainer, DPO_DEFAULTS, DPO_FIXED, DPO_IRRELEVANT),
}
