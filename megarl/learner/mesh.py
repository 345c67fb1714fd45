"""The ranks: process groups from the launcher's environment, this rank's place in them, and decisions shared by all."""

import datetime
import os
from collections.abc import Iterable
from pathlib import Path

import torch
import torch.distributed as dist
from megatron.core import parallel_state
from megatron.core.tensor_parallel.random import model_parallel_cuda_manual_seed
from torch.distributed.distributed_c10d import _world

from megarl.config import LearnerConfig
from megarl.learner import large_objects, megatron_patches
from megarl.runtime.compile_caches import use_local_triton_cache
from megarl.runtime.distributed.authentication import authenticate_ranks
from megarl.runtime.distributed.rendezvous import init_process_group
from megarl.types import UserError

TIMEOUT_MINUTES = 60  # of collectives
TIMEOUT = datetime.timedelta(minutes=TIMEOUT_MINUTES)
PATIENCE = datetime.timedelta(days=20)
MODEL_SEED = 1234  # dropout is 0 and weights are loaded, so no result depends on it


def device_index(local_rank: int, visible: int) -> int:
    """Return the index of a rank's GPU among those it sees; srun may show each task only its own. Raises UserError."""
    if visible > 1 and local_rank >= visible:
        raise UserError(
            f"LOCAL_RANK={local_rank}, but only {visible} GPUs are visible; start at most that many ranks per node"
        )
    return local_rank % visible


def check_devices(uuids: list[str]) -> None:
    """Raise UserError if two ranks have the same GPU; `uuids` are the GPUs of all ranks, in rank order."""
    for rank, uuid in enumerate(uuids):
        if (first := uuids.index(uuid)) < rank:
            raise UserError(
                f"ranks {first} and {rank} have the same GPU ({uuid}); start one rank per GPU, and let each see either "
                "all GPUs of its node or only its own"
            )


