"""megarl's extension of vLLM's workers, with methods for tests. `inspecting.py` makes engines start with it.

With INSPECTED_PLAIN=1 linear layers stay unpacked, as on a GPU, and the final norm has a loader that can't be traced.
"""

import copy
import os
from pathlib import Path

import torch
import torch.nn.functional as F
from vllm.model_executor.layers.linear import LinearBase
from vllm.model_executor.model_loader import get_model

from megarl.rollout.weight_sync import vllm_worker

PLAIN = os.environ.get("INSPECTED_PLAIN") == "1"
LinearBase._cpu_skip_gemm_dispatch = PLAIN


class Extension(vllm_worker.Extension):
    def prepare_sync(self, manifest):
        if PLAIN:
            self.get_model().model.norm.weight.weight_loader = lambda param, tensor: param.data.copy_(2 * tensor / 2)
        for name, param in self.get_model().named_parameters():
            if ".layers.1." in name and ".W_U" in name:  # views of MLA's kv_b_proj, but copies if that is quantised
                param.data = param.data.clone()
        super().prepare_sync(manifest)

    def sync_facts(self):
        model = self._sync_model
        return {
            "staged": sorted(model.staged),
            "untraced": [name for name, route in model._routes.items() if not route.targets],
            "addresses": {name: param.data_ptr() for name, param in model.model.named_parameters()},
            "packed": [
                name
                for name, layer in model.model.named_modules()
                if vars(layer).get("cpu_linear", F.linear) is not F.linear
            ],
            "finite": all(param.isfinite().all() for param in model.model.parameters()),
        }

    def sync_damage(self, name):
        """Flip the lowest bit of one number."""
        model = self.get_model()
        dict([*model.named_parameters(), *model.named_buffers()])[name].data.view(-1).view(torch.uint8)[28] ^= 1

    def sync_damage_packed(self, name):
        """Change one number slightly, only in the packed copy of an embedding."""
        layer = self.get_model().get_submodule(name)
        intact, layer.weight.data = layer.weight.data, layer.weight.data.clone()
        layer.weight.data.view(-1)[layer.weight.abs().argmax()] *= 1 + max(1e-3, 8 * torch.finfo(intact.dtype).eps)
        layer.quant_method.process_weights_after_loading(layer)
        layer.weight.data = intact

    def sync_compare(self, folder: Path):
        """Return how many tensors the model has, and those that differ from what vLLM itself loads from a folder."""
        config = copy.copy(self.vllm_config)
        for part in ("model_config", "load_config", "compilation_config"):
            setattr(config, part, copy.copy(getattr(config, part)))
        config.model_config.model, config.load_config.load_format = str(folder), "safetensors"
        config.compilation_config.static_forward_context = {}
        config.compilation_config.static_all_moe_layers = []
        ours, fresh = dict(in_use(self.get_model())), dict(in_use(get_model(vllm_config=config)))
        assert ours.keys() == fresh.keys()
        return len(ours), [name for name in ours if not torch.equal(bits(ours[name]), bits(fresh[name]))]


def bits(tensor):
    return tensor.contiguous().view(-1).view(torch.uint8)


@torch.inference_mode()
def in_use(model):
    """Yield all weights. Those that a CPU kernel has packed away are read as products with unit vectors."""
    yield from ((name, param.data) for name, param in model.named_parameters() if param.numel())
    for name, layer in model.named_modules():
        if hasattr(layer, "cpu_linear"):
            width = getattr(layer, "embedding_dim", None) or getattr(
                layer, "input_size_per_partition", layer.input_size
            )
            yield f"{name} (packed)", layer.quant_method.apply(layer, torch.eye(width, dtype=layer.weight.dtype), None)
