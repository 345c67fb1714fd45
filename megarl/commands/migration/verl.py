"""Translate a job of verl's PPO trainer: model, data, batches, optimizers, evaluation and layout."""

import re
from typing import Any

from megarl.commands.migration import common
from megarl.commands.migration.draft import Draft
from megarl.commands.migration.reading import Settings, overridden
from megarl.commands.migration.releases import Release
from megarl.commands.migration.source import Source
from megarl.commands.migration.text import as_yaml
from megarl.commands.migration.verl_keys import ACTOR, DEFAULTS, KEYS, MODEL, RENAMED, ROLLOUT
from megarl.commands.migration.verl_recipe import ESTIMATOR, translate_recipe
from megarl.commands.migration.verl_releases import GRAD_CLIP, GREEDY_VALIDATION, release_of
from megarl.commands.migration.verl_reward import translate_reward
from megarl.config import LoraConfig

BASE_CONFIGS = ("_self_", "ppo_trainer", "ppo_megatron_trainer")
BACKEND_KEYS = ("model_engine", f"{ACTOR}.strategy")  # another backend has keys of its own
LAYOUT = ("tensor_model", "pipeline_model", "context", "expert_model", "expert_tensor")
BATCH, MINI_BATCH, STEPS = "data.train_batch_size", f"{ACTOR}.ppo_mini_batch_size", "trainer.total_training_steps"
ADAPTER = f"{MODEL}.lora_adapter_path"
OF_VISION = re.compile(r"[\w.*+^(\\]*(visual|vision|multi_modal_projector|connector|merger)[\w.*+$)\\]*")  # a pattern


def translate(
    file: str, settings: Settings, overrides: list[str], find_images: common.ImageFinder = common.unread
) -> Draft:
    old = {key: setting for key, setting in settings.items() if _renamed(key) != key}
    given = {_renamed(key): setting for key, setting in old.items() if setting.value is not None}
    current = {key: setting for key, setting in settings.items() if key not in old} | given
    draft = Draft(source := Source(file, overridden(current, [*map(_renamed, overrides)]), KEYS))
    is_megatron = _is_megatron(source)
    release = release_of(source, is_megatron)
    if any(key.startswith("reward.") for key in given) and not (release.name and release.may_precede("0.7.1")):
        draft.differences.append(
            "The reward's keys under reward_model and custom_reward_function apply, although this version's main_ppo "
            "reads them only under reward."
        )
    _run(draft)
    _model(draft, is_megatron)
    _data(draft)
    _images(draft, find_images)
    _sampling(draft)
    _validation(draft, release)
    translate_reward(draft)
    translate_recipe(draft, release)
    if "model.base" in draft.values and draft.values["recipe.kl_coef"]:
        draft.set(
            "model.reference", draft.values["model.base"], why="verl's KL refers to the model without the adapter"
        )
    if release.may_precede("0.8") and draft.values["recipe.aggregation"] == "token_mean":
        draft.differences.append("token_mean is over a mini-batch; before verl 0.8 it was over each micro-batch.")
    for key, (value, origin) in _optimizer(source, release, f"{ACTOR}.optim", is_megatron).items():
        draft.set(f"optim.{key}", value, origin)
    _warm_up(draft, "optim", f"{ACTOR}.optim")
    if is_megatron and draft.values["optim.weight_decay"]:
        draft.differences.append(common.DECAY)
    if has_critic := draft.values["recipe.name"] == "ppo":
        _critic(draft, release, is_megatron)
    elif source.get("trainer.critic_warmup", int) > 1:
        source.refuse("trainer.critic_warmup", "freezes the policy although there is no critic; use 0", ESTIMATOR)
    _layout(draft, is_megatron)
    draft.differences += release.differences
    draft.assumed = [*release.assumed()]
    draft.ignored = source.ignored(() if has_critic else ["critic.*"])
    return draft


def _renamed(setting: str) -> str:
    """Return a key, or key=value, with today's name of the key."""
    for old, new in RENAMED.items():
        setting = re.sub(rf"^\+*{re.escape(old)}(?=[.=]|$)", new, setting)
    return setting


def _is_megatron(source: Source) -> bool:
    bases = [str(base).removesuffix(".yaml") for base in source.get("defaults", list)]
    if not {*bases} <= {*BASE_CONFIGS}:
        source.refuse("defaults", "megarl reads no further files; translate what verl prints with --cfg job")
    engine = source.choice("model_engine", {"dp": False, "megatron": True})
    strategy = source.choice(f"{ACTOR}.strategy", {"fsdp": False, "fsdp2": False, "megatron": True})
    return engine or strategy or "ppo_megatron_trainer" in bases


