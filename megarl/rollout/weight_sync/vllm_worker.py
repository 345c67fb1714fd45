"""The extension of each of vLLM's workers: the methods of weight sync that the engine calls by name."""

import multiprocessing
import os
import signal
from typing import Any

import torch
from vllm import ModelRegistry
from vllm.config import set_current_vllm_config
from vllm.platforms import current_platform

from megarl.models.weights import Manifest
from megarl.rollout.engines.latent_attention import correct_latent_attention
from megarl.rollout.engines.speculation import DrafterBackup, with_head
from megarl.rollout.engines.vllm_decode_context import always_read_cache
from megarl.rollout.engines.vllm_gpu_worker import shorten_logprob_kernels, sleep_beside_other_programs
from megarl.rollout.engines.vllm_ngrams import connect_table, restore_offsets
from megarl.rollout.engines.vllm_releases import find_graphs_for_all_drafts
from megarl.rollout.engines.vllm_sealing import seal_engine
from megarl.rollout.weight_sync.receiver import Assignment, Receiver
from megarl.rollout.weight_sync.transfer import Place, Receipt, SyncFailure, WeightTransferError, WorkerLayout
from megarl.rollout.weight_sync.verify import WeightVerifier
from megarl.rollout.weight_sync.vllm_adapters import prepare_vllm
from megarl.rollout.weight_sync.vllm_model import EngineModel, deepstack_buffers
from megarl.runtime.distributed.rank import end_with_parent

if engine := multiprocessing.parent_process():  # one of several: else it would wait for the others, and keep its GPU
    end_with_parent()
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # Slurm sends it to the whole job; the trainer ends the engines
    if not engine.is_alive():
        os._exit(1)

# vLLM imports this module before it builds the model, or connects the workers.
seal_engine()
torch.nn.modules.module.register_module_module_registration_hook(correct_latent_attention)
torch.nn.modules.module.register_module_module_registration_hook(always_read_cache)
prepare_vllm()
if current_platform.is_cpu():
    from megarl.rollout.engines.vllm_cpu_experts import add_ungated_experts
    from megarl.rollout.engines.vllm_cpu_mamba import keep_convolution_unpacked

    add_ungated_experts()
    torch.nn.modules.module.register_module_module_registration_hook(keep_convolution_unpacked)
else:
    find_graphs_for_all_drafts()
    shorten_logprob_kernels()
    sleep_beside_other_programs()
    for drafter_class in ("Qwen3DSparkModel", "Gemma4DSparkModel"):
        ModelRegistry.register_model(drafter_class, f"megarl.rollout.engines.vllm_dspark:{drafter_class}")


class Extension:
    """vLLM mixes this class into its worker's, and refuses attributes that both have."""

    rank: int
    device: torch.device
    vllm_config: Any
    model_runner: Any
    get_model: Any
    get_draft_model: Any
    _sync_receiver: Receiver | None = None

    def prepare_sync(self, manifest: dict[str, Any]) -> None:
        """Trace the model's loaders."""
        connect_table(self.get_model(), self.vllm_config.model_config)
        draft_model = self.get_draft_model() if self.vllm_config.speculative_config else None
        model = with_head(self.get_model(), draft_model if manifest["mtp"] else None)
        self._sync_drafter = DrafterBackup(None if manifest["mtp"] else draft_model, model)
        dtype = self.vllm_config.model_config.dtype
        with set_current_vllm_config(self.vllm_config):
            self._sync_model = EngineModel(model, Manifest(**manifest), dtype, self.device)
        beside_model = self._sync_model.adapters.buffers | self._sync_drafter.tensors  # every sync writes them
        self._sync_verifier = WeightVerifier(model, dtype, self.device, beside_model)

    def call_sync(self, method: str, arguments: list[Any] | None) -> Any:
        """Call a `sync_` method with this worker's argument. A failed sync is returned, not raised: vLLM would take
        an exception for the end of the worker. Closing the connection keeps the ranks from waiting for this worker."""
        try:
            with set_current_vllm_config(self.vllm_config):
                return getattr(self, f"sync_{method}")(*([] if arguments is None else [arguments[self.rank]]))
        except Exception as error:
            self._disconnect_sync()
            if not isinstance(error, WeightTransferError):
                raise
            return SyncFailure(error.prefixed())

    def sync_describe(self) -> WorkerLayout:
        return WorkerLayout(Place.of(self.device), self._sync_model.shards, self._sync_model.dtypes)

    def sync_connect(self, assignment: Assignment) -> None:
        self._disconnect_sync()
        self._sync_receiver = Receiver(self._sync_model, assignment)

    def sync_receive(self) -> Receipt:
        assert self._sync_receiver, "connect comes first"
        self._sync_verifier.forget(self._sync_receiver.only_adapters)
        receipt = self._sync_receiver.receive()
        self._sync_drafter.restore()
        restore_offsets(getattr(self.model_runner, "model_state", None))
        if self.device.type == "cuda":
            torch.cuda.empty_cache()  # the KV cache is about to need what staging took
        return receipt

    def sync_remember(self) -> None:
        self._sync_verifier.remember()

    def sync_damaged(self) -> list[str]:
        return self._sync_verifier.damaged()

    def discard_weights_on_cpu(self) -> None:
        """On a CPU vLLM's sleep does nothing. Lose the weights as a GPU does, so that a missing sync shows here too."""
        if self.device.type == "cpu":
            model = self.get_model()
            for param in (*model.parameters(), *self._sync_model.adapters.buffers.values(), *deepstack_buffers(model)):
                if param.is_floating_point():
                    param.data.fill_(torch.nan)

    def _disconnect_sync(self) -> None:
        receiver, self._sync_receiver = self._sync_receiver, None
        if receiver:
            receiver.close()
