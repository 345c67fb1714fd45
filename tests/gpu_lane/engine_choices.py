"""What vLLM chooses for a shipped config at full size on the emulated GPU: engine_choices.py "CONFIG SETTING..." ...

vLLM's own engine starts on the emulated GPU, as the first of its workers, and no kernel runs. It builds the model, its
KV cache and the attention metadata of its CUDA graphs. This prints one line of JSON for each argument, or else for each
line of its input. A setting in capitals is an environment variable. With SYNCED_LAYERS, the model has only so many
layers, and gets a weight sync.
"""

import gc
import importlib.abc
import importlib.machinery
import inspect
import json
import os
import sys
import tempfile
import traceback
from dataclasses import asdict
from pathlib import Path
from unittest.mock import MagicMock

import emulated_gpu
import emulated_gpu.engine
import torch
from emulated_gpu.device import state
from loaded_from_disk import tensors_of
from published_models import WITH_IMAGES, published_files

# vLLM's CUDA wheel has or requires these. It only asks whether they and their functions exist.
COMPILED = ("deep_gemm", "flashinfer", "vllm._flashmla_C", "vllm._flashmla_extension_C")
COMPILED += ("vllm.third_party.flashmla.flash_mla_interface",)
COMPILED += ("vllm.models.qwen4_exp.nvidia.ops.cute_dsl.hc_up_gate_mix_small_m",)
CALLED = {  # their functions whose results a start uses
    "transform_sf_into_required_layout": lambda sf, **_: sf,
    # FlashInfer's orders of an expert's rows, for TRT-LLM's kernels
    **dict.fromkeys(
        ("_maybe_get_cached_w3_w1_permute_indices", "get_w2_permute_indices_with_cache"),
        lambda _, weight, *__, **___: torch.arange(len(weight)).flip(0),
    ),
    "get_mla_metadata": lambda *_, **__: (MagicMock(), None),
}
ACTIVATION_BYTES = 4 << 30  # assumed: vLLM measures them in a forward pass, and gives the rest to the KV cache
_engines = []  # kept until the process ends: shutting one down takes as long as starting it