def _run(draft: Draft) -> None:
    source = draft.source
    if source.optional(STEPS, int) is None:
        draft.copy("run.epochs", "trainer.total_epochs", int)
    else:
        draft.set("run.steps", source.count(STEPS), STEPS, why="verl also stops after trainer.total_epochs")
    if (seed := source.hint("data.seed", int)) is not None:
        draft.set("run.seed", seed, "data.seed")
    if (every := source.hint("trainer.test_freq", int)) is not None:
        draft.set("run.evaluate_every", max(every, 0), "trainer.test_freq")
    if (every := source.hint("trainer.save_freq", int)) is not None:
        common.checkpoints(draft, max(every, 0), "trainer.save_freq", "trainer.max_actor_ckpt_to_keep")
        for key in (f"{ACTOR}.checkpoint.save_contents", f"{ACTOR}.checkpoint.contents"):  # the second: before 0.4
            if every > 0 and "hf_model" in (source.hint(key, list) or ()):
                draft.set("run.export_every", every, key)
    else:
        draft.steps.append("trainer.save_freq is not known here: set run.keep_every to it.")
    common.trackers(draft, "trainer.logger", bool(source.peek("trainer.log_val_generations")))


def _model(draft: Draft, is_megatron: bool) -> None:
    source, dtype = draft.source, f"{ACTOR}.{'megatron' if is_megatron else 'fsdp_config'}.dtype"
    draft.copy("model.path", f"{MODEL}.path", str)
    draft.set("model.precision", source.choice(dtype, {"bfloat16": "bf16", "float32": "fp32"}), dtype)
    rank, alpha, targets = (f"{MODEL}.{key}" for key in _lora_keys(is_megatron))
    if source.get(rank, int) > 0:
        common.lora(draft, rank, alpha, targets, ["all-linear"])
    if not is_megatron and source.either(ADAPTER, str):
        _adapter(draft)
    for key in (f"{MODEL}.exclude_modules", f"{MODEL}.lora.exclude_modules"):
        excluded = source.either(key, str, list) or []
        patterns = excluded if isinstance(excluded, list) else excluded.split("|")
        if not all(OF_VISION.fullmatch(str(pattern)) for pattern in patterns):
            source.refuse(
                key, f"megarl excludes only the vision encoder; append {key}=, and list the rest in {targets}"
            )
    other = f"{MODEL}.{_lora_keys(not is_megatron)[0]}"
    if source.get(other, int) > 0 and "learner.lora" not in draft.values:
        source.refuse(other, f"this is the key of the other training engine; set {rank}", rank)


def _adapter(draft: Draft) -> None:
    draft.copy("model.base", f"{MODEL}.path", str)
    draft.copy("model.path", ADAPTER, str)
    draft.differences.append("The adapter is merged into the model and a new one is trained; verl trains it further.")
    if "learner.lora" not in draft.values:
        draft.set("learner.lora", LoraConfig().model_dump(), why="megarl's defaults")
    draft.steps.append("Set learner.lora to the r, lora_alpha and target_modules of the adapter's adapter_config.json.")


def _images(draft: Draft, find: common.ImageFinder) -> None:
    source, kwargs = draft.source, "data.mm_processor_kwargs"
    column = source.optional("data.image_key", str)
    is_whole_config = column == "images" and "data.video_key" in source.settings and "data.tokenizer" in source.settings
    common.images(draft, find, None if is_whole_config else column)
    if not (settings := source.below(kwargs)):
        return
    nested: dict[str, Any] = {}
    for key, value in settings.items():
        outer, dot, inner = key.partition(".")
        nested[outer] = (
            (nested[outer] if isinstance(nested.get(outer), dict) else {}) | {inner: value} if dot else value
        )
    if "data.images" in draft.values:
        draft.set("data.image_processor", nested, why=kwargs)
    else:
        draft.steps.append(f"With data.images=true, also set data.image_processor={as_yaml(nested)}.")


def _lora_keys(is_megatron: bool) -> tuple[str, str, str]:
    if is_megatron:
        return "lora.rank", "lora.alpha", "lora.target_modules"
    return "lora_rank", "lora_alpha", "target_modules"


