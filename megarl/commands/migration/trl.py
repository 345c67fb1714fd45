"""Translate a job of TRL's GRPOTrainer: model, data, batches, optimizer and evaluation."""

import math

from megarl.commands.migration import common
from megarl.commands.migration.draft import Draft
from megarl.commands.migration.reading import Settings, overridden
from megarl.commands.migration.releases import VERSION_KEY, Release
from megarl.commands.migration.source import Source
from megarl.commands.migration.trl_keys import HISTORY, KEYS, OLDEST, SAMPLING_MASK, SERVER_SAMPLING_MASK
from megarl.commands.migration.trl_recipe import translate_recipe
from megarl.commands.migration.trl_reward import OPEN_R1, translate_reward
from megarl.config import DataConfig

PER_DEVICE, ACCUMULATION = "per_device_train_batch_size", "gradient_accumulation_steps"
BATCH_KEYS = ("num_processes", PER_DEVICE, ACCUMULATION, "num_generations", "generation_batch_size")
SCHEDULES = {name: name for name in ("linear", "constant", "cosine")}
SCHEDULES |= {"constant_with_warmup": "constant", "cosine_with_min_lr": "cosine"}


def translate(
    file: str, settings: Settings, overrides: list[str], find_images: common.ImageFinder = common.unread
) -> Draft:
    draft = Draft(source := Source(file, overridden(settings, overrides), KEYS))
    release = Release(source, HISTORY, source.optional(VERSION_KEY, str) or "", OLDEST)
    updates = _batches(draft)
    translate_run(draft, updates)
    translate_model(draft)
    _data(draft, is_open_r1=bool({*translate_reward(draft)} & {*OPEN_R1.values()}))
    common.images(draft, find_images)
    if not release.name and "reward.as_messages" in draft.values:
        draft.steps.append("This job has open-r1's keys, and open-r1 pins TRL 0.18: translate it with version=0.18.")
    draft.copy("rollout.max_response_tokens", "max_completion_length", int)
    common.sampling(draft, "rollout", "temperature", "top_p", "top_k")
    _evaluation(draft, updates)
    translate_recipe(draft, release)
    if "rollout.allow_truncated_sampling" in draft.values and draft.values["recipe.mismatch"] != "none":
        _sampling_mask(draft, release)
    if draft.values["recipe.kl_coef"] and source.get("sync_ref_model", bool):
        if source.get("ref_model_mixup_alpha", float) != 1:
            source.refuse("ref_model_mixup_alpha", "megarl replaces the reference, and doesn't mix; use 1")
        every = math.ceil(source.count("ref_model_sync_steps") / updates)
        draft.set("schedule.reference_every", every, "ref_model_sync_steps")
    translate_optimizer(draft, updates)
    common.engines(draft, "vllm_tensor_parallel_size")
    common.trackers(draft, "report_to", source.peek("log_completions") is True)
    translate_recompute(draft)
    draft.differences += release.differences
    draft.assumed, draft.ignored = [*release.assumed()], source.ignored()
    return draft


def translate_recompute(draft: Draft) -> None:
    keys = "gradient_checkpointing", "activation_checkpointing"  # the second is its name from transformers 5.23
    key = next((key for key in keys if draft.source.peek(key) is not None), keys[0])
    if draft.source.hint(key, bool) is not False:
        draft.set("learner.recompute", "full", key)


