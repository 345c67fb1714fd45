"""A rank's live parameters as shards of Hugging Face tensors: the source of a weight sync."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence

from torch import Tensor

from megarl.learner.mesh import Mesh
from megarl.learner.model import Stage
from megarl.learner.weights import own_weights
from megarl.models.adapters import manifest_of
from megarl.models.family import Architecture
from megarl.models.weights import Weight
from megarl.resharding.boxes import Box, Shards, as_matrix, read_box, section_of, stacked
from megarl.resharding.layouts import EXPERTS, megatron_shard, places, places_of


class LiveShards:
    """`value` gives what to send for a parameter: the parameter itself, or a tensor of its shape. `factors`: the
    matrices of this rank's adapters that are sent as tensors of their own."""

    def __init__(
        self,
        model: Stage,
        arch: Architecture,
        mesh: Mesh,
        value: Callable[[Tensor], Tensor],
        factors: Sequence[tuple[Weight, Tensor]] = (),
    ) -> None:
        self.device, self._value = mesh.device, value
        self._arch, self._tp_rank, self._tp_size = arch, mesh.tp_rank, mesh.tp_size
        self.boxes: Shards = {}
        self._parameters: dict[str, dict[int, tuple[Weight, Tensor, int]]] = defaultdict(dict)  # by expert
        self._last: tuple[Weight, dict[int, list[Tensor]]] | None = None  # a row, and each expert's unpacked tensors
        for weight, param in (*own_weights(model, arch, mesh), *factors):
            for index, (name, expert) in enumerate(map(stacked, weight.hf)):
                self._parameters[name][expert] = weight, param, index
        rows = [row for row, _ in factors]
        for name, place in (places(arch) | places_of(rows, manifest_of(rows))).items():
            if experts := self._parameters.get(section_of(name)[0]):
                group = mesh.etp_group if "*" in name else mesh.tp_group
                held = place.whole.along(EXPERTS, range(min(experts), max(experts) + 1))
                if box := megatron_shard(place, held, group.rank(), group.size(), arch):
                    self.boxes[name] = box

    def read(self, name: str, box: Box) -> Tensor:
        """Tensors that are fused in one parameter are unpacked only once if they are read one after another."""
        held, (tensor, section) = self.boxes[name], section_of(name)
        experts = self._parameters[tensor]
        weight = experts[held.experts.start][0]
        if not self._last or self._last[0] is not weight:
            self.forget()
            self._last = weight, {i: self._unpacked(weight, experts[i][1]) for i in held.experts}
        parts = [self._last[1][expert][experts[expert][2]] for expert in box.experts]
        if section is not None:
            parts = [weight.layout.sections_of(part)[section] for part in parts]
        return read_box([*map(as_matrix, parts)], held.along(EXPERTS, box.experts), box)

    def _unpacked(self, weight: Weight, param: Tensor) -> list[Tensor]:
        """Return this rank's part of each Hugging Face tensor of a parameter."""
        if rows := weight.layout.unequal_rows(self._tp_rank, self._tp_size, self._arch):
            return list(self._value(param).split([len(span) for span in rows]))
        return weight.layout.unpack(self._value(param), self._arch)

    def forget(self) -> None:
        """Drop the parameter that was read last: it may be a copy, which an update would outdate."""
        self._last = None
