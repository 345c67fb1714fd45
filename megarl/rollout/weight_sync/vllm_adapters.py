"""The buffers of vLLM's LoRA layers as the destination of slices: its own loader takes only paths."""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from itertools import accumulate
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from vllm.lora.layers.base_linear import BaseLinearLayerWithLoRA
from vllm.lora.layers.fused_moe import FusedMoEWithLoRA
from vllm.lora.lora_model import LoRAModel

from megarl.models.adapters import factor_name, is_factor, is_of_expert
from megarl.models.weights import Manifest
from megarl.ops.rounding import add_stochastically
from megarl.resharding.boxes import Box, section_of, whole_boxes
from megarl.rollout.engines.adapters import ADAPTER_ID
from megarl.rollout.engines.vllm_releases import adapt_packed_qkv
from megarl.rollout.weight_sync.tracing import Route, Target
from megarl.rollout.weight_sync.vllm_expert_adapters import ExpertBuffers, prepare_vllm_experts
from megarl.runtime.libraries.patches import original, patch

_IN_PLACE = original(BaseLinearLayerWithLoRA, "BaseLinearLayerWithLoRA._apply_lora_to_output")


class EngineAdapters:
    """The one adapter of a worker's model; none if vLLM runs without LoRA."""

    def __init__(self, model: nn.Module) -> None:
        self._manager: Any = getattr(model, "lora_manager", None)
        layers: dict[str, Any] = {} if self._manager is None else dict(self._manager.modules)
        self._layers = {name: layer for name, layer in layers.items() if not isinstance(layer, FusedMoEWithLoRA)}
        self._experts = [ExpertBuffers(name, layer) for name, layer in layers.items() if name not in self._layers]
        wrappers = set(layers.values())
        self._places: list[tuple[nn.Module, str, Any]] = [
            (parent, name, child)
            for parent in model.modules()
            for name, child in parent.named_children()
            if child in wrappers
        ]
        self.buffers: dict[str, Tensor] = {
            f"{name}.lora_{factor}.{i}": stacked[0, 0]
            for name, layer in self._layers.items()
            for factor, slices in (("A", layer.lora_a_stacked), ("B", layer.lora_b_stacked))
            for i, stacked in enumerate(slices)
        }
        for experts in self._experts:
            self.buffers |= experts.buffers
        for layer in self._layers.values():
            if layer.device.type == "cpu":
                patch(layer.punica_wrapper, "PunicaWrapperCPU.add_lora_linear", _add_on_cpu)

    @contextmanager
    def unwrapped(self) -> Iterator[None]:
        """Within the block the model has its plain layers, under the names that its loaders know."""
        try:
            for parent, name, layer in self._places:
                parent._modules[name] = layer.base_layer
            with ExitStack() as stack:
                for experts in self._experts:
                    stack.enter_context(experts.unwrapped())
                yield
        finally:
            for parent, name, layer in self._places:
                parent._modules[name] = layer

    def routes(self, manifest: Manifest, weights: Mapping[str, Route]) -> dict[str, Route]:
        """Return where the adapters' tensors go: B has the rows of its weight's shard, and A the columns.

        Raises ValueError if a weight with an adapter lies in a layer without one.
        """
        found: dict[str, Route] = {}
        adapted = set(manifest.adapted)
        for name, route in weights.items():
            (weight, section), box = section_of(name), route.box
            if weight not in adapted or box is None:
                continue
            if not route.targets:
                raise ValueError(f"vLLM applies no adapter to {weight}; set rollout.lora=merged")
            ranks, of_b = range(manifest.shapes[factor_name(weight, "A")][0]), factor_name(weight, "B")
            of_b += "" if section is None else f"#{section}"
            a = found.setdefault(factor_name(weight, "A"), Route(Box(box.experts, ranks, box.columns), [], set()))
            b = found[of_b] = Route(Box(box.experts, box.rows, ranks), [], set())
            for target in route.targets:  # several where a layer's keys are also its values
                for factor, of_factor in zip((a, b), self._beside(weight, box, target), strict=True):
                    factor.targets.append(of_factor)
        return found | self._routes_of_experts(manifest, weights)

    def _routes_of_experts(self, manifest: Manifest, weights: Mapping[str, Route]) -> dict[str, Route]:
        """A layer's experts in vLLM are those whose parameters the loader fills with their weights."""
        loaded: dict[str, set[str]] = {}
        for name, route in weights.items():
            loaded.setdefault(name.partition(".*.")[0], set()).update(route.parameters)
        routes = {}
        for name, whole in whole_boxes(manifest).items():
            if is_factor(name) and is_of_expert(name):
                parameter = min(loaded[name.partition(".*.")[0]])
                layer = next((layer for layer in self._experts if parameter.startswith(f"{layer.name}.")), None)
                if layer is None:
                    raise ValueError(f"vLLM applies no adapter to {parameter}; set rollout.lora=merged")
                routes[name] = layer.route(name, whole)
        return routes

    def _beside(self, weight: str, box: Box, target: Target) -> tuple[Target, Target]:
        """Return the targets of A and B for a box of a weight that goes to `target`."""
        layer, row = target.parameter.removesuffix(".weight"), target.offset // len(box.columns)
        if layer not in self._layers:
            raise ValueError(f"vLLM applies no adapter to {weight}; set rollout.lora=merged")
        starts = list(accumulate(self._layers[layer].output_slices, initial=0))
        part = max(i for i, start in enumerate(starts) if start <= row)
        if row + len(box.rows) > starts[part + 1]:
            raise ValueError(f"vLLM splits the adapter of {weight} unlike its weight; set rollout.lora=merged")
        return self._target(f"{layer}.lora_A.{part}", 0), self._target(f"{layer}.lora_B.{part}", row - starts[part])

    def clear(self) -> None:
        """Register the adapter with zeros in its buffers. Sleep has discarded those, and the kernels' token indices."""
        if (manager := self._manager) is not None:
            manager.remove_all_adapters()
            registered = original(manager, "LoRAModelManager._registered_adapters")  # add_adapter needs weights
            registered[ADAPTER_ID] = LoRAModel(ADAPTER_ID, manager.lora_config.max_lora_rank, {})
            manager.activate_adapter(ADAPTER_ID)
            for experts in self._experts:
                experts.enable()

    def _target(self, name: str, row: int) -> Target:
        buffer = self.buffers[name]
        return Target(name, int(buffer.storage_offset()) + row * buffer.stride(0), (0, buffer.stride(0), 1))


def _add_on_cpu(y: Tensor, x: Tensor, a: tuple[Tensor, ...], b: tuple[Tensor, ...], _: float, sizes: Any) -> None:
    """y += B A x, for all tokens. vLLM's version for CPUs first copies both matrices for every token."""
    for part, of_a, of_b in zip(y.split(list(sizes), dim=-1), a, b, strict=True):
        part.add_(F.linear(F.linear(x, of_a[0, 0]), of_b[0, 0]))


def _with_adapter(layer: Any, x: Tensor, output: Tensor) -> Tensor:
    """vLLM's kernels add B A x to the rounded output, which loses a small update as merging does."""
    return add_stochastically(output, _IN_PLACE(layer, x, torch.zeros_like(output)))


def prepare_vllm() -> None:
    """Call this before vLLM builds a model."""
    patch(BaseLinearLayerWithLoRA, "BaseLinearLayerWithLoRA._apply_lora_to_output", _with_adapter)
    adapt_packed_qkv()
    prepare_vllm_experts()
