"""How stand-ins for vLLM's compiled kernels are launched. Those that vLLM also has for CPUs compute themselves."""

import inspect
from functools import partial, wraps

import torch

from emulated_gpu import HAS_CPU_WHEEL, aten
from emulated_gpu.device import capturable, host, launch, native, state
from emulated_gpu.engine import torch_kernels

_library, _own = torch.library.Library("_C", "IMPL"), torch.library.Library("emulated_vllm", "DEF")


def kernel(*written):
    """Make a function of host tensors, which writes to the parameters named here, one kernel of the device."""

    def decorate(function):
        places = [[*inspect.signature(function).parameters].index(name) for name in written]

        @capturable
        @wraps(function)
        def launched(*args, **kwargs):
            launch(function.__name__, [args, list(kwargs.values())], [args[place] for place in places])
            if state.values:
                function(*host(args), **host(kwargs))

        return launched

    return decorate


def define(function, parameters):
    """Make a kernel one of torch.ops._C, which Dynamo can trace."""
    name = function.__name__
    _own.define(f"{name}({parameters}) -> ()")
    _own.impl(name, function, "CUDA")
    setattr(torch.ops._C, name, getattr(torch.ops.emulated_vllm, name))  # where the CPU wheel may have a placeholder


@kernel("out")
def vocab_parallel_embedding(out, ids, weight, first, end, *_):
    own = (ids >= first) & (ids < end)
    out.copy_(torch.where(own[:, None], weight[(ids.long() - first) * own], 0))


@kernel("out")
def relu_squared(out, x):
    out.copy_(x.float().relu().square())


def _mapped_into_device(tensor):
    assert tensor.is_pinned() or not tensor.numel(), "only pinned memory has a device address"
    return native.mapped_into_device(tensor)


def install():
    if HAS_CPU_WHEEL:
        from vllm.platforms.cpu import CpuPlatform

        CpuPlatform.import_kernels()
    torch_kernels.install()
    for qualified in torch._C._dispatch_get_all_op_names():
        space, _, name = qualified.partition("::")
        if space == "_C" and torch._C._dispatch_has_kernel_for_dispatch_key(qualified, "CPU"):
            _library.impl(name, partial(aten.kernel, getattr(torch.ops._C, name).default, name), "CUDA")

    import vllm._custom_ops  # noqa: F401  registers fakes of the ops that it finds, so it comes before any new one

    torch.ops._C.get_cuda_view_from_cpu_tensor, torch.ops._C.weak_ref_tensor = _mapped_into_device, torch.Tensor.detach
    torch.ops._C_cuda_utils.get_max_shared_memory_per_block_device_attribute = lambda device: 227 * 1024  # an H100's
    define(vocab_parallel_embedding, "Tensor! out, Tensor ids, Tensor weight, int a, int b, int c, int d, int e")
    define(relu_squared, "Tensor! out, Tensor x")

    from vllm.v1.sample.ops import topk_topp_sampler as sampler
    from vllm.v1.sample.ops import topk_topp_triton

    for user in (sampler, topk_topp_triton):  # the interpreter takes seconds for a row
        user.apply_top_k_top_p_triton = sampler.apply_top_k_top_p_pytorch

    from vllm.lora.ops.triton_ops import lora_expand_op, lora_shrink_op

    def in_one_program(op_type, **_):
        """vLLM's own LoRA kernels run, but not split over the 64 programs that keep an H100 busy."""
        blocks = {
            "block_m": 64,
            "block_n": 16 if op_type == "shrink" else 256,
            "block_k": 128 if op_type == "shrink" else 16,
        }
        return blocks | {"split_k": 1, "group_size_m": 8, "num_warps": 4, "num_ctas": 1, "num_stages": 2}

    lora_expand_op.get_lora_op_configs = lora_shrink_op.get_lora_op_configs = in_one_program
