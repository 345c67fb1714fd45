"""Writes the slices of a weight sync into a vLLM worker's model.

Slices are written in place where a kernel uses the layout that vLLM's loader writes. A layer that is repacked or
quantised is *staged*: its slices fill a temporary layer, which is checksummed, processed by vLLM, and copied into the
storage that CUDA graphs have captured.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from vllm.model_executor.layers.attention import is_deferred_attention_layer
from vllm.model_executor.layers.fused_moe.unquantized_fused_moe_method import UnquantizedFusedMoEMethod
from vllm.model_executor.layers.linear import UnquantizedLinearMethod
from vllm.model_executor.layers.quantization.base_config import QuantizeMethodBase
from vllm.model_executor.layers.vocab_parallel_embedding import ParallelLMHead, UnquantizedEmbeddingMethod
from vllm.model_executor.model_loader.reload import layerwise
from vllm.model_executor.model_loader.reload.meta import materialize_layer, restore_layer_on_meta
from vllm.model_executor.model_loader.reload.utils import get_layer_params_buffers

from megarl.models.adapters import is_factor
from megarl.models.weights import Manifest
from megarl.resharding.boxes import Box, unstacked, whole_boxes
from megarl.resharding.checksum import Checksums
from megarl.rollout.engines.speculation import HEAD
from megarl.rollout.engines.vllm_releases import derive_from_weights, partial_loading
from megarl.rollout.weight_sync.clock import Clock
from megarl.rollout.weight_sync.recycling import RecycledMemory
from megarl.rollout.weight_sync.tracing import Route, Target, storage_key, trace
from megarl.rollout.weight_sync.transfer import WeightTransferError, listed, synchronize
from megarl.rollout.weight_sync.vllm_adapters import EngineAdapters
from megarl.runtime.libraries.patches import expect, patch

UNQUANTIZED = (UnquantizedLinearMethod, UnquantizedEmbeddingMethod, UnquantizedFusedMoEMethod)
PLAIN_MOE_BACKENDS = ("TRITON", "BATCHED_TRITON")  # their kernels use the layout that vLLM's loader writes


class EngineModel:
    """A vLLM worker's model as the destination of a weight sync."""

    def __init__(self, model: nn.Module, manifest: Manifest, dtype: torch.dtype, device: torch.device) -> None:
        """Trace vLLM's loaders to learn which shard of each tensor this worker needs, and where the shard goes.

        Raises ValueError if the manifest's tensors don't fill the model's parameters exactly once.
        """
        expect("_layerwise_process", "_get_original_loader", "_place_kernel_tensors")
        self.model = model
        self.device = device
        self._dtype = dtype
        self._manifest = manifest
        self.checksums = Checksums()
        self.clock = Clock()
        self.adapters = EngineAdapters(model)
        with self.adapters.unwrapped():
            self._find_routes()
        self._missing_elements: dict[str, int] = {}  # tensor -> how many of its elements this sync has yet to bring
        self._unprocessed: dict[str, list[str]] = {}  # staged layer -> its tensors, until the layer is processed
        self._open_layers: set[str] = set()  # the staged layers that have their temporary parameters now
        self._memory = RecycledMemory()
        self._loader_inputs: dict[str, Tensor] = {}  # whole tensors that are being assembled for vLLM's loader

    def _find_routes(self) -> None:
        """Trace vLLM's loaders, and store this worker's shard, dtype and destination of each tensor, and which layers
        have to be staged. Raises ValueError unless the tensors fill the model's parameters exactly once."""
        model = self.model
        layers: dict[str, Any] = {
            name: layer for name, layer in model.named_modules() if _is_processed_after_loading(layer)
        }
        self._modules = dict(model.named_modules(remove_duplicate=False))
        live_params = dict(model.named_parameters(remove_duplicate=False))
        try:
            for layer in layers.values():
                _to_meta(layer)
            loader_params = dict(model.named_parameters())  # in the layout that vLLM's loaders expect
            staged = {name for name, layer in layers.items() if not _keeps_layout(layer, self.device)}
            staged |= {
                _layer_of(name)
                for name, param in loader_params.items()
                if _memory_layout(param) != _memory_layout(live_params.get(name))
            }
            self._tied, aliases = self._find_tied(loader_params, live_params, staged)
            routes = self._trace_loaders(loader_params)
        finally:
            for layer in layers.values():
                _restore(layer)
        routes |= self.adapters.routes(self._manifest, routes)
        self._routes = {name: route for name, route in routes.items() if route.box}
        self.shards = {name: route.box for name, route in routes.items() if route.box}
        self.dtypes = {
            name: loader_params[min(route.parameters)].dtype if route.parameters else self._dtype
            for name, route in routes.items()
        }
        # A route without targets needs vLLM's loader at every sync, so the layers that it writes are staged too.
        loader_routes = (route for route in self._routes.values() if not route.targets)
        staged |= {_layer_of(name) for route in loader_routes for name in route.parameters} & layers.keys()
        self.staged = {name: layers[name] for name in staged}
        embeddings = [layer for name, layer in layers.items() if name not in staged and _is_embedding(layer)]
        # A model without a ParallelLMHead computes its logits with the input embedding.
        self._output_layers = [layer for layer in embeddings if isinstance(layer, ParallelLMHead)] or embeddings
        for layer in embeddings:
            if self.device.type == "cpu" and layer not in self._output_layers:
                patch(layer, "VocabParallelEmbedding.cpu_linear", F.linear)  # frees a packed copy that nothing uses
        self._staged_layers_of = {
            name: sorted({_layer_of(parameter) for parameter in route.parameters} & staged)
            for name, route in self._routes.items()
        }
        # Qwen4's n-gram table is an empty parameter: its rows stay in the files.
        params_to_fill = {name: param for name, param in loader_params.items() if name not in aliases and param.numel()}
        self._padded_params = self._check_coverage(routes, params_to_fill)

    def _find_tied(
        self, loader_params: dict[str, Any], live_params: dict[str, Any], staged: set[str]
    ) -> tuple[dict[str, str], set[str]]:
        """Return the model's tied parameters in two groups: those that must be loaded separately, each with the name of
        the tensor to load it from, and those that are aliases of another parameter and need no loading.

        vLLM's loaders skip a tied layer, but a staged layer has a weight of its own.
        """
        sources: dict[str, str] = {}
        aliases: set[str] = set()
        for name in loader_params:
            source = self._manifest.tied.get(name.removeprefix("language_model."))
            if not source:
                continue
            if _layer_of(name) not in staged and sum(param is live_params[name] for param in live_params.values()) > 1:
                aliases.add(name)
            else:
                sources[name] = source
        return sources, aliases

    @contextmanager
    def loading(self, only_adapters: bool = False) -> Iterator[None]:
        """Return the context of one sync, in which the caller must `write` every slice exactly once.

        Entering it resets the checksums and timings, and zeroes the adapters and the padding. Leaving it checksums the
        weights that were written in place, and recomputes what vLLM derives from them. With `only_adapters`, the base
        weights are left alone. Raises WeightTransferError if a slice is missing.
        """
        self.checksums = Checksums()
        self.clock = Clock()
        self._missing_elements = {
            name: box.numel for name, box in self.shards.items() if is_factor(name) or not only_adapters
        }
        self._unprocessed = defaultdict(list)
        for name in self._missing_elements:
            for layer_name in self._staged_layers_of[name]:
                self._unprocessed[layer_name].append(name)
        try:
            with torch.no_grad(), self.adapters.unwrapped():
                self.adapters.clear()
                if not only_adapters:
                    for layer_name in self._padded_params.keys() - self.staged.keys():
                        self._zero_padded_params(layer_name)
                yield
                if incomplete := [name for name, count in self._missing_elements.items() if count]:
                    raise WeightTransferError(f"slices are missing or repeated in {listed(incomplete)}")
                for name in self._missing_elements:
                    self._add_checksums(name, None)
                if not only_adapters:
                    self._derive()
        finally:
            self._loader_inputs.clear()
            while self._open_layers:
                _restore(self.staged[self._open_layers.pop()])
            self._memory.clear()

    def write(self, name: str, box: Box, values: Tensor) -> None:
        """Copy `values`, the slice `box` of the tensor `name`, into the model.

        A tensor's last slice also runs vLLM's loader if the tensor needs it, and has vLLM process each staged layer
        that is now complete. Raises WeightTransferError if the slice lies outside this worker's shard, or has more
        elements than are still missing.
        """
        route = self._routes[name]
        shard = self.shards[name]
        if self._missing_elements[name] < box.numel or box & shard != box:
            raise WeightTransferError(f"a slice of {name} arrived twice, or belongs to another worker")
        for layer_name in self._staged_layers_of[name]:
            if layer_name not in self._open_layers:
                self._stage(layer_name)
        if not route.targets and name not in self._loader_inputs:
            self._loader_inputs[name] = torch.empty(shard.shape, dtype=values.dtype, device=self.device)
        for destination in self._destinations(name):
            destination[box.within(shard)].copy_(values)
        self._missing_elements[name] -= box.numel
        if self._missing_elements[name]:
            return
        if not route.targets:
            self._checksum_and_load(name, self._loader_inputs.pop(name))
        for layer_name in self._staged_layers_of[name]:
            if not any(self._missing_elements[tensor_name] for tensor_name in self._unprocessed[layer_name]):
                self._process(layer_name)

    def _destinations(self, name: str) -> list[Tensor]:
        """Return the tensors that a tensor's slices are copied into, each in the shape of this worker's shard: views of
        the parameters that it fills, or else the temporary tensor that is being assembled for vLLM's loader."""
        if targets := self._routes[name].targets:
            return [self._target_view(target, self.shards[name]) for target in targets]
        return [self._loader_inputs[name]]

    def _derive(self) -> None:
        """Recompute what vLLM derives from weights that were written in place, such as packed embeddings and MLA's
        absorbed projections. Also zero Qwen3-VL's DeepStack buffers."""
        with self.clock.during("repack"):
            for layer in self._output_layers:  # on a CPU this packs a copy for the GEMM
                layer.quant_method.process_weights_after_loading(layer)
        for features in deepstack_buffers(self.model):
            features.zero_()
        derive_from_weights(self.model, self._dtype)

    def _trace_loaders(self, loader_params: dict[str, Any]) -> dict[str, Route]:
        """Run vLLM's loaders on meta tensors, and return for each tensor of the manifest, except those of adapters,
        which part of it they read and which parameters they write. No parameter is changed."""
        names_by_storage = {storage_key(param): name for name, param in loader_params.items()}
        shapes = self._manifest.shapes
        return {
            name: trace(self._run_loaders, name, whole, shapes[unstacked(name, 0)], self._dtype, names_by_storage)
            for name, whole in whole_boxes(self._manifest).items()
            if not is_factor(name)
        }

    def _run_loaders(self, tensors: list[tuple[str, Tensor]]) -> None:
        """Load (Hugging Face name, tensor) pairs with vLLM's own loaders: into the MTP head if they belong to it, and
        otherwise into the model and into any parameter that is tied to them. The pairs are one tensor, or its
        instances in all experts of a layer."""
        model: Any = self.model
        first_name, first_tensor = tensors[0]
        if first_name in self._manifest.mtp:
            with partial_loading():
                getattr(model, HEAD).load_weights(tensors)
            return
        model.load_weights((self._manifest.name_in_engine(name), tensor) for name, tensor in tensors)
        for tied_name, source_name in self._tied.items():
            if first_name == source_name:
                param = model.get_parameter(tied_name)
                param.weight_loader(param, first_tensor)

    def _check_coverage(self, routes: dict[str, Route], params: dict[str, Any]) -> dict[str, list[str]]:
        """Raise ValueError if the routes write parts of a parameter twice, or never write a parameter.

        Return, by layer, the names of the parameters that are written but that copied slices don't fill completely,
        such as a padded vocabulary. Every sync zeroes those first.
        """
        copied_elements = Counter[str]()
        for route in routes.values():
            for target in route.targets:
                copied_elements[target.parameter] += route.box.numel if route.box else 0
        written = {name for route in routes.values() for name in route.parameters}
        padded_params: dict[str, list[str]] = defaultdict(list)
        for name, param in params.items():
            layer = self.model.get_submodule(_layer_of(name))
            is_quantized = _layer_of(name) in self.staged and not isinstance(layer.quant_method, UNQUANTIZED)
            if copied_elements[name] > param.numel():
                raise ValueError(f"vLLM's loader writes parts of {name} twice")
            # Quantised layers and attention layers have scales, which the learner doesn't send.
            if name not in written and not is_quantized and not is_deferred_attention_layer(layer):
                raise ValueError(f"vLLM's model has the parameter {name}, which no tensor of the learner fills")
            if name in written and copied_elements[name] < param.numel():
                padded_params[_layer_of(name)].append(name)
        return dict(padded_params)

    def _target_view(self, target: Target, box: Box) -> Tensor:
        """Return a view, in the shape of `box`, of the region of a parameter or adapter buffer that `target` names."""
        layer_name, _, attribute = target.parameter.rpartition(".")
        with torch._C.DisableTorchFunctionSubclass():  # a plain tensor: vLLM's class adds Python to every operation
            buffer = self.adapters.buffers.get(target.parameter)
            data = getattr(self._modules[layer_name], attribute).data if buffer is None else buffer
            return data.as_strided(box.shape, target.strides, target.offset)

    def _zero_padded_params(self, layer_name: str) -> None:
        """Zero the whole of each parameter of a layer that the slices won't fill completely."""
        for name in self._padded_params.get(layer_name, []):
            self.model.get_parameter(name).data.zero_()

    def _stage(self, layer_name: str) -> None:
        """Set a layer's live tensors aside, and allocate temporary parameters for its slices to be written into. They
        have the layout that vLLM's loaders expect, and their padding is zero."""
        layer = self.staged[layer_name]
        self._open_layers.add(layer_name)
        _to_meta(layer)
        if self.device.type == "cpu":
            self._memory.materialize(layer)
        materialize_layer(layer, layerwise.get_layerwise_info(layer))
        self._zero_padded_params(layer_name)

    def _checksum_and_load(self, name: str, whole: Tensor) -> None:
        """Record the checksum of a fully assembled tensor, and load the tensor with vLLM's own loader."""
        box = self.shards[name]
        shape = self._manifest.shapes[unstacked(name, 0)]
        with self.clock.during("checksum"):
            self.checksums.add(name, box, partial(_sub_box, whole, box), self.device)
        self._run_loaders([(unstacked(name, expert), tensor.view(shape)) for expert, tensor in enumerate(whole)])

    def _process(self, name: str) -> None:
        """Finish the staged layer `name`, all of whose slices have arrived: record their checksums, and have vLLM
        quantise or repack the weights and copy the result into the layer's live tensors."""
        layer: Any = self.staged[name]
        for tensor_name in self._unprocessed.pop(name):
            self._add_checksums(tensor_name, name)
        with self.clock.during("repack"):
            if self.device.type == "cpu" and isinstance(layer.quant_method, UnquantizedFusedMoEMethod):
                # While the old kernel exists, vLLM doesn't pack the new weights, and computes wrong outputs.
                patch(layer.quant_method, "UnquantizedFusedMoEMethod.moe_kernel", None)
            layerwise._layerwise_process(layer, layerwise.get_layerwise_info(layer))
            synchronize(self.device)
        self._open_layers.remove(name)

    def _add_checksums(self, name: str, staged_layer: str | None) -> None:
        """Add to `self.checksums` a checksum of each copy of the tensor `name` that lies in `staged_layer`. With None,
        do so for each copy that was written in place, outside of all staged layers."""
        box = self.shards[name]
        dtype = self.dtypes[name]
        with self.clock.during("checksum"):
            for target in self._routes[name].targets:
                layer_name = _layer_of(target.parameter)
                staged_layer_of_target = layer_name if layer_name in self.staged else None
                if staged_layer_of_target == staged_layer:
                    self.checksums.add(
                        name, box, partial(_sub_box, self._target_view(target, box).to(dtype), box), self.device
                    )


