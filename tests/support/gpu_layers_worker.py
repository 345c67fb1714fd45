"""inspected_worker.py with the layers that vLLM builds on a GPU: Triton's experts, and FP8. They load and quantise
weights with vLLM's own code, but can't compute here."""

import inspected_worker
import torch
from vllm.model_executor.kernels import linear
from vllm.model_executor.layers.fused_moe import unquantized_fused_moe_method as unquantized
from vllm.model_executor.layers.fused_moe.experts.triton_moe import TritonExperts
from vllm.model_executor.layers.fused_moe.oracle.fp8 import Fp8MoeBackend
from vllm.model_executor.layers.quantization.online import fp8
from vllm.platforms import PlatformEnum


def quantize_rows(weight, scale, use_per_token_if_dynamic):
    """In place of a CUDA kernel."""
    scale = weight.float().abs().amax(-1, keepdim=True).clamp(min=1e-12) / 448
    return (weight / scale).to(torch.float8_e4m3fn), scale


unquantized.select_unquantized_moe_backend = lambda **_: (unquantized.UnquantizedMoeBackend.TRITON, TritonExperts)
fp8.select_fp8_moe_backend = lambda **_: (Fp8MoeBackend.TRITON, TritonExperts)
fp8.ops.scaled_fp8_quant = quantize_rows
linear.TritonFp8BlockScaledMMKernel.is_supported = classmethod(lambda *_: (True, None))
linear._POSSIBLE_FP8_BLOCK_KERNELS[PlatformEnum.CPU] = [linear.TritonFp8BlockScaledMMKernel]
linear._POSSIBLE_FP8_KERNELS[PlatformEnum.CPU] = [linear.ChannelWiseTorchFP8ScaledMMLinearKernel]


class Extension(inspected_worker.Extension):
    def sync_storage(self):
        """Return each parameter's address and dtype, and the layers that are staged."""
        parameters = {name: (param.data_ptr(), param.dtype) for name, param in self.get_model().named_parameters()}
        return parameters, {name.rpartition(".")[2] for name in self._sync_model.staged}