class Mesh:
    """Tensor-, pipeline-, context- and data-parallel groups over all ranks. One per process; `close` it at the end."""

    def __init__(self, config: LearnerConfig, run_folder: Path | None = None) -> None:
        self.rank = int(os.environ.get("RANK", 0))
        self.world_size = int(os.environ.get("WORLD_SIZE", 1))
        if config.world_size not in (None, self.world_size):
            raise UserError(
                f"learner.world_size={config.world_size} but the launcher started {self.world_size} ranks; make "
                "them equal"
            )
        config.data_parallel_size(self.world_size)
        use_local_triton_cache()
        on_gpu = torch.cuda.is_available()
        # cuDNN builds a plan for each new shape, and can give NaN gradients under a mask (pytorch#196678). Transformer
        # Engine calls it directly, with padded shapes.
        torch.backends.cuda.enable_cudnn_sdp(False)
        if on_gpu:
            torch.cuda.set_device(device_index(int(os.environ.get("LOCAL_RANK", 0)), torch.cuda.device_count()))
        self.device = torch.device("cuda", torch.cuda.current_device()) if on_gpu else torch.device("cpu")
        if not dist.is_initialized():
            init_process_group("nccl" if on_gpu else "gloo", TIMEOUT)
        # Decisions and metrics are host data: they travel over gloo whatever the tensors use.
        self.control = dist.new_group(backend="gloo", timeout=TIMEOUT)
        if self.world_size > 1:
            authenticate_ranks(self.control, run_folder)
        if on_gpu:
            check_devices(self.gather(str(torch.cuda.get_device_properties(self.device).uuid)))
        chunks = config.virtual_pipeline_model_parallel_size
        parallel_state.initialize_model_parallel(
            tensor_model_parallel_size=config.tensor_model_parallel_size,
            pipeline_model_parallel_size=config.pipeline_model_parallel_size,
            virtual_pipeline_model_parallel_size=chunks if chunks > 1 else None,
            context_parallel_size=config.context_parallel_size,
            expert_model_parallel_size=config.expert_model_parallel_size,
            expert_tensor_parallel_size=config.expert_tp_size,
            distributed_timeout_minutes=TIMEOUT_MINUTES,
        )
        megatron_patches.apply()
        model_parallel_cuda_manual_seed(MODEL_SEED)

        self.tp_group = parallel_state.get_tensor_model_parallel_group()
        self.tp_rank, self.tp_size = self.tp_group.rank(), self.tp_group.size()
        self.pp_rank = parallel_state.get_pipeline_model_parallel_rank()
        self.pp_size = parallel_state.get_pipeline_model_parallel_world_size()
        self.dp_rank = parallel_state.get_data_parallel_rank()
        self.dp_size = parallel_state.get_data_parallel_world_size()
        self.cp_group = parallel_state.get_context_parallel_group()
        self.cp_rank, self.cp_size = self.cp_group.rank(), self.cp_group.size()
        # This rank's place among those with the same layers, data- and context-parallel; neighbours divide the experts.
        self.copy = parallel_state.get_data_parallel_rank(with_context_parallel=True)
        self.copies = self.dp_size * self.cp_size
        self.ep_size = config.expert_model_parallel_size
        self.etp_group = parallel_state.get_expert_tensor_parallel_group()
        self.etp_rank, self.etp_size = self.etp_group.rank(), self.etp_group.size()
        replicas = self.gather(self.dp_rank)
        self._replicas = [[r for r, of in enumerate(replicas) if of == i] for i in range(self.dp_size)]
        self._replica, _ = dist.new_subgroups_by_enumeration(self._replicas, timeout=TIMEOUT, backend="gloo")

    def wait_for_rank_0(self) -> None:
        """From here on, wait for rank 0 without a timeout: it waits for samples, and the watchdog ends what hangs."""
        for group in (self.control, self._replica):
            group.set_timeout(PATIENCE)

    @property
    def layout(self) -> str:
        layout = f"TP={self.tp_size} PP={self.pp_size} DP={self.dp_size}"
        for name, size in (("CP", self.cp_size), ("EP", self.ep_size)):
            layout += f" {name}={size}" * (size > 1)
        layout += f" ETP={self.etp_size}" * (self.etp_size != self.tp_size)
        return f"{self.world_size} ranks on {self.device.type}: {layout}"

    @property
    def is_first_stage(self) -> bool:
        return self.pp_rank == 0

    @property
    def is_last_stage(self) -> bool:
        return self.pp_rank == self.pp_size - 1

    @property
    def reports(self) -> bool:
        """Whether this rank reports for its replica of the model; all ranks of the last stage have the same results."""
        return self.is_last_stage and self.tp_rank == self.cp_rank == 0

    def broadcast[T](self, value: T | None) -> T:
        """Rank 0's value, on every rank; the others pass None."""
        box = [value]
        dist.broadcast_object_list(box, src=0, group=self.control)
        return box[0]  # type: ignore[return-value]

    def gather[T](self, value: T) -> list[T]:
        """Every rank's value, in rank order, on every rank."""
        box: list[T] = [value] * self.world_size
        dist.all_gather_object(box, value, group=self.control)
        return box

    def collect[T](self, value: T) -> list[T] | None:
        """Every rank's value, in rank order, on rank 0; None elsewhere."""
        box: list[T] | None = [value] * self.world_size if self.rank == 0 else None
        dist.gather_object(value, box, dst=0, group=self.control)
        return box

    def scatter[T](self, parts: Iterable[T] | None) -> T:
        """Return this replica's part of rank 0's `parts`, one for each replica of the model; other ranks pass None.

        Rank 0 takes one part at a time and sends it to one rank of the replica, which passes it on to the others.
        """
        replica = self._replicas[self.dp_rank]
        own_part = None
        if self.rank == 0:
            assert parts is not None
            for ranks, part in zip(self._replicas, parts, strict=True):
                if ranks[0] == 0:
                    own_part = part
                else:
                    large_objects.send(part, ranks[0], self.control)
        elif self.rank == replica[0]:
            own_part = large_objects.receive(0, self.control)
        if len(replica) > 1:
            own_part = large_objects.broadcast(own_part, replica[0], self._replica)
        return own_part  # type: ignore[return-value]

    def sum(self, values: torch.Tensor) -> torch.Tensor:
        """Sum a CPU tensor over all ranks, in place."""
        dist.all_reduce(values, group=self.control)
        return values

    def max(self, values: torch.Tensor) -> torch.Tensor:
        """Take the elementwise maximum of a CPU tensor over all ranks, in place."""
        dist.all_reduce(values, dist.ReduceOp.MAX, group=self.control)
        return values

    def barrier(self) -> None:
        dist.barrier(group=self.control)

    def close(self, last: bool = True) -> None:
        """Dissolve the layout; with `last`, the job's process group too (it can't be made twice)."""
        parallel_state.destroy_model_parallel()  # only forgets the groups: their threads would go on
        for group in [None] if last else [group for group in _world.pg_map if group is not dist.group.WORLD]:
            dist.destroy_process_group(group)
