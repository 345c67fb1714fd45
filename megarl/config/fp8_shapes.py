"""The shapes that the learner's FP8 GEMMs need of a rank's shard of each linear layer."""

from collections import defaultdict
from collections.abc import Iterable, Sequence

from megarl.config.learner import LearnerConfig
from megarl.models.layouts import Weight
from megarl.types import UserError

FP8_FEATURES = 16  # an FP8 GEMM's sizes are multiples of it
_TP, _EXPERT_TP = "tensor_model_parallel_size", "expert_tensor_parallel_size"
_OUTSIDE_FP8 = ("router.weight", "gate_weight")  # the router and a shared expert's gate
_MODULES_OUTSIDE_FP8 = ("attention_gate.", "mlp_gate.", "ngrams.", "self_attention.indexer.")  # Qwen4's


def fp8_matrices(layers: Iterable[Iterable[Weight]]) -> dict[Weight, list[int]]:
    """Return each distinct matrix that FP8 applies to, with the layers that have it; one expert stands for all."""
    matrices = defaultdict(list)
    for layer, rows in enumerate(layers):
        for row in rows:
            is_fp8 = len(row.shapes[0]) == 2 and not row.megatron.endswith(_OUTSIDE_FP8)
            is_fp8 = is_fp8 and not row.megatron.startswith(_MODULES_OUTSIDE_FP8)
            if is_fp8 and (not _is_expert(row) or ".local_experts.0." in row.megatron):
                matrices[row].append(layer)
    return dict(matrices)


def check_fp8_shapes(layers_of: dict[Weight, list[int]], num_layers: int, learner: LearnerConfig) -> None:
    """Raises UserError, naming the largest parallel sizes that fit, if Transformer Engine would refuse a shard."""
    in_fp8 = _layers_in_fp8(num_layers, learner)
    matrices = [row for row, layers in layers_of.items() if any(layer in in_fp8 for layer in layers)]
    tp, expert_tp = learner.tensor_model_parallel_size, learner.expert_tp_size
    if not (unfit := _unfit_shard(matrices, tp, expert_tp)):
        return
    lower_sizes = (
        {_TP: lower_tp, _EXPERT_TP: lower_expert_tp}
        for lower_tp in range(tp, 0, -1)
        for lower_expert_tp in range(expert_tp, 0, -1)
        if tp % lower_tp == lower_tp % lower_expert_tp == expert_tp % lower_expert_tp == 0
        and not _unfit_shard(matrices, lower_tp, lower_expert_tp)
    )
    sizes = next(lower_sizes, {})
    if sizes and learner.model_copy(update={_TP: sizes[_TP]}).expert_tp_size == sizes[_EXPERT_TP]:
        del sizes[_EXPERT_TP]
    changes = " ".join(f"learner.{key}={size}" for key, size in sizes.items() if size != getattr(learner, key))
    raise UserError(
        f"model.precision=fp8 needs multiples of {FP8_FEATURES} features, but a rank's {unfit}; "
        f"use {f'{changes}, or ' if changes else ''}model.precision=bf16"
    )


def _layers_in_fp8(num_layers: int, learner: LearnerConfig) -> range:
    if not learner.megatron.get("first_last_layers_bf16"):
        return range(num_layers)
    counts = (learner.megatron.get(f"num_layers_at_{side}_in_bf16") for side in ("start", "end"))
    first, last = (count if isinstance(count, int) else 1 for count in counts)
    return range(first, num_layers - last)


def _unfit_shard(matrices: Sequence[Weight], tp: int, expert_tp: int) -> str | None:
    """Describe the first shard that FP8 can't take with these parallel sizes, if there is one."""
    for row in matrices:
        if features := _unfit_features(row, expert_tp if _is_expert(row) else tp):
            return f"{row.megatron.removesuffix('.weight').replace('.local_experts.0', '')} has {features}"
    return None


def _is_expert(row: Weight) -> bool:
    return ".local_experts." in row.megatron


def _unfit_features(row: Weight, size: int) -> int | None:
    """Return a dimension of the row's shard over `size` ranks that FP8 can't take, if there is one."""
    axis, parts = (0, 1) if row.layout.axis is None else (row.layout.axis % 2, size)
    dimensions = sum(shape[axis] for shape in row.shapes) // parts, row.shapes[0][1 - axis]
    return next((features for features in dimensions if features % FP8_FEATURES), None)