def _batches(draft: Draft) -> int:
    """Set the section `schedule`. Return the optimizer updates of a step: TRL counts its steps in those."""
    source = draft.source
    if source.optional("num_processes", int) is None:
        source.refuse("num_processes", "TRL's batch size depends on the GPUs that train; append num_processes=N")
    group, passes = source.count("num_generations"), source.count("num_iterations")
    micro_batch = source.count("num_processes") * source.count(PER_DEVICE)
    generated = update = micro_batch * source.count(ACCUMULATION)  # responses
    key = ACCUMULATION
    if source.optional("steps_per_generation", int) is not None:
        generated = micro_batch * source.count(key := "steps_per_generation")
    if source.optional("generation_batch_size", int) is not None:
        if key != ACCUMULATION:
            source.refuse(key, "generation_batch_size sets the same; remove one")
        generated = source.count(key := "generation_batch_size")
    if update % group:
        why = f"does not divide the {update} responses of an update; change it, or {ACCUMULATION}"
        source.refuse("num_generations", why, *BATCH_KEYS)
    elif generated % update and (update % generated or passes > 1):
        why = f"a rollout of {generated} responses is not a whole number of updates of {update}; use a multiple"
        source.refuse(key, why, *BATCH_KEYS)
    elif generated < update:
        draft.differences.append("Batch statistics are computed over all rollouts of an update.")
    why = f"{max(generated, update)} responses"
    draft.set("schedule.prompts_per_step", max(generated, update) // group, PER_DEVICE, "num_processes", key, why=why)
    draft.set("schedule.samples_per_prompt", group, "num_generations")
    if generated > update:
        draft.set("schedule.minibatch_prompts", update // group, ACCUMULATION)
        draft.differences.append("A mini-batch holds whole groups; TRL shuffles the responses.")
    draft.set("schedule.epochs", passes, "num_iterations")
    return max(generated // update, 1) * passes


def translate_run(draft: Draft, updates: int) -> None:
    source = draft.source
    if (most := source.get("max_steps", int)) > 0:
        draft.set("run.steps", -(-most // updates), "max_steps", why=f"{updates} updates a step" * (updates > 1))
    else:
        draft.copy("run.epochs", "num_train_epochs", float)
    if (seed := source.hint("seed", int)) is not None:
        draft.set("run.seed", seed, "seed")
    origin = "save_steps" if source.peek("save_strategy") == "steps" else "save_strategy"
    common.checkpoints(draft, interval(draft, "save", updates), origin, "save_total_limit")


def interval(draft: Draft, action: str, updates: int) -> int | None:
    """Return the steps between saves or evaluations; None for an epoch, and 0 for never."""
    source, key = draft.source, f"{action}_steps"
    strategy = source.hint(f"{action}_strategy", str)
    if strategy != "steps":
        return None if strategy == "epoch" else 0
    if source.peek(key) is None:  # as in transformers
        key = "logging_steps"
    every = source.hint(key, int) or source.hint(key, float)
    if not every or (every < 1 and source.get("max_steps", int) <= 0):
        draft.differences.append(f"The steps of {key} are not known here; megarl takes those of an epoch.")
        return None
    if every < 1:
        every = math.ceil(every * source.get("max_steps", int))
    return math.ceil(every / updates)


def translate_model(draft: Draft) -> None:
    source = draft.source
    path, revision = source.get("model_name_or_path", str), source.optional("model_revision", str)
    draft.set("model.path", path if revision in (None, "main") else f"{path}@{revision}", "model_name_or_path")
    draft.set("model.precision", "fp32" if source.optional("bf16", bool) is False else "bf16", "bf16")
    if "bfloat16" in (source.hint("dtype", str), source.hint("torch_dtype", str)):
        draft.differences.append("The optimizer keeps fp32 master weights; TRL may update the bf16 weights directly.")
    if (balancing := source.optional("router_aux_loss_coef", float)) is None:
        draft.differences.append("A mixture of experts gets no load-balancing loss; see learner.router_aux_loss.")
    elif balancing and "router_aux_loss_coef" not in source.settings:
        draft.differences.append(f"A mixture of experts gets no load-balancing loss; TRL's has weight {balancing}.")
    elif balancing:
        source.refuse("router_aux_loss_coef", "megarl has Megatron's loss; use 0, and see learner.router_aux_loss")
    if source.get("use_peft", bool):
        parameters = source.either("lora_target_parameters", str, list) or []
        stacks = {str(name).removeprefix("mlp.").removeprefix("mixer.").removeprefix("experts.") for name in parameters}
        if parameters and stacks not in ({"gate_up_proj", "down_proj"}, {"up_proj", "down_proj"}):
            both = "[mlp.experts.gate_up_proj, mlp.experts.down_proj]"
            source.refuse(
                "lora_target_parameters", f"megarl's target experts adapts both stacks of all layers; use {both}"
            )
        usual, further = (
            ([], ["experts"]) if parameters else (["q_proj", "v_proj"], [])
        )  # as PEFT chooses for most MoEs
        common.lora(draft, "lora_r", "lora_alpha", "lora_target_modules", usual, further)
        if not source.get("disable_dropout", bool) and source.get("lora_dropout", float):
            source.refuse("lora_dropout", "megarl has no dropout; append lora_dropout=0")


def _data(draft: Draft, is_open_r1: bool) -> None:
    source = draft.source
    draft.copy("data.train", "dataset_name", str)
    if subset := source.optional("dataset_config", str):
        draft.set("data.subset", subset, "dataset_config")
    draft.copy("data.train_split", "dataset_train_split", str)
    draft.set("data.shuffle", source.optional("shuffle_dataset", bool) is not False, "shuffle_dataset")
    column, system = source.optional("dataset_prompt_column", str), source.optional("system_prompt", str)
    draft.set("data.prompt_key", column or "prompt", *["dataset_prompt_column"] * bool(column))
    draft.set("data.answer_key", None, why="the reward functions get all columns")
    common.chat_template(draft, "chat_template_kwargs")
    if system:
        draft.set("data.system_prompt", system, "system_prompt")
    if is_open_r1 or column or system:
        draft.set("reward.as_messages", True, why="open-r1 turns each problem into a conversation")
    else:
        draft.steps.append("If the column prompt holds texts, not conversations, set data.chat_template=false.")
    if source.optional("max_prompt_length", int) is None:
        draft.set("data.max_prompt_tokens", DataConfig.model_fields["max_prompt_tokens"].default)
        draft.differences.append("Prompts above data.max_prompt_tokens are dropped; TRL has no limit.")
    else:
        draft.copy("data.max_prompt_tokens", "max_prompt_length", int)
        draft.differences.append(common.LONG_PROMPTS)


def _sampling_mask(draft: Draft, release: Release) -> None:
    is_served = draft.source.peek("vllm_mode") == "server"
    if not draft.values["rollout.top_k"]:  # only an earlier release runs such a job
        if not release.may_precede(SAMPLING_MASK.release):
            draft.differences.append("Log-probs are not renormalised; TRL refuses top_p without top_k.")
    elif not release.precedes(SERVER_SAMPLING_MASK if is_served else SAMPLING_MASK):
        del draft.values["rollout.allow_truncated_sampling"]
        draft.set("rollout.sampling_mask", True, "vllm_importance_sampling_correction", why="as TRL with vLLM 0.28+")
        if is_served:
            draft.differences.append("Log-probs are renormalised; TRL's only if its server has --return-sampling-mask.")
        if draft.values["recipe.kl_coef"]:
            draft.differences.append("The reference's log-probs are over the whole vocabulary; TRL renormalises them.")


def _evaluation(draft: Draft, updates: int) -> None:
    source = draft.source
    if not source.choice("eval_strategy", {"no": False, False: False, "steps": True, "epoch": True}):
        return
    draft.copy("data.eval", "dataset_name", str)
    draft.copy("data.eval_split", "dataset_test_split", str)
    common.keep_copies(draft)
    common.periodically(draft, "evaluate", interval(draft, "eval", updates), "eval_strategy")
    loads_best = source.hint("load_best_model_at_end", bool)
    if loads_best or source.peek("save_strategy") == "best":
        draft.set("run.keep_best", "eval/score", "load_best_model_at_end" if loads_best else "save_strategy")
        metric = source.hint("metric_for_best_model", str) or "loss"
        if metric.removeprefix("eval_") != "reward" or source.hint("greater_is_better", bool) is False:
            draft.differences.append(f"The best checkpoint has the highest reward; TRL's is chosen by {metric}.")
    if loads_best:
        draft.differences.append("hf/ has the last model; `megarl convert to-hf` exports the best checkpoint.")
    samples = "num_generations_eval" if source.optional("num_generations_eval", int) else "num_generations"
    draft.copy("eval.samples_per_prompt", samples, int)
    common.sampling(draft, "eval", "temperature", "top_p", "top_k")


def translate_optimizer(draft: Draft, updates: int) -> None:
    source = draft.source
    lr = draft.copy("optim.lr", "learning_rate", float)
    draft.set("optim.lr_schedule", schedule := source.choice("lr_scheduler_type", SCHEDULES), "lr_scheduler_type")
    name = source.get("lr_scheduler_type", str)
    if name == "cosine_with_min_lr":
        if least := source.optional(key := "lr_scheduler_kwargs.min_lr", float):
            draft.set("optim.min_lr_ratio", round(least / (lr or 1), 12), key)
        else:
            draft.copy("optim.min_lr_ratio", "lr_scheduler_kwargs.min_lr_rate", float)
    warms_up = name != "constant" and _warm_up(draft, updates)
    if updates > 1 and (warms_up or schedule != "constant"):
        draft.differences.append("The learning rate changes with each step, not with each update.")
    for key, origin in (("beta1", "adam_beta1"), ("beta2", "adam_beta2"), ("eps", "adam_epsilon")):
        draft.copy(f"optim.{key}", origin, float)
    draft.copy("optim.grad_clip", "max_grad_norm", float)
    if draft.copy("optim.weight_decay", "weight_decay", float):
        draft.differences.append(common.DECAY)


def _warm_up(draft: Draft, updates: int) -> bool:
    source = draft.source
    if (steps := source.get("warmup_steps", float)) >= 1:
        draft.set("optim.warmup_steps", math.ceil(int(steps) / updates), "warmup_steps")
    elif steps or source.optional("warmup_ratio", float):
        draft.copy("optim.warmup_ratio", "warmup_steps" if steps else "warmup_ratio", float)
    else:
        return False
    draft.differences.append(common.WARM_UP)
    return True
