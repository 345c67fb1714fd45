"""Contradictions between the sections of a configuration, each as one line that names the keys and the fix."""

from collections.abc import Iterator

from megarl.config.combined import Sections
from megarl.config.rollout import START_SECONDS, UNTRUNCATED, USUAL_TOP_K
from megarl.config.scores import score_contradictions
from megarl.config.tasks import about
from megarl.config.vllm_arguments import OF_PIXELS
from megarl.recipes.recipe import Recipe
from megarl.recipes.validation import mismatch_correction
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import accept_override


def contradictions(config: Sections) -> Iterator[str]:
    yield from _of_offline_job(config) if config.is_offline else _of_rl(config)
    if config.learner.share_prompts is True and not config.learner.packing:
        yield "learner.share_prompts=true needs sequence packing, but learner.packing=false; use true"


def _of_offline_job(config: Sections) -> Iterator[str]:
    """Yield those of its data, and of an evaluation of its model. Neither recipe nor rollout limits constrain it."""
    for name, task in config.of_tasks.items():
        lines = [*_of_task(task), *_episodes(task, is_trained=False), *score_contradictions(task, False)]
        yield from (about(name, line) for line in lines)
    yield from _images(config)
    yield from _engines(config)


def _of_rl(config: Sections) -> Iterator[str]:
    recipe, n = config.recipe, config.schedule.samples_per_prompt
    if config.max_group_size == 1 and recipe.compares_within_group:
        fields = ", ".join(recipe.group_fields)
        yield (
            f"schedule.samples_per_prompt=1 gives recipe {recipe.name} nothing to compare within a group "
            f"({fields}); use at least 2"
        )
    if recipe.samples_per_round and recipe.samples_per_round * recipe.backfill_rounds < n:
        yield (
            f"recipe.samples_per_round={recipe.samples_per_round} in recipe.backfill_rounds={recipe.backfill_rounds} "
            f"rounds cannot reach schedule.samples_per_prompt={n}; raise one of them, or lower samples_per_prompt"
        )
    truncated = config.rollout.truncates_without_mask
    if (truncated or config.rollout.sampling_mask) and recipe.kl_coef and recipe.kl_in != "loss":
        yield (
            f"rollout.top_p={config.rollout.top_p:g}, rollout.top_k={config.rollout.top_k}: "
            f"recipe.kl_in={recipe.kl_in} compares the reference with the sampler's renormalised log-probs, which "
            f"penalises every token; use top_p=1 and top_k=0{' and sampling_mask=false' * (not truncated)}"
            + ", or recipe.kl_in=loss"
            * bool(recipe.reward_coef)  # without rewards, that would leave nothing to learn
        )
    if Harmful.TRUNCATED_SAMPLING not in config.run.accept and (bias := biased_ratios(config)):
        yield f"{bias}, or accept this with {accept_override([*config.run.accept, Harmful.TRUNCATED_SAMPLING])}"
    limit, cache = config.rollout.max_response_tokens, recipe.overlong_cache_tokens
    if recipe.overlong == "soft" and cache is not None and cache > max(limit, *config.response_limits.values()):
        yield (f"recipe.overlong_cache_tokens={cache} is more than rollout.max_response_tokens={limit}; use less")
    yield from _tasks(config)
    sequences = 2 if recipe.objective == "dpo" else 1  # number of sequences that must share a micro-batch
    tokens, least = config.micro_batch_tokens, config.least_micro_batch_tokens
    if tokens < least == -(-config.max_teacher_tokens // 2) and least > sequences * config.max_trained_tokens:
        yield (
            f"learner.micro_batch_tokens={tokens} is less than half of the teacher's longest sequence, "
            f"(recipe.max_teacher_prompt_tokens + rollout.max_response_tokens) / 2 = {least}; use at least that"
        )
    elif tokens < least and least > sequences * config.max_trained_tokens:
        yield (
            f"learner.micro_batch_tokens={tokens} is less than half of an evaluation's longest sequence, "
            f"(data.max_prompt_tokens + eval.max_response_tokens) / 2 = {least}; use at least that"
        )
    elif tokens < least:
        is_episode = config.max_trained_tokens > config.data.max_prompt_tokens + limit
        longest = "environment.max_tokens" if is_episode else "rollout.max_response_tokens"
        yield (
            f"learner.micro_batch_tokens={config.learner.micro_batch_tokens} is less than the longest "
            f"{'pair of sequences, 2 x (' if sequences == 2 else 'sequence, '}data.max_prompt_tokens + "
            f"{longest}{')' if sequences == 2 else ''} = {config.least_micro_batch_tokens}; use at least that"
        )
    yield from _images(config)
    yield from _teacher_prompt(config)
    if config.model.reference and not recipe.needs_reference and not config.run.track_kl:
        yield (
            f"model.reference={config.model.reference}, but recipe {recipe.name} has no KL to it; use "
            f"{_ways_to_a_kl(recipe)}"
        )
    if config.critic.head_start_steps and not recipe.needs_critic:
        yield (
            f"critic.head_start_steps={config.critic.head_start_steps}, but recipe {recipe.name} has no critic; "
            f"{'' if recipe.advantage else 'use recipe=ppo, or '}leave it at 0"
        )
    if config.run.epochs is None:
        yield from length_contradictions(config)
    yield from _renewed(config)
    yield from _stale(config)
    yield from _replayed(config)
    yield from _engines(config)
    yield from _sleep(config)
    if config.learner.offload != "none" and not config.can_sleep:
        cause = f"schedule.max_staleness={config.schedule.max_staleness}"
        fix = "rollout.weight_update=carry_over, or learner.offload=none"
        if config.rollout.placement != "colocated":
            cause, fix = f"rollout.placement={config.rollout.placement}", "learner.offload=none"
        yield (
            f"learner.offload={config.learner.offload} frees memory for colocated engines that sleep, but under "
            f"{cause} none do; use {fix}"
        )
    if (m := config.schedule.minibatch_prompts) is not None and m > config.schedule.prompts_per_step:
        yield (
            f"schedule.minibatch_prompts={m} is more than schedule.prompts_per_step="
            f"{config.schedule.prompts_per_step}; use at most that"
        )


def _tasks(config: Sections) -> Iterator[str]:
    trained, most = config.trained_tasks, config.rollout.max_response_tokens
    if not trained:
        yield "tasks: every weight is 0, which leaves nothing to train on; raise one"
    for name, task in config.of_tasks.items():
        if (limit := task.rollout.max_response_tokens) > most:
            yield (
                f"tasks.{name}.max_response_tokens={limit} is more than that of the run; set "
                f"rollout.max_response_tokens={limit}"
            )
        lines = [*_of_task(task), *_episodes(task, name in trained), *score_contradictions(task, name in trained)]
        yield from (about(name, line) for line in (*lines, *(_taught(task) if name in trained else ())))
    if trained and all(task.teacher for task in trained.values()):
        if config.model.reference:
            yield f"model.reference={config.model.reference} has no use beside teacher.url; remove one"
        if every := config.schedule.reference_every:
            yield f"schedule.reference_every={every}: teacher.url stays the reference; use reference_every=0"


def _of_task(config: Sections) -> Iterator[str]:
    if config.data.chat_template_kwargs and config.data.chat_template is False:
        yield "data.chat_template_kwargs are for the chat template; set data.chat_template=true"
    if config.rollout.stop and config.environment.has_episodes:
        yield "rollout.stop is for single-turn responses; remove it, and have the environment pass stop in each turn"
    others = [played for played in (config.data.train, config.data.eval) if played not in ("arithmetic", None)]
    if config.environment.name == "calculator" and others:
        yield (
            "environment.name=calculator knows only the problems of data.train=arithmetic and "
            "data.eval=arithmetic; use a custom environment"
        )


def _episodes(config: Sections, is_trained: bool) -> Iterator[str]:
    environment, limit = config.environment, config.rollout.max_response_tokens
    for key in ("max_tokens", "turn_rewards"):
        if getattr(environment, key) and not environment.has_episodes:
            yield f"environment.{key} is for episodes, but there is no environment; remove it"
    if (environment.max_tokens or limit) < limit:
        yield (
            f"environment.max_tokens={environment.max_tokens} is less than one conversation may use; set "
            f"rollout.max_response_tokens={environment.max_tokens}"
        )
    if environment.turn_rewards and is_trained and config.recipe.baseline != "critic" and not config.recipe.advantage:
        yield (
            f"environment.turn_rewards=true, but recipe {config.recipe.name} has one advantage per episode; use "
            "recipe=ppo, or add the turns' rewards to the score and set environment.turn_rewards=false"
        )


def _taught(config: Sections) -> Iterator[str]:
    recipe, rollout = config.recipe, config.rollout
    if not config.teacher:
        if recipe.kl_top_k:
            yield f"recipe.kl_top_k={recipe.kl_top_k} needs a served teacher; set teacher.url and teacher.model"
        if recipe.reward_coef == 0 and config.model.reference is None and not recipe.teacher_prompt:
            yield (
                f"recipe {recipe.name} learns from model.reference alone, which is null and so means the policy "
                "itself; name a teacher's folder, or set teacher.url"
            )
        return
    if not recipe.needs_reference and not config.run.track_kl:
        yield (
            f"teacher.url is set, but recipe {recipe.name} has no KL to it; use recipe=on_policy_distillation, or "
            f"{_ways_to_a_kl(recipe)}"
        )
    local = "remove teacher, and name its folder in model.reference"
    if recipe.group_hook:
        yield f"recipe.group_hook adds samples that teacher.url doesn't score; {local}"
    if rollout.temperature != 1:
        yield (
            f"rollout.temperature={rollout.temperature:g}: vLLM gives the log-probs of teacher.url at temperature 1; "
            f"use rollout.temperature=1, or {local}"
        )
    if recipe.kl_top_k and rollout.sampling_mask:
        yield f"recipe.kl_top_k={recipe.kl_top_k} compares untruncated distributions; use {UNTRUNCATED}"


def _teacher_prompt(config: Sections) -> Iterator[str]:
    recipe = config.recipe
    if not recipe.teacher_prompt:
        return
    if not recipe.needs_reference and not config.run.track_kl:
        yield f"recipe.teacher_prompt is set, but recipe {recipe.name} has no KL; use {_ways_to_a_kl(recipe)}"
    if config.data.images:
        yield "recipe.teacher_prompt doesn't support data.images=true; use a recipe without it, such as recipe=grpo"
    for name, task in config.trained_tasks.items():
        if (task.environment.max_tokens or 0) > task.rollout.max_response_tokens:
            yield about(
                name,
                f"environment.max_tokens={task.environment.max_tokens} is for episodes with branches, which "
                "recipe.teacher_prompt doesn't support; use environment.max_tokens=null",
            )


def length_contradictions(config: Sections) -> Iterator[str]:
    """Yield those with run.steps, which run.epochs leaves open until the data is read."""
    if config.critic.head_start_steps >= config.run.steps and not config.is_offline:
        yield (
            f"critic.head_start_steps={config.critic.head_start_steps} leaves no policy updates in run.steps="
            f"{config.run.steps}; use at most {config.run.steps - 1}"
        )


def _renewed(config: Sections) -> Iterator[str]:
    """Reasons why the current policy can't become the reference."""
    every, other = config.schedule.reference_every, config.model.reference
    if not every:
        return
    if config.recipe.objective == "dpo":
        yield f"schedule.reference_every={every}: DPO compares with the policy that begins each step; use 0"
    elif not config.recipe.needs_reference and not config.recipe.teacher_prompt:  # a custom function may read it
        yield (
            f"schedule.reference_every={every} updates the reference model, but recipe {config.recipe.name} has "
            "no KL to it; use "
            "recipe.kl_coef above 0, or reference_every=0"
        )
    if other or config.learner.lora:
        what = f"model.reference={other}" if other else "the model without its adapters, under learner.lora,"
        yield f"schedule.reference_every={every}: {what} stays the reference; use reference_every=0"


def _replayed(config: Sections) -> Iterator[str]:
    learner, by_engine = config.learner, config.rollout.routing_replay
    if not learner.replay_routes and not by_engine:
        return
    if learner.replay_routes and by_engine:
        yield "rollout.routing_replay=true replays the engine's routes in every update; set learner.replay_routes=false"
    elif learner.replay_routes and config.updates_per_step == 1:
        yield (
            "learner.replay_routes=true replays expert routing in a step's later updates, but a step "
            "has one update; use false, or schedule.minibatch_prompts or epochs for several"
        )
    if not learner.packing or learner.recompute == "selective":
        key = "rollout.routing_replay" if by_engine else "learner.replay_routes"
        other, fix = ("recompute=selective", "recompute=full") if learner.packing else ("packing=false", "packing=true")
        yield f"{key}=true is incompatible with learner.{other}; use learner.{fix}"


def _sleep(config: Sections) -> Iterator[str]:
    if config.rollout.sleep and not config.can_sleep:
        yield "rollout.sleep=true is for colocated engines that are idle during updates, and these are not; use null"
    if config.rollout.sleep is False and config.can_sleep:
        if config.carries_over:
            yield "rollout.sleep=false, but under rollout.weight_update=carry_over engines pause by sleeping; use null"
        elif config.learner.offload != "none":
            yield f"rollout.sleep=false, but learner.offload={config.learner.offload} needs sleeping engines; use null"


def _engines(config: Sections) -> Iterator[str]:
    """Engine settings that vLLM refuses, or with which the learner would misread the samples."""
    recipe, rollout = config.recipe, config.rollout
    if rollout.fp8_setting and not recipe.allows_other_sampler:
        yield (
            f"{rollout.fp8_setting}: the engines sample from a quantized policy, which recipe {recipe.name} would "
            f"treat as the learner's; set {mismatch_correction(recipe)}"
        )
    if rollout.quantization != "none" and config.model.precision == "fp32":
        yield f"rollout.quantization={rollout.quantization}: vLLM can't quantize fp32 weights; set model.precision=bf16"
    if rollout.start_seconds > max(START_SECONDS, 60 * config.run.stall_minutes):
        yield (
            f"rollout.start_seconds={rollout.start_seconds:g}: the watchdog would end the run before that; set "
            f"run.stall_minutes={rollout.start_seconds // 60 + 1:g}"
        )


def _stale(config: Sections) -> Iterator[str]:
    """Settings that samples by an older policy don't allow, and settings that have no effect without such samples."""
    recipe, schedule, update = config.recipe, config.schedule, config.rollout.weight_update
    behind, partial = schedule.max_staleness, schedule.partial_rollouts
    if partial is not None and not behind:
        yield (
            f"schedule.partial_rollouts={partial} carries responses over to newer weights, which "
            "schedule.max_staleness=0 excludes; use max_staleness of at least 1, or partial_rollouts=null"
        )
    if update == "carry_over" and config.rollout.placement != "colocated":
        yield (
            "rollout.weight_update=carry_over is for engines that sleep, but with "
            f"rollout.placement={config.rollout.placement} they never do; use weight_update=in_flight"
        )
    if update != "drain" and not behind:
        yield (
            f"rollout.weight_update={update} interrupts responses, but with schedule.max_staleness=0 none are in "
            "progress during a weight sync; use max_staleness of at least 1, or weight_update=drain"
        )
    if partial is not None and update != "drain":
        yield (
            f"schedule.partial_rollouts={partial} is for rollout.weight_update=drain, and has no effect with {update}; "
            "use drain, or partial_rollouts=null"
        )
    if not behind or recipe.objective == "dpo" or recipe.score_centering:  # these learn from any policy's samples
        return
    if not recipe.off_policy_fields and schedule.epochs > 1:
        yield (
            f"schedule.max_staleness={behind} with schedule.epochs={schedule.epochs}: recipe {recipe.name} has no "
            "importance ratio to the sampling policy; use schedule.epochs=1, or recipe.ratio=token recipe.clip=ppo "
            "recipe.old_policy=rollout"
        )
    if recipe.off_policy_fields and recipe.old_policy == "trainer" and recipe.mismatch == "none":
        # A rejection excludes it. Over a whole response, the mismatch alone would exceed a narrow clip, or swamp the
        # advantage in a proximal term; a custom objective may have either.
        may_use_rollout = recipe.off_policy_fields == ["ratio=token"]
        simpler = "recipe.old_policy=rollout, or " if may_use_rollout else ""
        yield (
            f"schedule.max_staleness={behind}: recipe {recipe.name} takes its importance ratio against the policy at "
            f"the start of the step, not the sampling policy; use {simpler}{mismatch_correction(recipe)}"
        )


def _ways_to_a_kl(recipe: Recipe) -> str:
    """Return the settings that give a reference a use. DPO ignores recipe.kl_coef."""
    return "recipe.kl_coef above 0, or " * (recipe.objective != "dpo") + "run.track_kl=true to measure it"


def _images(config: Sections) -> Iterator[str]:
    if not config.data.images:
        for key in filter(vars(config.data).get, ("image_key", "image_processor")):
            yield f"data.{key} has no effect without images; set data.images=true, or remove it"
        return
    if config.data.chat_template is False:
        yield "data.images=true needs the chat template, which places the images; set data.chat_template=true"
    if any(task.teacher for task in config.of_tasks.values()):
        yield "data.images=true: a served teacher wouldn't see the images; remove teacher"
    for name in filter(config.rollout.vllm.__contains__, OF_PIXELS):
        yield (
            f"rollout.vllm.{name} would make engines and learner preprocess images differently; use "
            "data.image_processor"
        )
    for name in {config.data.image_key or "image", config.data.image_key or "images"} & set(config.data.columns):
        yield f"data.columns has {name}, but rewards and environments get a row's images as `images`; remove it"


def biased_ratios(config: Sections) -> str | None:
    """Return why truncated sampling biases the recipe's ratios, unless the config allows that."""
    rollout, recipe = config.rollout, config.recipe
    if not rollout.truncates_without_mask or not recipe.off_policy_fields or rollout.allow_truncated_sampling:
        return None
    masks = "rollout.sampling_mask=true" + ("" if rollout.top_k else f" and rollout.top_k={USUAL_TOP_K}")
    return (
        f"rollout.top_p={rollout.top_p:g}, rollout.top_k={rollout.top_k}: the sampler renormalises and the trainer "
        f"does not, so the ratios of recipe {recipe.name} would be biased ({', '.join(recipe.off_policy_fields)}); "
        f"set {masks}, or use top_p=1 and top_k=0, or set rollout.allow_truncated_sampling=true"
    )