def deepstack_buffers(model: nn.Module) -> list[Tensor]:
    """Return the buffers that Qwen3-VL adds to every token's hidden state; other models have none.

    vLLM assumes that they hold zeros, but its sleep mode discards their contents.
    """
    return getattr(model, "deepstack_input_embeds", [])


def _sub_box(values: Tensor, outer: Box, box: Box) -> Tensor:
    """Return a view of the part `box` of `values`, which holds the box `outer`."""
    return values[box.within(outer)]


def _layer_of(parameter: str) -> str:
    """Return the name of the module that holds a parameter: the parameter's dotted name without its last part."""
    return parameter.rpartition(".")[0]


def _memory_layout(param: Tensor | None) -> object:
    """Return a parameter's shape, strides, dtype and storage offset as a tuple to compare, or None for None."""
    return None if param is None else (param.shape, param.stride(), param.dtype, param.storage_offset())


def _is_processed_after_loading(layer: nn.Module) -> bool:
    """Return whether a layer has parameters on which vLLM calls a quantisation method after loading them. Methods for
    unquantised weights count too, and attention layers, which vLLM processes later, don't."""
    has_method = isinstance(getattr(layer, "quant_method", None), QuantizeMethodBase)
    return has_method and not is_deferred_attention_layer(layer) and bool(layer._parameters)


