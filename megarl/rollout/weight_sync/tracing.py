"""Learns where a model's own loader puts each tensor, by running it on meta tensors and recording its copies."""

from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from megarl.resharding.boxes import Box, unstacked

aten = torch.ops.aten
Load = Callable[[list[tuple[str, Tensor]]], object]


class Target(NamedTuple):
    """Where a box goes in a parameter, as the arguments of `as_strided`."""

    parameter: str
    offset: int
    strides: tuple[int, int, int]


@dataclass(frozen=True)
class Route:
    """What a loader does with one stacked tensor."""

    box: Box | None  # what it needs; None: nothing
    targets: list[Target]  # each gets the whole box; none for a box: the loader does more than copy, so it must be run
    parameters: set[str]  # all that it writes, including those that it only pads with zeros


class _Copy(NamedTuple):
    box: Box  # of one expert
    target: Target


def trace(load: Load, name: str, whole: Box, shape: tuple[int, ...], dtype: torch.dtype, keys: dict[int, str]) -> Route:
    """Trace the loading of a stacked tensor whose experts have this shape, or of the section `whole` of one. `keys`
    names the parameters by `storage_key`; none is changed. Raises ValueError for a section that is not just copied."""
    sources = [torch.empty(shape, dtype=dtype, device="meta") for _ in whole.experts]
    recorder = _Recorder(sources, whole, keys)
    try:
        with torch.no_grad(), recorder:
            load([(unstacked(name, expert), source) for expert, source in enumerate(sources)])
    except RuntimeError, NotImplementedError:  # it reads values, which meta tensors don't have
        recorder.is_plain = False
    merged = [_merge(copies) for copies in recorder.copies.values()]
    copies = [copy for copy in merged if copy]
    if not recorder.is_plain or len(copies) < len(merged) or len({copy.box for copy in copies}) > 1:
        if len(whole.rows) < shape[0]:  # the loader would need all sections at once
            raise ValueError(f"vLLM's loader does more than copy {name}, whose sections are sharded separately")
        return Route(whole, [], recorder.written)
    return Route(copies[0].box if copies else None, [copy.target for copy in copies], recorder.written)


def storage_key(tensor: Tensor) -> int:
    return tensor.untyped_storage()._cdata


def _merge(copies: list[_Copy]) -> _Copy | None:
    """Return the copies of consecutive experts into one parameter as a single strided copy; None if they aren't one."""
    (box, target), *_ = copies
    stride = copies[1].target.offset - target.offset if len(copies) > 1 else 0
    first = box.experts.start
    expected = [
        _Copy(box.along(0, range(first + i, first + i + 1)), target._replace(offset=target.offset + i * stride))
        for i in range(len(copies))
    ]
    if copies != expected or (len(copies) > 1 and stride <= 0):
        return None
    strides = stride, *target.strides[1:]
    return _Copy(box.along(0, range(first, first + len(copies))), target._replace(strides=strides))


class _Recorder(TorchDispatchMode):
    """Records writes to parameters instead of making them."""

    def __init__(self, sources: list[Tensor], whole: Box, parameters: dict[int, str]) -> None:
        super().__init__()
        self.copies: dict[tuple[str, int], list[_Copy]] = defaultdict(list)  # by parameter, and repeat of a box in it
        self._repeats = Counter[tuple[str, Box]]()  # Gemma 4's k_proj fills both the keys and the values of a layer
        self.written: set[str] = set()
        self.is_plain = True  # whether the loader has done nothing but copy and pad with zeros
        self._whole, self._columns, self._parameters = whole, len(whole.columns), parameters
        self._experts = {storage_key(source): expert for expert, source in enumerate(sources)}
        self._made: dict[int, tuple[Tensor, Tensor | None]] = {}  # storage -> a clone and its original, or zeros, None

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        keys = [storage_key(leaf) for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, Tensor)]
        known = self._parameters, self._experts, self._made
        if func.is_view or not any(key in of for key in keys for of in known):
            return func(*args, **kwargs)
        if func._schema.is_mutable and (written := {self._parameters[key] for key in keys if key in self._parameters}):
            self.written |= written
            if func is aten.copy_.default and keys[0] in self._parameters:
                self._copy(args[0], args[1], self._parameters[keys[0]])
            else:
                self.is_plain &= func is aten.zero_.default or (func is aten.fill_.Scalar and args[1] == 0)
            return args[0]
        same_values = func in (aten.clone.default, aten._to_copy.default) and keys[0] in self._experts
        if func is aten.zeros_like.default or (same_values and kwargs.get("dtype") in (None, args[0].dtype)):
            made = torch.empty(args[0].shape, dtype=args[0].dtype, device="meta")
            self._made[storage_key(made)] = made, args[0] if same_values else None
            return made
        self.is_plain = False
        return func(*args, **kwargs)

    def _copy(self, to: Tensor, source: Tensor, parameter: str) -> None:
        if storage_key(source) in self._made:
            made, original = self._made[storage_key(source)]
            if original is None:
                return
            if (source.shape, source.stride()) == (made.shape, made.stride()):
                source = original
        expert = self._experts.get(storage_key(source))
        if expert is None or source.shape != to.shape:
            self.is_plain = False
            return
        row, column = divmod(int(source.storage_offset()), self._columns)
        sizes, strides = [1, 1], [0, 0]  # of rows and columns
        for size, source_stride, stride in zip(source.shape, source.stride(), to.stride(), strict=True):
            if size != 1:
                axis = int(source_stride != self._columns)
                self.is_plain &= source_stride in (1, self._columns) and sizes[axis] == 1
                sizes[axis], strides[axis] = size, stride
        if source.numel():
            self.is_plain &= column + sizes[1] <= self._columns
            box = Box(range(expert, expert + 1), range(row, row + sizes[0]), range(column, column + sizes[1]))
            if (own := box & self._whole).numel:
                offset = int(to.storage_offset()) + (own.rows.start - row) * strides[0]
                target = Target(parameter, offset, (0, strides[0], strides[1]))
                self.copies[parameter, self._repeats[parameter, own]].append(_Copy(own, target))
                self._repeats[parameter, own] += 1
