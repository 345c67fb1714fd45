"""The shards of every learner rank and engine worker, from the parallel sizes alone.

A run asks its live processes instead. These functions are for planning without them; tests compare the two.
"""

from __future__ import annotations

from functools import lru_cache

from megarl.config import LearnerConfig
from megarl.models.family import Architecture, layers_of_stages
from megarl.models.weights import Layout, manifest, weight_table
from megarl.resharding.boxes import Box, Shards, stacked, whole_boxes

EXPERTS, ROWS, COLUMNS = range(3)
VLLM_VOCAB_MULTIPLE = 64
CUT_BY_VLLM = {  # end of a tensor's name -> the axis that vLLM's tensor parallelism cuts
    **dict.fromkeys(("q_proj.weight", "q_proj.bias", "sinks", "gate_proj.weight", "up_proj.weight"), ROWS),
    **dict.fromkeys(("o_proj.weight", "down_proj.weight"), COLUMNS),
    **{"gate_up_proj": COLUMNS, "gate_up_proj_bias": ROWS, "down_proj": ROWS},  # gpt-oss stores inputs first
}


def megatron_shard(layout: Layout, whole: Box, rank: int, size: int) -> Box | None:
    """Return what a tensor-parallel rank sends of a tensor. Replicated tensors come from rank 0, as in an export."""
    if layout is Layout.VOCAB:
        return _vocabulary(whole, rank, size, size)
    if layout in (Layout.ROW, Layout.QKV, Layout.GATE_UP):
        return whole.part(COLUMNS if layout is Layout.ROW else ROWS, rank, size)
    return None if rank else whole


def learner_shards(arch: Architecture, learner: LearnerConfig, ranks: int) -> list[Shards]:
    """Return each rank's shards. Megatron numbers ranks by TP, then CP and DP (experts: ETP, EP, DP), then PP."""
    tp, pp = learner.tensor_model_parallel_size, learner.pipeline_model_parallel_size
    etp, ep = learner.expert_tp_size, learner.expert_model_parallel_size
    chunks = layers_of_stages(arch.num_layers, pp * learner.virtual_pipeline_model_parallel_size)
    stage_of_layer = [chunk % pp for chunk, layers in enumerate(chunks) for _ in range(layers)]
    per_stage, shards = ranks // pp, [Shards() for _ in range(ranks)]
    for name, (layout, whole) in _tensors(arch).items():
        stage = 0 if "embed_tokens" in name else pp - 1
        if name.startswith("model.layers."):
            stage = stage_of_layer[int(name.split(".")[2])]
        size, parts = (etp, ep) if "*" in name else (tp, 1)
        boxes = [
            megatron_shard(layout, whole.part(EXPERTS, part, parts), rank, size)
            for part in range(parts)
            for rank in range(size)
        ]
        for rank in range(per_stage):
            if box := boxes[rank % len(boxes)]:
                shards[stage * per_stage + rank][name] = box
    return shards


def engine_shards(arch: Architecture, size: int, expert_parallel: bool = False) -> list[Shards]:
    """Return the shards of each worker of a vLLM engine with this tensor-parallel size."""
    return [
        {
            name: box
            for name, (layout, whole) in _tensors(arch).items()
            if (box := _vllm_shard(arch, name, layout, whole, rank, size, expert_parallel))
        }
        for rank in range(size)
    ]


def _vllm_shard(
    arch: Architecture, name: str, layout: Layout, whole: Box, rank: int, size: int, expert_parallel: bool
) -> Box | None:
    if layout is Layout.VOCAB:
        return _vocabulary(whole, rank, size, VLLM_VOCAB_MULTIPLE)
    if "*" in name and expert_parallel:
        each, more = divmod(len(whole.experts), size)
        first = rank * each + min(rank, more)
        return _unless_empty(whole.along(EXPERTS, range(first, first + each + (rank < more))))
    if ".k_proj." in name or ".v_proj." in name:  # with fewer KV heads than workers, neighbours have the same one
        parts = min(size, arch.num_query_groups)
        return whole.part(ROWS, rank * parts // size, parts)
    if name.endswith("down_proj_bias"):  # added once, before the all-reduce
        return None if rank else whole
    axis = next((axis for end, axis in CUT_BY_VLLM.items() if name.endswith(f".{end}")), None)
    return whole if axis is None else whole.part(axis, rank, size)


def _vocabulary(whole: Box, rank: int, size: int, multiple: int) -> Box | None:
    """Return a rank's rows of a vocabulary that is padded to a multiple; None if it holds only padding."""
    each = -(-len(whole.rows) // multiple) * multiple // size
    return _unless_empty(whole.along(ROWS, whole.rows[rank * each : (rank + 1) * each]))


def _unless_empty(box: Box) -> Box | None:
    return box if box.numel else None


@lru_cache(maxsize=8)
def _tensors(arch: Architecture) -> dict[str, tuple[Layout, Box]]:
    layouts = {stacked(name)[0]: weight.layout for weight in weight_table(arch) for name in weight.hf}
    return {name: (layouts[name], whole) for name, whole in whole_boxes(manifest(arch)).items()}


def model_boxes(arch: Architecture) -> Shards:
    """Return the whole box of every tensor of a model."""
    return {name: whole for name, (_, whole) in _tensors(arch).items()}