def _is_embedding(layer: Any) -> bool:
    """Return whether a layer uses vLLM's method for unquantised embeddings, as an unquantised output layer does too."""
    return type(layer.quant_method) is UnquantizedEmbeddingMethod


def _keeps_layout(layer: Any, device: torch.device) -> bool:
    """Return whether vLLM's processing after loading leaves this layer's weights as they are, according to vLLM's
    source. Of these layers, only an output layer also keeps a packed copy, so it is processed again after a sync."""
    method = layer.quant_method
    if _is_embedding(layer):
        return True
    if type(method) is UnquantizedFusedMoEMethod:
        return method.unquantized_backend.name in PLAIN_MOE_BACKENDS
    return type(method) in UNQUANTIZED and (device.type == "cuda" or getattr(layer, "cpu_linear", None) is F.linear)


def _to_meta(layer: nn.Module) -> None:
    """Set the layer's live tensors aside, and give it meta parameters in the layout that vLLM's loaders expect."""
    info = layerwise.get_layerwise_info(layer)
    info.kernel_tensors = get_layer_params_buffers(layer)
    info.kernel_non_persistent_buffers = set(layer._non_persistent_buffers_set)
    restore_layer_on_meta(layer, info)
    for param in layer.parameters(recurse=False):  # unwrap the loaders, which online quantisation wraps to defer them
        param.weight_loader = layerwise._get_original_loader(param)  # type: ignore[attr-defined]


def _restore(layer: nn.Module) -> None:
    """Put back the live tensors that `_to_meta` has set aside, if any, and reset vLLM's reload state of the layer."""
    info = layerwise.get_layerwise_info(layer)
    if info.kernel_tensors is not None:
        layerwise._place_kernel_tensors(layer, info)
    info.reset()
