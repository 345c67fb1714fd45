"""Makes vLLM's CPU wheel choose its CUDA platform, and leaves out what needs a compiler or another GPU library."""

import os
from types import SimpleNamespace

import torch

from emulated_gpu.engine import module

EXTENSIONS = ("_C_stable_libtorch", "_moe_C_stable_libtorch", *(f"vllm_flash_attn._vllm_fa{n}_C" for n in (2, 3)))
WARMUPS = ("minimax_m3_msa_warmup", "qwen_vl_triton_warmup", "qwen_triton_warmup")  # need torchvision, or only compile
CACHE_MIB = "EMULATED_CACHE_MIB"  # the largest KV cache: the host's memory backs it


def install(dynamo):
    from triton.backends import backends

    torch.distributed.is_backend_available = lambda _: True
    backends["cpu"] = SimpleNamespace(driver=SimpleNamespace(is_active=lambda: False), compiler=None)
    for name in EXTENSIONS:
        module(f"vllm.{name}")
    uncompiled = torch.compile

    def compile(function=None, **options):
        """Dynamo traces the model, for which vLLM has a backend of its own. Small functions run as they are."""
        return (uncompiled if isinstance(options.get("backend", ""), str) else dynamo)(function, **options)

    torch.compile = compile
    _choose_cuda()
    _without_inductor()
    _without_pynccl()
    for name in WARMUPS:
        module(f"vllm.model_executor.warmup.{name}", **{name: lambda *_: None})


def _choose_cuda():
    from vllm import platforms

    assert platforms._current_platform is None, "vLLM has chosen its platform already"
    platforms.resolve_current_platform_cls_qualname = lambda: "vllm.platforms.cuda.CudaPlatform"
    cuda = type(platforms.current_platform)
    cuda.device_count = staticmethod(lambda: torch.cuda.device_count())
    cuda.use_custom_allreduce = cuda.is_arch_support_pdl = staticmethod(lambda: False)
    cuda.simple_compile_backend = "eager"

    def without_warmup(config):
        config.kernel_config.enable_jit_warmup = False  # the interpreter compiles nothing, and would take minutes

    cuda.apply_config_platform_defaults = staticmethod(without_warmup)


def _without_inductor():
    """Its fusion passes look for vLLM's CUDA ops."""
    from torch._inductor.codecache import CacheBase
    from vllm.compilation.passes.inductor_pass import InductorPass

    CacheBase.get_system = staticmethod(lambda: {"hash": "emulated"})
    methods = dict.fromkeys(("__call__", "configure", "add"), lambda *_: None) | {"uuid": lambda _: "none"}
    module("vllm.compilation.passes.pass_manager", PostGradPassManager=type("NoPasses", (InductorPass,), methods))


def _without_pynccl():
    """vLLM's own NCCL binding is off here. Its other collectives then use torch's, but this one would do nothing."""
    from vllm.distributed.device_communicators.cuda_communicator import CudaCommunicator

    del CudaCommunicator.reduce_scatter  # leaves that of its base class


def limit_cache():
    from vllm.v1.worker.gpu_worker import Worker

    profiled = Worker.determine_available_memory
    Worker.determine_available_memory = lambda self: min(profiled(self), int(os.environ.get(CACHE_MIB, 32)) << 20)
