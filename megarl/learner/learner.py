"""The learner: annotates batches with log-probs and values, and updates policy and critic, in any layout and recipe."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from copy import copy
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from megatron.core.distributed import finalize_model_grads
from torch import Tensor

from megarl.algorithms.gae import gae, whiten
from megarl.algorithms.loss import is_per_token, next_kl_coef, sequence_weights
from megarl.algorithms.mismatch import accepted, mismatch_weights
from megarl.algorithms.recipe import Recipe
from megarl.algorithms.tokens import token_advantages
from megarl.batch import Batch
from megarl.config import Config, OptimConfig
from megarl.config.rollout import used_temperature
from megarl.data.batches.batching import Deal, Share, Update
from megarl.data.batches.packing import lay_out
from megarl.learner.fast_paths import free_fp8_weights
from megarl.learner.heads import TokenLoss, policy_head, policy_loss_of, token_loss_of, value_head, value_loss_of
from megarl.learner.live_shards import LiveShards
from megarl.learner.mesh import Mesh
from megarl.learner.model import (
    Stage,
    build_critic,
    build_model,
    check_options,
    token_multiple,
    transformer_config,
)
from megarl.learner.modules.images import Vision
from megarl.learner.modules.lora import add_adapters, merged, save_adapters, unmerged, without_adapters
from megarl.learner.modules.routing import Routes, watch_routers
from megarl.learner.offload import LearnerOffload
from megarl.learner.passes import Head, run_pass
from megarl.learner.sharing import sharing_obstacle
from megarl.learner.trainable import Trainable, learning_rate
from megarl.learner.weights import WeightStream, load_hf_weights
from megarl.models.family import Architecture, architecture, read_hf_config
from megarl.models.storage.export import PolicyFiles
from megarl.models.storage.hugging_face import export_model
from megarl.models.weights import to_store
from megarl.plugins.calls import Offered
from megarl.types import Metrics

UNKNOWN_LOGPROB = -20.0  # for a token that the reference lacks: the KL penalises the token, and stays finite


class Learner:
    """The policy and, if the recipe needs them, the critic and the frozen reference (by default the initial policy).

    Every method is collective: all ranks call it, each with its part of the same step. Optimizer state and reduced
    gradients are sharded over data-parallel ranks (Megatron's distributed optimizer); without `shard_optimizer` every
    rank has the whole gradient after `backward`. Log-probs are those of sampling at `temperature`.
    """

    def __init__(
        self,
        config: Config,
        recipe: Recipe,
        hf_config: Any,
        mesh: Mesh,
        *,
        temperature: float = 1.0,
        shard_optimizer: bool = True,
    ) -> None:
        """Build and load this rank's part of the policy and, if needed, of the critic and the reference model.

        This also builds the optimizers and vision encoders, and decides whether sequences may share prefixes.
        """
        self.config = config
        self.recipe = recipe
        self.mesh = mesh
        self.temperature = used_temperature(temperature)
        self.arch = architecture(hf_config)
        check_options(config.learner, config.model.precision, hf_config)

        self.policy = self._build_trainable(build_model, hf_config, config.optim, shard_optimizer)
        if self.arch.experts:
            watch_routers(self.policy.module)
        self.token_multiple = token_multiple(self.policy.module.config)
        self.critic: Trainable | None = None
        if recipe.needs_critic:
            self.critic = self._build_trainable(build_critic, hf_config, config.critic_optim, shard_optimizer)
        self.reference: Stage | None = None
        self.reference_arch = self.arch
        self.is_taught = any(task.teacher for task in config.trained_tasks.values())  # a task has a served teacher
        if config.model_copy(update={"recipe": recipe}).has_local_reference:
            self._set_up_reference(hf_config)

        self.why_unshared = self._find_sharing_obstacle() if config.learner.share_prompts else None
        self.share_prompts: bool | str = False if self.why_unshared else config.learner.share_prompts
        self._vision_encoders = self._build_vision_encoders() if config.data.images else None
        self.offload = LearnerOffload(config.learner.offload, self.policy, self.critic, self.reference)
        self._weight_stream = WeightStream(self.policy.module, self.arch, mesh, merged(self.policy.module))
        self._live_shards: dict[bool, LiveShards] = {}  # by whether adapters are sent unmerged

    def _new_transformer_config(self, hf_config: Any) -> Any:
        """Return a Megatron config for one model, with no weight initialization and with gradient reduction set.

        Each model needs a config of its own, because Megatron attaches its gradient hooks to the config.
        """

        def reduce_gradients(model: Any, num_tokens: Any, **groups: Any) -> None:
            """Note the time at which this rank finished its backward passes, and reduce the gradients over ranks."""
            if self.mesh.device.type == "cuda":
                torch.cuda.synchronize()
            self._computed = time.perf_counter()  # from here on, ranks wait for other replicas of the model
            # The loss carries its denominator, so Megatron must not divide by a token count.
            finalize_model_grads(model, None, **groups)

        megatron_config = transformer_config(hf_config, self.config.learner, self.config.model.precision)
        megatron_config.perform_initialization = False  # every weight is loaded
        megatron_config.finalize_model_grads_func = reduce_gradients
        return megatron_config

    def _build_trainable(
        self, build: Callable[..., Any], hf_config: Any, optim: OptimConfig, shard_optimizer: bool
    ) -> Trainable:
        """Build a model with `build`, load the weights of model.path, add any LoRA adapters, and add an optimizer."""
        config = self.config
        module = build(hf_config, self._new_transformer_config(hf_config), self.mesh)
        load_hf_weights(module, self.arch, self.mesh, config.model.path, config.model.adapter)
        if config.learner.lora:
            add_adapters(module, config.learner.lora, self.mesh, self.arch)
        return Trainable(module, optim, shard_optimizer, config.learner)

    def _set_up_reference(self, hf_config: Any) -> None:
        """Set `reference` to the model of model.reference, else to a LoRA policy's base, else to a copy of the policy.

        The model of model.reference also sets `reference_arch`, and may raise `token_multiple`.
        """
        if path := self.config.model.reference:
            reference_hf_config = read_hf_config(path)
            megatron_config = self._new_transformer_config(reference_hf_config)
            self.reference_arch = architecture(reference_hf_config)
            self.reference = build_model(reference_hf_config, megatron_config, self.mesh).requires_grad_(False)
            load_hf_weights(self.reference, self.reference_arch, self.mesh, path)
            self.token_multiple = math.lcm(self.token_multiple, token_multiple(megatron_config))
        elif self.policy.frozen:
            self.reference = self.policy.module  # `score` runs it without its adapters
        else:
            megatron_config = self._new_transformer_config(hf_config)
            self.reference = build_model(hf_config, megatron_config, self.mesh).requires_grad_(False)
            self.renew_reference()

    def _find_sharing_obstacle(self) -> str | None:
        """Return why the policy or a separate reference model can't share prefixes between sequences, or None."""
        models = [(self.policy.module, self.arch)]
        if self.reference is not None and self.config.model.reference:
            models.append((self.reference, self.reference_arch))
        return sharing_obstacle(self.config.learner, self.recipe.rejection, models, self.mesh)

    def _build_vision_encoders(self) -> tuple[Vision, Vision]:
        """Build the vision encoders and hook them into the models; return (the policy's, the reference's).

        Both are the same object, unless model.reference names another model.
        """
        model, data = self.config.model, self.config.data
        stages = [trainable.module for trainable in self.trainables.values()]
        if self.reference is not None and model.reference:
            reference_vision = Vision(model.reference, data, self.reference_arch, self.mesh, [self.reference])
            return Vision(model.path, data, self.arch, self.mesh, stages), reference_vision
        if self.reference is not None and self.reference not in stages:
            stages.append(self.reference)
        vision = Vision(model.path, data, self.arch, self.mesh, stages)
        return vision, vision

    @property
    def trainables(self) -> dict[str, Trainable]:
        """Return the trained models by name: "policy" and, if there is one, "critic"."""
        return {"policy": self.policy} | ({"critic": self.critic} if self.critic else {})

    @property
    def stored(self) -> dict[str, Trainable | Stage]:
        """Finish any deferred all-gather of weights, and return by name the models that a checkpoint holds.

        These are the trained models, and the reference if it changes during the run.
        """
        self._gather_weights()
        models: dict[str, Trainable | Stage] = {**self.trainables}
        if self.reference is not None and self.config.schedule.reference_every:
            models["reference"] = self.reference
        return models

    @property
    def kl_coef(self) -> float:
        """Return the coefficient of the KL penalty in the next step."""
        return self.recipe.kl_coef

    @kl_coef.setter
    def kl_coef(self, value: float) -> None:
        """Replace the recipe by a copy with this KL coefficient."""
        self.recipe = self.recipe.model_copy(update={"kl_coef": value})

    def end_step(self, done: int, metrics: Metrics) -> None:
        """Adapt the KL coefficient to the KL in `metrics`, and copy the policy to the reference if that is due.

        `done` is the number of finished steps. The coefficient stays as it is while only the critic learns.
        """
        policy_has_learned = not self.critic or done > self.config.critic.head_start_steps
        kl = metrics.get("policy/kl_k3")
        if policy_has_learned and kl is not None:
            self.kl_coef = next_kl_coef(self.recipe, self.mesh.broadcast(kl))
        if self.config.run.is_due(done, self.config.schedule.reference_every):
            self.renew_reference()

    def renew_reference(self) -> None:
        """Copy the current policy's weights into the reference model."""
        assert self.reference is not None
        self._gather_weights()
        self.reference.load_state_dict(self.policy.module.state_dict())

    def _gather_weights(self) -> None:
        """Finish the all-gather of the trained models' weights, which learner.overlap_param_gather defers.

        Call this before anything other than a forward pass reads the weights.
        """
        for trainable in self.trainables.values():
            trainable.gather_weights()

    def annotate(self, deal: Deal, *, defer_first: bool = False) -> Deal:
        """Return a copy of the rank's batch with what the recipe needs. Call this before the step's first update.

        As needed, this adds old log-probs, reference log-probs, the correction of rollout mismatch, the critic's values
        and returns, per-token advantages, and the experts to replay. Responses that the recipe rejects for their
        mismatch are masked out.

        With `defer_first`, if only the loss reads old log-probs, those of the first mini-batch are left to its update,
        which computes the same ones. The mini-batches of `updates` must then be run in their order.
        """
        recipe = self.recipe
        batch = copy(deal.batch)  # the caller's batch stays as it is
        deal = replace(deal, batch=batch)
        learner_logprobs = entropy = routes = None
        if self.config.learner.replay_routes:
            routes = Routes(self.policy.module, self.mesh, len(batch.tokens))
        if routes or recipe.needs_old_logprobs(self.config.updates_per_step):
            if defer_first and not routes and not recipe.needs_old_logprobs(1):
                deal = replace(deal, first_unscored=True)
            share = deal.after_first() if deal.first_unscored else deal.whole()
            learner_logprobs, entropy = self.score(share, routes=routes)
        if learner_logprobs is not None and batch.off_policy is not None and batch.rollout_logprobs is not None:
            # Built-in terms treat off-policy samples as the old policy's: their ratios start at 1, without correction.
            batch.rollout_logprobs = torch.where(batch.off_policy > 0, learner_logprobs, batch.rollout_logprobs)
        batch.old_logprobs = batch.rollout_logprobs if recipe.old_policy == "rollout" else learner_logprobs
        if recipe.corrects_mismatch:
            deal = self._correct_mismatch(deal)
            batch = deal.batch
        if self.reference is not None or self.is_taught:
            batch.ref_logprobs = self.reference_logprobs(deal)
        if self.critic:
            self._add_critic_estimates(deal)
        if recipe.kl_in != "loss" or recipe.compares_tokens:
            batch.advantages, batch.held = token_advantages(
                recipe,
                batch.advantages,
                batch.mask,
                batch.sequence_of_token,
                sampled_logprobs=batch.rollout_logprobs,
                ref_logprobs=batch.ref_logprobs,
                old_logprobs=learner_logprobs,
                entropy=entropy,
                ranks=self.mesh,
            )
        if routes:
            batch.routes = routes.of_tokens
        return replace(deal, starts_at_old_policy=defer_first and recipe.old_policy == "trainer")

    def reference_logprobs(self, deal: Deal) -> Tensor:
        """Return f32[T]: the served teacher's log-probs where a response has them, else the reference model's.

        This runs a forward pass of the reference model, if there is one. Tokens that are not in the loss get 0.
        """
        batch = deal.batch
        logprobs = torch.zeros(len(batch.tokens))
        if self.reference is not None:
            logprobs, _ = self.score(deal.whole(), reference=True)
        if batch.teacher_logprobs is None:  # none of this rank's responses has a served teacher
            return logprobs
        teacher_logprobs = batch.teacher_logprobs[:, 0]
        return torch.where(teacher_logprobs.isnan(), logprobs, torch.where(batch.mask > 0, teacher_logprobs, 0.0))

    def updates(self, deal: Deal, of_step: Offered | None = None) -> list[Share]:
        """Return this rank's mini-batch, with its loss weights, for each optimizer update of a step, epoch after epoch.

        `of_step` provides the arguments `step` and `state` of a custom objective.
        """
        max_tokens = self.config.rollout.max_response_tokens
        shares = deal.updates(lambda tokens, prompts: sequence_weights(self.recipe, tokens, prompts, max_tokens))
        shares = [replace(share, of_step=of_step) for share in shares] * self.config.schedule.epochs
        if shares:
            shares[0] = replace(shares[0], scores=deal.first_unscored, is_old_policy=deal.starts_at_old_policy)
        return shares

    def score(self, share: Share, *, reference: bool = False, routes: Routes | None = None) -> tuple[Tensor, Tensor]:
        """Run the policy or the reference forward; return (log-probs, entropy) of the response tokens, f32[T] each.

        Both are 0 on other tokens, and on ranks that don't hold the last stage. `routes` records the chosen experts.

        A reference's vocabulary may have fewer padding rows than the policy's. A token that the reference lacks gets
        the log-prob UNKNOWN_LOGPROB, and is replaced in the input by the reference's last token. Sampling masks don't
        apply to the reference: a KL within them would be 0 wherever the policy has collapsed to one token.
        """
        module = self.reference if reference else self.policy.module
        assert module is not None, "no reference was asked for"
        original_batch = share.batch
        max_reference_id = self.reference_arch.vocab_size - 1
        if reference:
            share = replace(share, batch=_batch_for_reference(original_batch, max_reference_id))
        chunks = list(module.chunks) if reference else self.policy.chunks
        with without_adapters(module) if reference else nullcontext():
            head = self._policy_head(module, share.batch, self.reference_arch if reference else self.arch)
            (logprobs, entropy), _ = self._run(chunks, share, head, 2, reference, routes=routes)
        if module is not self.policy.module:
            free_fp8_weights(module)
        if reference and self.mesh.is_last_stage:
            logprobs[(original_batch.tokens > max_reference_id) & (original_batch.mask > 0)] = UNKNOWN_LOGPROB
        return logprobs, entropy

    def update(
        self, share: Share, step: int, max_norm: float = math.inf, check: Callable[[Update], object] | None = None
    ) -> Update:
        """Take one optimizer step of the policy and of any critic on a mini-batch, and return the measurements.

        `step` sets the learning rates. The policy stays as it is during critic.head_start_steps, and if its gradient's
        norm isn't below `max_norm`. `check` is called with the measurements so far, after the backward passes and
        before the optimizer steps: if it raises, no weight has changed.
        """
        steps = self.config.run.steps
        head_start = self.config.critic.head_start_steps if self.critic else 0
        lr = grad_norm = 0.0
        value_loss = value_grad_norm = None
        if self.critic:
            value_loss = self.backward_critic(share)
        routes = Routes(self.policy.module, self.mesh) if self.arch.experts and self.config.learner.packing else None
        began = time.perf_counter()
        logprobs, entropy, loss = self.backward(share, routes)
        seconds = self._computed - began
        if check:
            check(Update(share, logprobs, entropy, loss, math.nan, lr, value_loss))
        if self.critic:
            value_grad_norm = self.critic.step(learning_rate(self.critic.optim, step, steps))
        if step >= head_start:  # the policy's warm-up begins with its first update
            lr = learning_rate(self.policy.optim, step - head_start, steps - head_start)
            grad_norm = self.policy.step(lr, max_norm)
        expert_load = routes.load() if routes else None
        return Update(share, logprobs, entropy, loss, grad_norm, lr, value_loss, value_grad_norm, expert_load, seconds)

    def backward(self, share: Share, routes: Routes | None = None) -> tuple[Tensor, Tensor, float]:
        """Compute the gradient of the mini-batch's loss into the policy's main_grad; return (log-probs, entropy, loss).

        Earlier gradients are cleared first. `routes` records the chosen experts. If `annotate` has left the
        mini-batch's old log-probs to this pass, they are filled in.
        """
        self.policy.zero_grad()
        batch = share.batch
        top_k = self.recipe.kl_top_k or 0
        loss_in_head = token_loss_of(self.recipe, share) if is_per_token(self.recipe) else None
        loss = "in head" if loss_in_head else policy_loss_of(self.recipe, share)
        head = self._policy_head(self.policy.module, batch, self.arch, top_k, loss_in_head)
        width = 3 if top_k else 2  # log-probs, entropy and the top-k KL
        (logprobs, entropy, *_), total_loss = self._run(
            self.policy.chunks, share, head, width, loss=loss, routes=routes
        )
        if share.scores:
            assert batch.old_logprobs is not None
            batch.old_logprobs.copy_(logprobs)  # a view into the rank's batch, which later epochs and the metrics read
        return logprobs, entropy, total_loss

    def backward_critic(self, share: Share) -> float:
        """Compute the gradient of the mini-batch's value loss into the critic's main_grad, and return the loss."""
        assert self.critic
        self.critic.zero_grad()
        _, total_loss = self._run(self.critic.chunks, share, value_head, 1, loss=value_loss_of(self.recipe, share))
        return total_loss

    def hf_weights(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the policy's (Hugging Face name, tensor) pairs on rank 0, with any adapters merged in.

        Other ranks yield nothing, but every rank must iterate.
        """
        self._gather_weights()
        with self.offload.weights.back():
            yield from self._weight_stream.tensors()

    @contextmanager
    def shards(self, adapters: bool = False) -> Iterator[LiveShards]:
        """Provide this rank's shards of the policy for a weight sync. Offloaded weights are on the device meanwhile.

        LoRA adapters are merged into the weights. With `adapters`, those that engines can apply stay separate.
        """
        self._gather_weights()
        if adapters not in self._live_shards:
            module = self.policy.module
            read_value, factors = unmerged(module, self.arch) if adapters else (merged(module), [])
            self._live_shards[adapters] = LiveShards(module, self.arch, self.mesh, read_value, factors)
        shards = self._live_shards[adapters]
        shards.forget()
        with self.offload.weights.back():
            yield shards
            shards.forget()

    def export(self, folder: Path, ends: Iterable[int] = (), files: PolicyFiles | None = None) -> None:
        """Write the policy as a Hugging Face folder on rank 0, and any LoRA adapters to adapter/ beside that folder.

        `ends` are the token ids that end a response, for generation_config.json. `files` are written into the two
        folders, in addition to the files of model.path or in their place.
        """
        self._gather_weights()
        model = self.config.model
        files = files or PolicyFiles({}, {})
        if lora := self.config.learner.lora:
            adapter_folder = folder.with_name("adapter")
            module = self.policy.module
            save_adapters(
                adapter_folder, module, self.arch, lora, self.mesh, model.path, model.adapter, files.of_adapter
            )
        tensors = self.hf_weights()
        if self.mesh.rank == 0:
            export_model(folder, model.path, to_store(tensors, self.arch), ends, files.of_model)
        else:
            list(tensors)  # joins the collectives that send the tensors to rank 0

    def _correct_mismatch(self, deal: Deal) -> Deal:
        """Set the batch's `correction`: the importance weights for the mismatch between learner and rollout engine.

        Return the rank's batch with the responses that the recipe rejects, on any rank, removed from the loss.
        """
        recipe, batch, mesh = self.recipe, deal.batch, self.mesh
        assert batch.old_logprobs is not None and batch.rollout_logprobs is not None
        token_arrays = (batch.old_logprobs, batch.rollout_logprobs, batch.mask, batch.sequence_of_token)
        batch.correction = mismatch_weights(recipe, *token_arrays)
        if recipe.rejection == "none":
            return deal
        rejected = torch.zeros(len(deal.plan))
        if mesh.reports:
            accepted_tokens = batch.of_sequences(accepted(recipe, *token_arrays))
            rejected[deal.plan.numbers(deal.rank)] = 1 - accepted_tokens.clamp(max=1)
        return deal.without(mesh.sum(rejected) > 0)

    def _add_critic_estimates(self, deal: Deal) -> None:
        """Run the critic forward, set the batch's values and returns, and replace its advantages by those of GAE.

        The advantages are whitened over the response tokens of all ranks.
        """
        assert self.critic
        batch = deal.batch
        (batch.values,), _ = self._run(self.critic.chunks, deal.whole(), value_head, 1)
        rewards = batch.advantages[batch.cu_seqlens[1:] - 1]
        advantages, batch.returns = gae(
            self.recipe, rewards, batch.values, batch.mask, batch.sequence_of_token, batch.turn_rewards
        )
        batch.advantages = whiten(self.recipe, advantages, batch.mask, self.mesh)

    def _policy_head(
        self, module: Stage, batch: Batch, arch: Architecture, top_k: int = 0, loss: TokenLoss | None = None
    ) -> Head:
        """Return `heads.policy_head` for this model and batch, with the learner's temperature and logits' dtype.

        The head turns a micro-batch's hidden states into log-probs and entropies, and the top-k KL or loss if given.
        """
        dtype = torch.float32 if self.config.learner.fp32_logits else torch.bfloat16
        return policy_head(
            module,
            batch,
            self.mesh,
            vocab_size=arch.vocab_size,
            temperature=self.temperature,
            dtype=dtype,
            top_k=top_k,
            loss=loss,
        )

    def _run(
        self, chunks: list[Any], share: Share, head: Head, width: int, reference: bool = False, **pass_options: Any
    ) -> tuple[Tensor, float]:
        """Lay the mini-batch out as micro-batches, and run the model `chunks` over them with `run_pass`.

        Return (the head's per-token outputs f32[width, T], the loss). The pass also runs backward if `pass_options`
        has a `loss`. Images are encoded first, by the reference's vision encoder if `reference` is set.
        """
        if share.batch.images:
            assert self._vision_encoders and self.config.learner.packing, "images need data.images and learner.packing"
            policy_vision, reference_vision = self._vision_encoders
            vision = reference_vision if reference else policy_vision
            share, pass_options["images"] = vision.of_pass(share)
        mesh = self.mesh
        round_size = mesh.pp_size if len(chunks) > 1 else 1  # interleaving runs micro-batches in rounds of pp_size
        if round_size > 1:
            # Run at least two rounds: in a single one, Megatron's exchanges of shapes complete only if NCCL buffers
            # the sends.
            missing = max(2 * round_size - len(share.micro_batches), 0)
            share = replace(share, micro_batches=share.micro_batches + [[]] * missing)
        micros = list(lay_out(share, self.config.learner.packing, self.token_multiple, mesh.cp_size > 1, round_size))
        return run_pass(mesh, chunks, micros, share.batch, head, width, **pass_options)


def _batch_for_reference(batch: Batch, max_token_id: int) -> Batch:
    """Return a copy of the batch with token ids clamped to `max_token_id`, and without routes and sampling masks.

    The reference chooses its own experts, even if it is the policy without its adapters.
    """
    inputs = None if batch.inputs is None else batch.inputs.clamp(max=max_token_id)
    return replace(batch, tokens=batch.tokens.clamp(max=max_token_id), inputs=inputs, routes=None, support_spans=None)