class Libraries(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    def find_spec(self, name, path=None, target=None):
        if name in COMPILED or name.partition(".")[0] in COMPILED:
            return importlib.machinery.ModuleSpec(name, self, is_package=True)

    def create_module(self, spec):
        return MagicMock(__spec__=spec, __path__=[], __name__=spec.name, __version__="1", **CALLED)

    def exec_module(self, module):
        pass


def install():
    os.environ |= {"EMULATED_GPUS": "16", "VLLM_NO_USAGE_STATS": "1", "HF_HUB_OFFLINE": "1"}
    sys.meta_path.insert(0, Libraries())
    emulated_gpu.engine.install(values=False, alone=True)
    from triton.runtime.interpreter import GridExecutor
    from vllm.config import PassConfig
    from vllm.distributed import parallel_state
    from vllm.distributed.device_communicators.shm_broadcast import MessageQueue
    from vllm.model_executor.models import registry
    from vllm.platforms import current_platform
    from vllm.utils import flashinfer
    from vllm.v1.worker.gpu.cudagraph_utils import CudaGraphManager
    from vllm.vllm_flash_attn import flash_attn_interface

    GridExecutor.__call__ = lambda *_, **__: None
    MessageQueue.create_from_process_group = lambda *_, **__: None  # it would wait for the other workers
    parallel_state.in_the_same_node_as = lambda group, *_, **__: [True] * group.size()
    torch.distributed.broadcast_object_list = lambda *_, **__: None  # it would allocate a size that nobody has sent
    type(current_platform).simple_compile_backend = "inductor"  # as on a GPU; nothing is compiled
    registry._run_in_subprocess = lambda function: function()
    flashinfer.has_flashinfer_cubin = lambda: True
    flash_attn_interface.FA4_AVAILABLE = True  # the CPU wheel lacks its files
    PassConfig.default_fi_allreduce_fusion_max_size_mb = staticmethod(dict)  # it imports Inductor's fusion passes
    CudaGraphManager.capture = _prepare_graphs
    torch.ops._flashmla_extension_C.get_mla_decoding_metadata_dense_fp8 = _mla_schedule
    import vllm.entrypoints.llm  # noqa: F401
    import vllm.v1.engine.core  # noqa: F401
    import vllm.v1.worker.gpu.model_runner  # noqa: F401


def _mla_schedule(lengths, *_):
    return lengths.new_zeros(1, 8), lengths.new_zeros(len(lengths) + 1)


def _prepare_graphs(manager, create_forward_fn, *_, **__):
    """In place of their capture, which would run the model."""
    options = {"warmup": False} if "warmup" in inspect.signature(create_forward_fn).parameters else {}  # in 0.32
    full = [graph for mode, graphs in manager._capture_descs.items() if mode.name == "FULL" for graph in graphs]
    for tokens in {graph.uniform_token_count for graph in full}:
        alike = [graph for graph in full if graph.uniform_token_count == tokens]
        for graph in (alike[0], alike[-1]):  # the largest and the smallest
            create_forward_fn(graph, **options)
    manager._graphs_captured = True


def _first_worker():
    """Return an executor of vLLM with the first of an engine's workers."""
    from vllm.v1.executor.uniproc_executor import UniProcExecutor

    class FirstWorker(UniProcExecutor):
        def determine_available_memory(self):
            worker = self.driver_worker.worker
            return [int(worker.requested_memory - worker.model_runner.model_memory_usage - ACTIVATION_BYTES)]

        def initialize_from_config(self, kv_cache_configs):
            state.integers = False  # the KV cache is of int8, and zeroing it would take the host's memory
            super().initialize_from_config(kv_cache_configs)
            state.integers = True

        def compile_or_warm_up_model(self):
            self.driver_worker.worker.model_runner.capture_model()

    return FirstWorker


def _kernels(model):
    """Return the classes that compute attention, linear layers and experts."""
    kernels = set()
    for layer in model.modules():
        version = getattr(getattr(layer, "impl", None), "vllm_flash_attn_version", None)
        if version:
            kernels.add(f"FlashAttention {version}")
        method = getattr(layer, "quant_method", None)
        if hasattr(method, "fp8_linear"):
            kernels.add(type(method.fp8_linear).__name__)
        if getattr(method, "experts_cls", None):
            kernels.add(method.experts_cls.__name__)
    return kernels


def _linear_layers(runner, in_fp8):
    """Return the last names of the linear layers that are in FP8, or of the others, an MTP head's included."""
    from vllm.model_executor.layers.linear import LinearBase

    modules = [item for model in (runner.model, runner.get_draft_model()) if model for item in model.named_modules()]
    layers = [(name.removesuffix(".base_layer"), layer) for name, layer in modules if isinstance(layer, LinearBase)]
    return sorted({name.rpartition(".")[2] for name, layer in layers if (layer.weight.element_size() == 1) == in_fp8})


def _has_full_graphs(runner, size, drafts):
    """Whether a decode step of so many sequences replays one CUDA graph, and so does each pass that drafts."""
    tokens, adapters = 1 + drafts, int(runner.lora_config is not None)
    graphs = [runner.cudagraph_manager.dispatch(size, size * tokens, tokens, adapters, max_query_len=tokens)]
    if hasattr(runner.speculator, "query_cudagraph_manager"):  # of DFlash and DSpark
        block = runner.speculator.num_query_per_req
        graphs.append(runner.speculator.query_cudagraph_manager.dispatch(size, size * block, block, 0))
    elif runner.get_draft_model() is not None:
        graphs.append(runner.speculator.prefill_cudagraph_manager.dispatch(size, graphs[0].num_tokens, tokens, 0))
        if drafts > 1:
            graphs.append(runner.speculator.decode_cudagraph_manager.dispatch(size, size, 1, 0))
    return all(graph.cg_mode.name == "FULL" for graph in graphs)


def _start(options, with_images):
    from vllm import LLM

    from megarl.rollout.engines.vllm_releases import release_options

    own = {"distributed_executor_backend": _first_worker(), "skip_tokenizer_init": not with_images}
    _engines.append(LLM(**release_options() | options | own))
    return _engines[-1].llm_engine.engine_core.engine_core


def _own_gib(drafter, policy):
    """Without weight files, vLLM lets a drafter share the policy's embedding and output layer."""
    shared = set(policy.parameters())
    return sum(weight.nbytes for weight in drafter.parameters() if weight not in shared) / 2**30 if drafter else 0


def _choices(core):
    from vllm.utils.deep_gemm import is_deep_gemm_e8m0_used

    runner, config = core.model_executor.driver_worker.worker.model_runner, core.vllm_config
    sizes = range(1, config.scheduler_config.max_num_seqs + 1)
    drafts = core.scheduler.dynamic_sd_lookup or [config.num_speculative_tokens] * (sizes[-1] + 1)
    kernels = _kernels(runner.model)
    return {
        "attention": sorted({group.backend.get_name() for groups in runner.attn_groups for group in groups}),
        "kernels": sorted(kernels),
        "fp8 layers": _linear_layers(runner, in_fp8=True),
        "bf16 layers": _linear_layers(runner, in_fp8=False),
        "rounds twice": any("DeepG" in name for name in kernels) and is_deep_gemm_e8m0_used(),
        "graphs": runner.cudagraph_manager.cudagraph_mode.name,
        "without full graph": [size for size in sizes if not _has_full_graphs(runner, size, drafts[size])],
        "async scheduling": config.scheduler_config.async_scheduling,
        "prefix caching": config.cache_config.enable_prefix_caching,
        "context parallel": config.parallel_config.decode_context_parallel_size,
        "drafts": sorted(set(drafts[1:])),
        "cache tokens": config.cache_config.kv_cache_size_tokens,
        "drafter": type(runner.get_draft_model()).__name__,
        "drafter GiB": _own_gib(runner.get_draft_model(), runner.model),
    }


def _moved_by_a_sync(core, manifest):
    """Write every shard of the first worker; return the tensors that are no longer where CUDA graphs read them."""
    from vllm.config import set_current_vllm_config

    worker = core.model_executor.driver_worker.worker
    before = tensors_of(worker.get_model())
    addresses = {name: tensor.data_ptr() for name, tensor in before.items()}
    worker.prepare_sync(asdict(manifest))
    model = worker._sync_model
    with set_current_vllm_config(worker.vllm_config), model.loading():
        for name, box in model.shards.items():
            model.write(name, box, torch.empty(box.shape, dtype=model.dtypes[name], device=model.device))
    after = tensors_of(worker.get_model())
    return [name for name, address in addresses.items() if name not in after or after[name].data_ptr() != address]


def _model_folder(name):
    """Return a folder without weights. vLLM needs a tokenizer only to size a vision encoder's cache."""
    from megarl.models import vision

    folder, files = Path(tempfile.mkdtemp(dir=os.environ["EMULATED_NODE"])), published_files(name)
    if name in WITH_IMAGES:
        from vision_models import QWEN_TOKENS, make_vision_model

        make_vision_model(folder, files["config.json"]["model_type"])
        (folder / "model.safetensors").unlink()
        tiny = {file: json.loads((folder / file).read_text()) for file in files}
        tiny["config.json"] = {key: tiny["config.json"][key] for key in QWEN_TOKENS}
        files = {file: tiny[file] | keys for file, keys in files.items()}
        vision._shapes = vision.encoder_shapes
    if layers := os.environ.get("SYNCED_LAYERS"):
        files["config.json"] = files["config.json"] | {"num_hidden_layers": int(layers)}
    for file, keys in files.items():
        (folder / file).write_text(json.dumps(keys))
    return folder


def ask(case):
    """Return what megarl says about a case before the start and, unless it refuses it, what vLLM chooses."""
    from megarl.config import load_config
    from megarl.config.decode_context import check_decode_context
    from megarl.config.model_rules import check_generation
    from megarl.config.quantization import check_shapes
    from megarl.loop.preflight.drafter import check_drafter
    from megarl.models.family import architecture, read_hf_config
    from megarl.planner.gpus import GPUS
    from megarl.planner.search import with_planned_sizes
    from megarl.rollout.engines.adapters import adapter_options, check_adapters, policy_manifest
    from megarl.rollout.engines.engine import engine_environment
    from megarl.rollout.engines.options import check_engine_options, engine_options
    from megarl.runtime.messages.terminal import findings_of
    from megarl.types import UserError

    name, *words = case.split()
    settings = [word for word in words if not word[0].isupper()]
    os.environ |= dict(word.split("=") for word in words if word not in settings)
    folder = _model_folder(name)
    arch = architecture(read_hf_config(folder))

    def check():
        check_engine_options(config, on_gpu=True)
        arch.check_engine_layout(config.rollout.tensor_parallel_size, config.rollout.expert_parallel)
        check_generation(arch, config, on_gpu=True)
        check_shapes(config.rollout, arch)
        check_decode_context(config, arch, on_gpu=True)
        check_adapters(config, arch, on_gpu=True)
        check_drafter(config, arch, read_hf_config(folder).model_type, weights=False)

    try:
        config = load_config(name, [f"model.path={folder}", *settings])
        warnings = [finding.message for finding in findings_of(check)]
    except UserError as error:
        return {"refused": str(error)}
    config = with_planned_sizes(config, arch, GPUS["h100"])
    os.environ |= engine_environment(config, 0)
    del os.environ["CUDA_VISIBLE_DEVICES"]  # one node stands for all of the engine's
    manifest = policy_manifest(config, arch)
    options = engine_options(config, on_gpu=True) | adapter_options(manifest)
    if config.rollout.drafter:  # only its config.json is here
        options["speculative_config"]["draft_load_config"] = {"load_format": "dummy"}
    core = _start(options, config.data.images)
    synced = {"moved by a sync": _moved_by_a_sync(core, manifest)} if "SYNCED_LAYERS" in os.environ else {}
    return _choices(core) | {"warnings": warnings} | synced


def main(cases):
    answers = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)
    with tempfile.TemporaryDirectory() as node:
        os.environ |= {"EMULATED_NODE": node, "VLLM_CACHE_ROOT": node}
        install()
        import megarl.rollout.engines.options  # noqa: F401
        import megarl.rollout.weight_sync.vllm_worker  # noqa: F401

        gc.collect = lambda *_: 0  # vLLM calls it often, to free memory
        gc.disable()
        for case in cases:
            if not (child := os.fork()):
                try:
                    answer = ask(case.strip())
                except Exception:
                    answer = {"error": traceback.format_exc()}
                print(json.dumps({"case": case.strip()} | answer), file=answers)
                os._exit(0)
            if os.waitpid(child, 0)[1]:
                print(json.dumps({"case": case.strip(), "error": "its process has crashed"}), file=answers)


if __name__ == "__main__":
    main(sys.argv[1:] or sys.stdin)
