"""Compare one layer of each kind with an fp32 reference: its output, and the gradients of its input and its weights.

The reference is megarl's own layer without fused kernels, sharded as the run's. Both share some code, such as the
exchange of tokens between experts, so the reference's gradient must in turn predict its own finite differences.
"""

import gc
import re
import socket
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import torch
from megatron.core.fp8_utils import get_fp8_context
from megatron.core.models.gpt.gpt_model import GPTModel
from megatron.core.process_groups_config import ProcessGroupCollection
from megatron.core.transformer.identity_op import IdentityOp
from megatron.core.transformer.spec_utils import ModuleSpec
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

from megarl.batches.batching import RankMinibatch
from megarl.learner.families import builder_of
from megarl.learner.learner import Learner
from megarl.learner.model import Stage, transformer_config
from megarl.learner.modules.experts import group_experts
from megarl.learner.modules.lora import add_adapters
from megarl.learner.weights import named_weights
from megarl.models.family import for_length, read_hf_config
from megarl.runtime.libraries.patches import patched
from megarl.runtime.memory import has_room_for
from megarl.runtime.phases import report_progress

LIMIT, LOOSE_LIMIT = 0.05, 0.1  # of a relative error; the second in FP8, in recurrent layers, and for vectors
ROUNDINGS = 4  # times the change that rounding noise causes in the reference, which is added to the limit
DIFFERENCE_LIMIT = 0.01  # of the reference's finite differences, to which their curvature is added
_INPUT_SCALE = 0.1  # small, so that the residual connection doesn't hide what the layer adds to it
_NEGLIGIBLE = 1e-4  # of the input's gradient: a weight's gradient below this may be rounding error alone
_STEP, _DIRECTIONS = 1e-3, 3  # of the finite differences; the step is relative to each tensor's values
_BYTES = {True: 18, False: 10}  # that the reference takes for a parameter, by whether it is trained
_ACTIVATION_BYTES = 16  # in fp32: a value, its copy with rounding noise, and the gradients of both
_DECAYS = ("A_log", "dt_bias")  # kernels get their gradients as differences of rounded sums; see kernel_check.py
_GEMMS = ("ColumnParallelLinear", "RowParallelLinear", "ReplicatedLinear", "GroupedExperts")


class Error(NamedTuple):
    """The result of a comparison."""

    size: float
    limit: float
    finding: str  # what to tell the user if the size exceeds the limit

    @property
    def passes(self) -> bool:
        return self.size <= self.limit


def layer_errors(learner: Learner, minibatch: RankMinibatch, seed: int) -> dict[str, Error]:
    """Compare the layers on random hidden states, laid out as the mini-batch's first micro-batch. Collective.

    Return the errors of all ranks, or none if a GPU has no room for the reference.
    """
    mesh, places = learner.mesh, dict[Any, tuple[int, int]]()
    layers: dict[Any, Any] = {}  # by kind
    for place, chunk in enumerate(learner.policy.module.chunks):
        for index, layer in enumerate(chunk.decoder.layers):
            shapes = tuple(param.shape for param in layer.parameters())
            layers.setdefault((learner.arch.attention_of(layer.layer_number - 1), shapes), layer)
            places[layer] = place, index
    has_room = all(has_room_for(_reference_bytes(learner, layer, minibatch)) for layer in layers.values())
    if not all(mesh.gather(has_room)):
        return {}
    calls: dict[Any, dict[str, Any]] = {}

    def keep(layer: Any, positional: tuple[Any, ...], arguments: dict[str, Any]) -> None:
        calls.setdefault(layer, dict(zip(["hidden_states"], positional, strict=False)) | arguments)

    with ExitStack() as hooks:
        for layer in layers.values():
            hooks.enter_context(layer.register_forward_pre_hook(keep, with_kwargs=True))
        learner.score(minibatch)
    squares, differences = defaultdict[str, list[Tensor]](list), defaultdict[int, list[Tensor]](list)
    results = []
    for layer, arguments in calls.items():
        results.append(_Trial(learner, *places[layer], arguments, seed).run())
        gc.collect()
        torch.cuda.empty_cache()
        report_progress()
    limits: dict[str, float] = {}
    for of_rank in mesh.gather(results):
        for number, comparisons, difference in of_rank:
            differences[number].append(difference)
            for name, limit, values in comparisons:
                squares[name].append(values)
                limits[name] = limit
    errors = {}
    for name, terms in squares.items():
        error, noise, norm = sum(terms, torch.zeros(3)).sqrt().tolist()
        finding = f"{name} differs from the fp32 reference's by {error / norm:.0%}"
        errors[name] = Error(error / norm, limits[name] + ROUNDINGS * noise / norm, finding)
    for number, terms in differences.items():
        missed, expected, second, first = sum(terms, torch.zeros(4, _DIRECTIONS))
        size = float((missed.square().sum() / expected.sum()).sqrt())
        limit = DIFFERENCE_LIMIT + float((second.sum() / first.sum()).sqrt())
        name = f"the fp32 gradient of layer {number}"
        errors[name] = Error(size, limit, f"{name} differs from finite differences by {size:.0%}")
    return errors