def _data(draft: Draft) -> None:
    source = draft.source
    for key, part in (("train", "train"), ("eval", "val")):
        draft.set(f"data.{key}", files := source.either(f"data.{part}_files", str, list), f"data.{part}_files")
        if (limit := source.get(most := f"data.{part}_max_samples", int)) > 0:
            count = len(files) if files and isinstance(files, list) else 1
            draft.set(f"data.{key}_limit", -(-limit // count), most, why=f"of each of {count} files" * (count > 1))
            draft.differences.append(f"data.{key}_limit takes the first rows of each file, not a random sample of all.")
    common.keep_copies(draft)
    draft.copy("data.shuffle", "data.shuffle", bool)
    draft.copy("data.prompt_key", "data.prompt_key", str)
    draft.set("data.answer_key", "reward_model.ground_truth")
    common.chat_template(draft, "data.apply_chat_template_kwargs")
    for key, part in (("data.max_prompt_tokens", "prompt"), ("rollout.max_response_tokens", "response")):
        length = draft.copy(key, origin := f"data.max_{part}_length", int)
        _same(source, f"{ROLLOUT}.{part}_length", origin, length)
    if source.get("data.filter_overlong_prompts", bool):
        draft.copy("eval.max_prompt_tokens", "data.max_prompt_length", int)
        draft.set("run.accept", ["dropped_prompts", "partial_evaluation"], "data.filter_overlong_prompts")
    else:
        draft.differences.append(common.LONG_PROMPTS)


def _same(source: Source, key: str, other: str, value: Any) -> None:
    """Refuse a key that the file sets to another value than that of `other`."""
    if key in source.settings and other not in source.mistakes and source.either(key, int, float, str) != value:
        source.refuse(key, f"megarl has one value for this and {other}; make them equal")


def _sampling(draft: Draft) -> None:
    source = draft.source
    draft.set("schedule.prompts_per_step", prompts := source.count(BATCH), BATCH)
    draft.set("schedule.samples_per_prompt", source.count(f"{ROLLOUT}.n"), f"{ROLLOUT}.n")
    draft.set("schedule.minibatch_prompts", mini_batch := source.count(MINI_BATCH), MINI_BATCH)
    draft.set("schedule.epochs", source.count(f"{ACTOR}.ppo_epochs"), f"{ACTOR}.ppo_epochs")
    if prompts % mini_batch:
        source.refuse(MINI_BATCH, f"does not divide {BATCH}={prompts}; use a divisor", BATCH)
    if source.peek(generated := "data.gen_batch_size") not in (None, prompts):
        draft.differences.append(
            f"A rollout has {prompts} prompts; verl's has {source.hint(generated, int) or 'another number'} "
            f"({generated}), except with trainer.use_v1, the default from 0.9."
        )
    common.sampling(draft, "rollout", f"{ROLLOUT}.temperature", f"{ROLLOUT}.top_p", f"{ROLLOUT}.top_k")
    if quantization := source.choice(f"{ROLLOUT}.quantization", {None: "", "fp8": "fp8_per_block"}):
        draft.set("rollout.quantization", quantization, f"{ROLLOUT}.quantization")


def _validation(draft: Draft, release: Release) -> None:
    source, validation = draft.source, f"{ROLLOUT}.val_kwargs"
    draft.copy("eval.samples_per_prompt", f"{validation}.n", int)
    common.sampling(draft, "eval", f"{validation}.temperature", f"{validation}.top_p", f"{validation}.top_k")
    if not draft.values["eval.temperature"] or source.peek(f"{ROLLOUT}.mode") == "async":  # it ignores do_sample
        return
    samples = f"{validation}.do_sample"
    if not source.hint(samples, bool) and release.precedes(GREEDY_VALIDATION) and not source.optional(samples, bool):
        for key, value in (("temperature", 0.0), ("top_p", 1.0), ("top_k", 0)):
            draft.set(f"eval.{key}", value, samples)


def _optimizer(source: Source, release: Release, section: str, is_megatron: bool) -> dict[str, tuple[Any, str]]:
    """Return the keys of `optim`, each with its value and its origin."""
    lr, decay, clip, betas = (f"{section}.{key}" for key in ("lr", "weight_decay", "clip_grad", "betas"))
    earlier = section.removesuffix("optim") + "grad_clip"
    differs = not is_megatron and clip in source.settings and source.peek(clip) != source.peek(earlier)
    if differs and source.peek("trainer.use_legacy_worker_impl") != "disable" and release.precedes(GRAD_CLIP):
        clip = earlier
    keys = {"lr": lr, "weight_decay": decay, "grad_clip": clip}
    found: dict[str, tuple[Any, str]] = {key: (source.get(origin, float), origin) for key, origin in keys.items()}
    if not is_megatron:  # verl doesn't pass them to Megatron
        if len(pair := source.get(betas, list)) != 2:
            source.refuse(betas, "expected two numbers")
        found |= {key: (value, betas) for key, value in zip(("beta1", "beta2"), pair, strict=False)}
    style = f"{section}.{'lr_decay_style' if is_megatron else 'lr_scheduler_type'}"
    if not is_megatron and source.either(f"{section}.warmup_style", str):
        style = f"{section}.warmup_style"
    schedule = source.choice(style, {name: name for name in ("constant", "cosine", "linear")[: 2 + is_megatron]})
    found["lr_schedule"] = schedule, style
    if schedule != "constant":
        floor = source.optional(least := f"{section}.{'min_lr' if is_megatron else 'min_lr_ratio'}", float) or 0.0
        found["min_lr_ratio"] = round(floor / (found["lr"][0] or 1), 12) if is_megatron else floor, least
    return found


def _warm_up(draft: Draft, section: str, origin: str) -> None:
    source, steps, ratio = draft.source, f"{origin}.lr_warmup_steps", f"{origin}.lr_warmup_steps_ratio"
    if (count := source.optional(steps, int) or 0) > 0:
        draft.set(f"{section}.warmup_steps", count, steps)
    elif not (share := source.optional(ratio, float)):
        return
    elif "run.steps" in draft.values:
        draft.set(f"{section}.warmup_steps", int(min(share, 1) * draft.values["run.steps"]), ratio)
    elif section == "optim":
        draft.set("optim.warmup_ratio", share, ratio, why="verl rounds down, megarl up")
    else:
        source.refuse(ratio, f"megarl's critic counts its warm-up in steps; set {steps}")
    if common.WARM_UP not in draft.differences:
        draft.differences.append(common.WARM_UP)


def _critic(draft: Draft, release: Release, is_megatron: bool) -> None:
    source = draft.source
    if source.optional("critic.enable", bool) is False:
        source.refuse("critic.enable", f"{ESTIMATOR}=gae needs a critic; use true")
    own = _optimizer(source, release, "critic.optim", is_megatron)
    draft.set("critic.lr", *own.pop("lr"))
    for key, (value, origin) in own.items():
        if value != (shared := draft.values.get(f"optim.{key}", value)):
            actors = origin.replace("critic", ACTOR, 1)
            source.refuse(origin, f"megarl's critic has the actor's optim.{key}={shared}; make them equal", actors)
    _warm_up(draft, "critic", "critic.optim")
    held = max(source.get("trainer.critic_warmup", int) - 1, 0)
    draft.set("critic.head_start_steps", held, "trainer.critic_warmup", why="that is the actor's first step")
    for key in ("ppo_mini_batch_size", "ppo_epochs", "loss_agg_mode", "loss_scale_factor"):
        if f"critic.{key}" in source.settings:
            _same(source, f"critic.{key}", f"{ACTOR}.{key}", source.either(f"{ACTOR}.{key}", int, float, str))
    if base := draft.values.get("model.base"):
        draft.differences.append("The critic starts from the model with the adapter; verl's starts without it.")
    if source.get("critic.model.path", str) not in (base, draft.values["model.path"], DEFAULTS["critic.model.path"]):
        why = f"megarl's critic starts from the policy; use the value of {MODEL}.path"
        source.refuse("critic.model.path", why, f"{MODEL}.path")
    rank = _lora_keys(is_megatron)[0]
    if source.get(f"critic.model.{rank}", int) != source.get(f"{MODEL}.{rank}", int):
        source.refuse(f"critic.model.{rank}", f"megarl has one value for this and {MODEL}.{rank}; make them equal")


def _layout(draft: Draft, is_megatron: bool) -> None:
    source, megatron = draft.source, f"{ACTOR}.megatron"
    common.engines(draft, f"{ROLLOUT}.tensor_model_parallel_size")
    if not is_megatron:
        if source.hint(key := f"{MODEL}.enable_gradient_checkpointing", bool):
            draft.set("learner.recompute", "full", key)
        return
    for name in (f"{kind}_parallel_size" for kind in LAYOUT):
        if f"{megatron}.{name}" in source.settings and (size := source.hint(f"{megatron}.{name}", int)):
            draft.set(f"learner.{name}", size, f"{megatron}.{name}")
    if source.hint(key := f"{megatron}.override_transformer_config.recompute_granularity", str):
        draft.set("learner.recompute", "full", key)
    if draft.values.get("learner.expert_model_parallel_size", 1) > 1:
        draft.differences.append(
            "Routers get no load-balancing loss and no bias updates, whatever the model's config says."
        )
    replay = source.choice(key := f"{megatron}.router_replay.mode", {"disabled": "", "R2": "R2", "R3": "R3"})
    values = draft.values
    has_updates = values["schedule.epochs"] * values["schedule.prompts_per_step"] > values["schedule.minibatch_prompts"]
    if replay == "R3" or replay == "R2" and has_updates:
        draft.set("rollout.routing_replay" if replay == "R3" else "learner.replay_routes", True, key)
