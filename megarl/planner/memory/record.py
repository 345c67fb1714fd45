"""The record of what each use takes of one GPU."""

from dataclasses import dataclass

KEPT = {"none": 3, "optimizer": 1, "all": 0}  # learner.offload -> how many of (weights, gradients, moments) stay


@dataclass(frozen=True)
class Budget:
    """The memory of one GPU in GiB, and what each use takes of it."""

    total: float
    weights: float  # of the learner, including the reference model
    gradients: float
    moments: float  # of Adam; in lower precision also the float32 copy of the weights
    engine: float  # what one engine claims
    engine_weights: float
    engines: int  # number of engines on this GPU
    longest: float = 0.0  # the KV cache of one sequence of full length, without which vLLM doesn't start
    activations: float = 0.0  # of an update, including the tiles of the output layer
    fp8: float = 0.0  # FP8 copies of the layers' weights and of their transposes, freed while the learner rests
    workspace: float = 0.0  # Transformer Engine's: for cuBLAS, and a placeholder gradient for each shape of weight
    nccl: float = 0.0  # buffers of the learner's communicators and all-to-alls, outside of torch's allocator
    host_optimizer: float = 0.0  # not on the GPU: what learner.optimizer_cpu_offload keeps in host memory
    inbox: float = 0.0  # the two buffers through which a rank hands weights to the workers on its GPU
    staging: float = 0.0  # what else a weight sync takes while it runs
    engine_nccl: float = 0.0  # buffers of an engine's communicators: outside of its share, and kept while it sleeps
    sync_nccl: float = 0.0  # those of the weight sync, in an engine on GPUs of its own: also outside of its share
    moe_workspace: float = 0.0  # of an engine: part of its share, and awake whenever its weights are
    state_blocks: float = 0.0  # the KV cache without which vLLM captures no graphs of a model with recurrent layers

    @property
    def learner(self) -> float:
        """What the learner takes, without activations."""
        return self.weights + self.gradients + self.moments + self.fp8 + self.workspace

    def resting(self, offload: str) -> float:
        """Return what the learner keeps on the GPU while it lends out the parts that `offload` names."""
        return sum((self.weights, self.gradients, self.moments)[: KEPT[offload]]) + self.workspace