def embedding_errors(learner: Learner) -> dict[str, Error]:
    """Compare a trained embedding's gradient with the known one; a tied head's would hide its faults. Collective.

    With the output as its own gradient, a row's gradient is that row times the number of its tokens.
    """
    policy, mesh, squares = learner.policy, learner.mesh, torch.zeros(2)
    if learner.config.learner.lora:
        return {}
    if mesh.is_first_stage:
        embedding = policy.module.chunks[0].embedding.word_embeddings
        rows = torch.arange(8, device=mesh.device) * (len(embedding.weight) // 8)  # of each rank's shard
        tokens = torch.cat([rows + rank * len(embedding.weight) for rank in range(mesh.tp_size)] * 2)
        policy.zero_grad()
        with policy.chunks[0].no_sync(), torch.enable_grad():
            output = embedding(tokens[None])
            output.backward(output.detach().clone())
        expected = 2 * embedding.weight.data[rows].float()
        squares = torch.stack([embedding.weight.main_grad[rows] - expected, expected]).square().sum((1, 2)).cpu()
    error, norm = mesh.sum(squares).sqrt()
    size = float(error / (norm + 1e-30))
    return {"embedding": Error(size, LIMIT, f"the embedding's gradient differs from the known one by {size:.0%}")}


def _reference_bytes(learner: Learner, layer: Any, minibatch: RankMinibatch) -> int:
    """Return what a layer's reference takes: its weights, and its activations with whole matrices of attention."""
    weights = sum(weight.numel() * _BYTES[weight.requires_grad] for weight in layer.parameters())
    lengths = minibatch.batch.lengths
    scores = learner.arch.num_attention_heads * int(lengths.max())
    per_token = sum(learner.arch.layer_activations(layer.layer_number - 1, local=True)) + scores
    return weights + _ACTIVATION_BYTES * int(lengths.sum()) * per_token // learner.mesh.tp_size


class _FixedChoice:
    """In place of Megatron's RouterReplay: every call gets the experts of the first."""

    experts: Tensor | None = None

    def get_replay_topk(
        self, scores: Tensor, topk: int, num_groups: int | None, group_topk: int | None, choose: Callable[..., Any]
    ) -> tuple[Tensor, Tensor]:
        if self.experts is None:
            self.experts = choose(scores, topk, num_groups=num_groups, group_topk=group_topk)[1]
        return scores.gather(1, self.experts), self.experts


class _Trial:
    """The layer with this `index` in chunk number `place`, and its reference. `arguments` are those of a real call."""

    def __init__(self, learner: Learner, place: int, index: int, arguments: dict[str, Any], seed: int) -> None:
        self._policy, self._mesh, self._arguments = learner.policy, learner.mesh, arguments
        self._chunk, self._layer = (
            learner.policy.chunks[place],
            learner.policy.module.chunks[place].decoder.layers[index],
        )
        reference = _build_reference(learner, place, index)
        self._reference, self._choice = reference.layers[0], _FixedChoice()
        of_run, of_reference = (_weights(stage, learner) for stage in (learner.policy.module, reference))
        for name, weight in of_reference.items():
            weight.data.copy_(of_run[name].data)
        self._trained = {name: (of_run[name], x) for name, x in of_reference.items() if of_run[name].requires_grad}
        # Without sequence parallelism, tensor-parallel ranks have the same hidden states.
        self._is_copy = self._mesh.tp_rank > 0 and not self._layer.config.sequence_parallel
        source = self._mesh.rank - self._mesh.tp_rank * self._is_copy
        self._generator = torch.Generator().manual_seed(seed * self._mesh.world_size + source)
        self._input, self._upstream = self._random(_INPUT_SCALE), self._random(1.0)

    def run(self) -> tuple[int, list[tuple[str, float, Tensor]], Tensor]:
        """Return the layer's number, the comparisons, and `_finite_differences`. Collective.

        A comparison is (name, limit, the squared norms of the error, of rounding noise's effect and of the reference).
        Those of one name are to be added up: a rank's experts, and all ranks' parts of a vector, may be few numbers.
        """
        number, config = self._layer.layer_number - 1, self._layer.config
        computed, expected = self._of_run(), self._of_reference()
        with self._rounding_noise():
            noisy = self._of_reference()
        is_loose = config.fp8 or hasattr(self._layer.self_attention, "kernel_trials")
        place, comparisons = f" on rank {self._mesh.rank} ({socket.gethostname()})", []
        names = [f"the output of layer {number}", f"the input's gradient in layer {number}"]
        names += ["the gradient of " + re.sub(r"experts\.\d+", "experts.*", name) for name in self._trained]
        least = (_NEGLIGIBLE * expected[1].norm()).square()
        for name, ours, exact, rounded in zip(names, computed, expected, noisy, strict=True):
            squares = [(ours - exact).square().sum(), (rounded - exact).square().sum(), exact.square().sum() + least]
            limit = LOOSE_LIMIT if is_loose or exact.dim() == 1 else LIMIT
            if not name.endswith(_DECAYS):
                comparisons.append((name + place * (exact.dim() > 1), limit, torch.stack(squares).cpu()))
        del noisy
        return number, comparisons, self._finite_differences(*expected)

    def _random(self, scale: float) -> Tensor:
        hidden = self._arguments["hidden_states"]
        return (scale * torch.randn(hidden.shape, generator=self._generator)).to(hidden.dtype).to(hidden.device)

    def _call(self, layer: Any, hidden: Tensor, **changes: Any) -> Tensor:
        arguments: dict[str, Any] = self._arguments | changes
        del arguments["hidden_states"]
        context: Any = arguments.get("context")
        if hasattr(context, "keys_and_values"):  # Gemma 4's layers write to it
            arguments["context"] = replace(context, keys_and_values={**context.keys_and_values})
        router = getattr(layer.mlp, "router", None)
        with patched(router, "TopKRouter.router_replay", self._choice) if router else nullcontext():
            output: Tensor = layer(hidden, **arguments)[0]
            if torch.is_grad_enabled():  # selective recomputation routes again
                output.backward(self._upstream.to(output.dtype, copy=True))
        return output.detach()

    def _of_run(self) -> list[Tensor]:
        """Return the output, and the gradients of the input and of the trained weights, before any reduction."""
        self._policy.zero_grad()
        hidden = self._input.clone().requires_grad_()
        with self._chunk.no_sync(), _fp8_forward(self._layer), torch.enable_grad():
            output = self._call(self._layer, hidden.clone())
        return [output, _gradient(hidden), *(weight.main_grad for weight, _ in self._trained.values())]

    def _of_reference(self) -> list[Tensor]:
        leaves = [self._input.to(torch.float32, copy=True).requires_grad_(), *(x for _, x in self._trained.values())]
        with torch.enable_grad():
            output = self._call_reference(leaves[0].clone())
        return [output, *map(_gradient, leaves)]

    def _call_reference(self, hidden: Tensor) -> Tensor:
        with sdpa_kernel(SDPBackend.MATH):
            return self._call(self._reference, hidden, rotary_pos_emb=None)  # megarl's own attention has the angles

    @contextmanager
    def _rounding_noise(self) -> Iterator[None]:
        """Multiply the output of each of the reference's modules, and so its gradient, by noise of the run's rounding.

        A trained layer may amplify that far more than a random one, as with large attention scores.
        """

        def perturb(module: Any, _: Any, output: Any) -> Any:
            if isinstance(output, tuple):
                return perturb(module, _, output[0]), *output[1:]
            rounding = 2**-4 if self._layer.config.fp8 and type(module).__name__ in _GEMMS else 2**-8
            return output * (1 + rounding * (2 * torch.rand_like(output) - 1))

        with ExitStack() as hooks:
            for module in self._reference.modules():
                if not isinstance(module, IdentityOp):
                    hooks.enter_context(module.register_forward_hook(perturb))
            yield

    @torch.no_grad()
    def _finite_differences(self, output: Tensor, of_input: Tensor, *of_weights: Tensor) -> Tensor:
        """Step the reference's input and weights in random directions. An error of the gradient shows in each of them.

        Return f32[4, directions], to be summed over the ranks: the measured minus the predicted change of the loss, the
        expected square of the latter, and the squared norms of the output's second and first differences.
        """
        counts, rows = float(not self._is_copy), []
        pairs = zip(self._trained.values(), of_weights, strict=True)
        stepped = [(loaded, weight, gradient) for (loaded, weight), gradient in pairs if self._is_own(loaded)]
        for _ in range(_DIRECTIONS):
            step = _STEP * self._random(_INPUT_SCALE).float()
            predicted = counts * (step * of_input).sum()
            expected = counts * (_STEP * _INPUT_SCALE * of_input.norm()).square()
            for loaded, weight, gradient in stepped:
                size = _STEP * weight.square().mean().sqrt()
                weight.add_(size * torch.randn_like(weight))
                predicted += ((weight - loaded) * gradient).sum()
                expected += (size * gradient.norm()).square()
            ahead = self._call_reference(self._input + step)
            for loaded, weight, _ in stepped:
                weight.copy_(2 * loaded - weight)
            behind = self._call_reference(self._input - step)
            for loaded, weight, _ in stepped:
                weight.copy_(loaded)
            first, second = ahead - behind, ahead + behind - 2 * output
            measured = counts * (first * self._upstream).sum() / 2
            rows.append(torch.stack([measured - predicted, expected, second.square().sum(), first.square().sum()]))
        return torch.stack(rows, dim=1).cpu()

    def _is_own(self, weight: Any) -> bool:
        """Whether this rank's gradient is that of its own copy of the weight, and not that of all ranks' copies."""
        ranks = self._mesh.tp_size if getattr(weight, "allreduce", True) else self._mesh.etp_size
        has_own_tokens = self._layer.config.sequence_parallel and getattr(weight, "sequence_parallel", False)
        return ranks == 1 or getattr(weight, "tensor_model_parallel", False) or has_own_tokens


@contextmanager
def _fp8_forward(layer: Any) -> Iterator[None]:
    """Enter the layer's FP8 context around its forward pass alone, as Megatron's block does."""
    with ExitStack() as hooks, ExitStack() as context:
        fp8 = partial(get_fp8_context, layer.config, layer.layer_number - 1)
        hooks.enter_context(layer.register_forward_pre_hook(lambda *_: context.enter_context(fp8()) and None))
        hooks.enter_context(layer.register_forward_hook(lambda *_: context.close()))
        yield


def _gradient(leaf: Tensor) -> Tensor:
    """Take a tensor's gradient away from it; zeros if it has got none."""
    gradient, leaf.grad = leaf.grad, None
    return torch.zeros_like(leaf) if gradient is None else gradient


def _weights(stage: Stage, learner: Learner) -> dict[str, Any]:
    """Return a stage's weights by names that don't depend on the implementation of its layers."""
    weights = {row.hf[0]: weight for row, weight in named_weights(stage, learner.arch)}
    for place, adapter in stage.adapters.items():
        weights |= dict(adapter.named_parameters(place.replace("/", ".")))
    return weights


def _build_reference(learner: Learner, place: int, index: int) -> Stage:
    """Build a model that has only this layer of this chunk, in fp32, with the run's adapters but without weights."""
    options = learner.config.learner.model_copy(update={"megatron": {}, "recompute": "none", "router_aux_loss": 0.0})
    hf_config = for_length(read_hf_config(learner.config.model.path), learner.config.rope_tokens)
    config, builder = transformer_config(hf_config, options, "fp32"), builder_of(learner.arch)
    config.perform_initialization = False
    config.is_smooth = learner.policy.module.config.is_smooth
    virtual_stage = place if len(learner.policy.chunks) > 1 else None
    block = builder.block_spec(config, virtual_stage)
    spec = block.layer_specs[index]
    group_experts([spec])
    model = GPTModel(
        config=config,
        transformer_layer_spec=replace(block, layer_specs=[*[ModuleSpec(IdentityOp)] * index, spec]),  # for its number
        vocab_size=learner.arch.padded_vocab_size(learner.mesh.tp_size),
        max_sequence_length=learner.arch.max_position_embeddings,
        pre_process=False,
        post_process=False,
        vp_stage=virtual_stage,
        pg_collection=ProcessGroupCollection.use_mpu_process_groups(),
        **builder.model_options(config),
    )
    del model.decoder.layers[:index]
    builder.finish(model, learner.mesh.device)
    stage = Stage([model.to(learner.mesh.device)])
    if options.lora:
        without_embedding = copy(learner.mesh)
        without_embedding.pp_rank = 1
        add_adapters(stage, options.lora, without_embedding, learner.arch)
    return stage
