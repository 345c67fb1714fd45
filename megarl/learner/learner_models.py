"""Builds the learner's models on one rank, and gives their weights to checkpoints, exports and weight syncs."""

import gc
import math
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from megatron.core.distributed import finalize_model_grads
from torch import Tensor

from megarl.config import Config, OptimConfig
from megarl.config.rollout import used_temperature
from megarl.learner.checks.safe_kernels import SafeKernels
from megarl.learner.fast_paths import choose_block_scales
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
from megarl.learner.modules.lora import add_adapters, merged, save_adapters, unmerged
from megarl.learner.modules.ngram_embedding import open_table
from megarl.learner.modules.routing import watch_routers
from megarl.learner.modules.token_rows import add_token_rows, sum_tied_gradients
from megarl.learner.offload import LearnerOffload
from megarl.learner.trainable import Trainable
from megarl.learner.weights import WeightStream, load_hf_weights
from megarl.models.family import architecture, for_length, read_hf_config
from megarl.models.storage.export import PolicyFiles
from megarl.models.storage.hugging_face import export_model
from megarl.models.weights import to_store
from megarl.recipes.recipe import Recipe


class LearnerModels:
    """The policy and, if the recipe needs them, the critic and the frozen reference (by default the initial policy).

    Optimizer state and reduced gradients are sharded over data-parallel ranks (Megatron's distributed optimizer),
    unless `shard_optimizer` is false. Every method is collective.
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
        self.micro_batch_tokens = config.micro_batch_tokens  # a run on GPUs sets what it has chosen
        self.recompute_above: int | None = None  # a backward pass with a micro-batch of more tokens recomputes
        self.temperature = used_temperature(temperature)
        self.arch = architecture(hf_config)
        check_options(config.learner, config.model.precision, hf_config)
        choose_block_scales(config)

        self.kernels = SafeKernels(config, recipe, mesh, self.temperature)
        self.policy = self._build_trainable(build_model, hf_config, config.optim, shard_optimizer)
        if self.arch.experts:
            watch_routers(self.policy.module)
        self.token_multiple = token_multiple(self.policy.module.config)
        self.critic: Trainable | None = None
        if recipe.needs_critic:
            self.critic = self._build_trainable(build_critic, hf_config, config.critic_optim, shard_optimizer)
        self.reference: Stage | None = None
        self.reference_arch = self.arch
        self.has_served_teacher = any(task.teacher for task in config.trained_tasks.values())
        if config.model_copy(update={"recipe": recipe}).has_local_reference:
            self._set_up_reference(hf_config)

        self.no_sharing_reason = self.kernels.no_sharing_reason
        self.share_prompts: bool | str = False if self.no_sharing_reason else config.learner.share_prompts
        self.vision_encoders = self._build_vision_encoders() if config.data.images else None
        self.offload = LearnerOffload(config.learner.offload, self.policy, self.critic, self.reference)
        self._weight_stream = WeightStream(self.policy.module, self.arch, mesh, merged(self.policy.module))
        self._live_shards: dict[tuple[bool, bool], LiveShards] = {}  # by the arguments of `shards`

    def _new_transformer_config(self, hf_config: Any, is_frozen: bool) -> Any:
        """Return a Megatron config for one model, with no weight initialization and with gradient reduction set.

        Each model needs a config of its own, because Megatron attaches its gradient hooks to the config.
        """

        def reduce_gradients(model: Any, num_tokens: Any, **groups: Any) -> None:
            """Note the time at which this rank finished its backward passes, and reduce the gradients over ranks."""
            if self.mesh.device.type == "cuda":
                torch.cuda.synchronize()
            self.backward_end_time = time.perf_counter()  # from here on, ranks wait for other replicas of the model
            # The loss carries its denominator, so Megatron must not divide by a token count.
            finalize_model_grads(model, None, **groups)
            if self.config.lora_tokens:
                sum_tied_gradients(model)

        learner = self.kernels.learner.without_recompute() if is_frozen else self.kernels.learner
        hf_config = for_length(hf_config, self.config.rope_tokens)
        megatron_config = transformer_config(hf_config, learner, self.config.model.precision)
        megatron_config.perform_initialization = False  # every weight is loaded
        megatron_config.rounds_cache = self.config.rollout.kv_cache_dtype == "nvfp4"
        megatron_config.finalize_model_grads_func = reduce_gradients
        return megatron_config

    def _build(self, build: Callable[..., Stage], hf_config: Any, is_frozen: bool = False) -> Stage:
        """Build a model with `build`, without its weights; again, if a kernel fails its check and is replaced."""
        while True:
            module = build(hf_config, self._new_transformer_config(hf_config, is_frozen), self.mesh)
            if self.kernels.accept(module, hf_config):
                return module
            del module
            gc.collect()

    def _build_trainable(
        self, build: Callable[..., Any], hf_config: Any, optim: OptimConfig, shard_optimizer: bool
    ) -> Trainable:
        """Build a model with `build`, load the weights of model.path, add any LoRA adapters, and add an optimizer."""
        config = self.config
        module = self._build(build, hf_config)
        model = config.model
        load_hf_weights(module, self.arch, self.mesh, model.path, model.adapter, model.merge_rounding)
        if config.learner.lora:
            add_adapters(module, config.learner.lora, self.mesh, self.arch)
        if build is build_model:  # a critic predicts no tokens
            add_token_rows(module, config.lora_tokens, self.mesh)
        return Trainable(module, optim, shard_optimizer, config.learner)

    def _set_up_reference(self, hf_config: Any) -> None:
        """Set `reference` to the model of model.reference, else to a LoRA policy's base, else to a copy of the policy.

        The model of model.reference also sets `reference_arch`, and may raise `token_multiple`.
        """
        if path := self.config.model.reference:
            reference_hf_config = read_hf_config(path)
            self.reference_arch = architecture(reference_hf_config)
            self.reference = self._build(build_model, reference_hf_config, is_frozen=True).requires_grad_(False)
            load_hf_weights(self.reference, self.reference_arch, self.mesh, path)
            self.token_multiple = math.lcm(self.token_multiple, token_multiple(self.reference.config))
        elif self.policy.frozen:
            self.reference = self.policy.module  # `score` runs it without its adapters
        else:
            self.reference = self._build(build_model, hf_config).requires_grad_(False)
            open_table(self.reference, self.config.model.path)
            self.update_reference()

    def _build_vision_encoders(self) -> tuple[Vision, Vision]:
        """Build the vision encoders and hook them into the models; return (the policy's, the reference's).

        Both are the same object, unless model.reference names another model.
        """
        model, data = self.config.model, self.config.data
        stages = [trainable.module for trainable in self.trainables.values()]
        if self.reference is not None and model.reference:
            reference_vision = Vision(model.reference, data, self.mesh, [self.reference])
            return Vision(model.path, data, self.mesh, stages), reference_vision
        if self.reference is not None and self.reference not in stages:
            stages.append(self.reference)
        vision = Vision(model.path, data, self.mesh, stages)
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

    def free_reference(self) -> None:
        """Give the reference model's memory back, once all that it has to score is scored."""
        self.reference = None
        self.offload = LearnerOffload(self.config.learner.offload, self.policy, self.critic, None)
        if self.vision_encoders:
            self.vision_encoders = self.vision_encoders[0], self.vision_encoders[0]
        gc.collect()

    def update_reference(self) -> None:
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

    def hf_weights(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the policy's (Hugging Face name, tensor) pairs on rank 0, with any adapters merged in.

        Other ranks yield nothing, but every rank must iterate.
        """
        self._gather_weights()
        with self.offload.weights.back():
            yield from self._weight_stream.tensors()

    @contextmanager
    def shards(self, adapters: bool = False, expert_adapters: bool = False) -> Iterator[LiveShards]:
        """Provide this rank's shards of the policy for a weight sync. Offloaded weights are on the device meanwhile.

        LoRA adapters are merged into the weights. With `adapters`, those that engines can apply stay separate; those
        of routed experts only with `expert_adapters` as well.
        """
        self._gather_weights()
        if (key := (adapters, expert_adapters)) not in self._live_shards:
            module = self.policy.module
            read_value, factors = unmerged(module, self.arch, expert_adapters) if adapters else (merged(module), [])
            self._live_shards[key] = LiveShards(module, self.arch, self.mesh, read_value, factors)
        shards = self._live_shards[key]
        shards.forget()
        with self.offload.weights.back():
            yield shards
            shards.forget()

    def export(
        self, folder: Path, ends: Iterable[int] = (), files: PolicyFiles | None = None, keep_in: Path | None = None
    ) -> None:
        """Write the policy as a Hugging Face folder on rank 0, and any LoRA adapters to adapter/ beside that folder.

        `ends` are the token ids that end a response, for generation_config.json. `files` are written into the two
        folders, in addition to the files of model.path or in their place. Other weights that were in these folders
        are kept in `keep_in`.
        """
        self._gather_weights()
        model = self.config.model
        files = files or PolicyFiles({}, {})
        if lora := self.config.learner.lora:
            adapter_folder = folder.with_name("adapter")
            module = self.policy.module
            save_adapters(
                adapter_folder, module, self.arch, lora, self.mesh, model.path, model.adapter, files.of_adapter, keep_in
            )
        tensors = self.hf_weights()
        if self.mesh.rank == 0:
            export_model(folder, model.path, to_store(tensors, self.arch), ends, files.of_model, keep_in)
        else:
            list(tensors)  # joins the collectives that send the tensors to rank 0
