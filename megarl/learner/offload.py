"""Lend GPU memory while it is unused: tensors move to the host, and later back to where they were."""

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass

import torch
from torch import Tensor

from megarl.learner.fast_paths import free_fp8_weights
from megarl.learner.model import Stage
from megarl.learner.trainable import Trainable

PIECE = 2**26  # bytes; a power of two, because torch rounds pinned memory up to one


@dataclass
class _Lent:
    storage: torch.UntypedStorage
    size: int  # bytes
    host: list[Tensor] | None  # u8, in pieces; None: the storage comes back as zeros


class Offload:
    """Empty the storages of tensors, and fill them again in place. Views stay valid, but are unusable in between.

    keep: tensors whose values come back. zero: tensors that come back as zeros. Tensors that share a storage move
    together; if one of them is in `keep`, all keep their values.
    """

    def __init__(self, keep: Iterable[Tensor] = (), zero: Iterable[Tensor] = ()) -> None:
        self._storages: dict[int, tuple[torch.UntypedStorage, bool]] = {}
        for tensors, keeps in ((keep, True), (zero, False)):
            for tensor in tensors:
                storage = tensor.untyped_storage()
                if storage.nbytes():
                    self._storages.setdefault(storage.data_ptr(), (storage, keeps))
        self.size = sum(storage.nbytes() for storage, _ in self._storages.values())  # bytes
        self._lent: list[_Lent] = []

    @contextmanager
    def lent(self) -> Iterator[None]:
        """Lend the memory while the block runs. After an exception it stays lent: the borrower may still have it."""
        self._lend()
        yield
        self._take_back()

    @contextmanager
    def back(self) -> Iterator[None]:
        """Take the memory back for the block, if it is lent, and lend it again afterwards."""
        was_lent = bool(self._lent)
        self._take_back()
        yield
        if was_lent:
            self._lend()

    def _lend(self) -> None:
        assert not self._lent, "lent already"
        for storage, keeps in self._storages.values():
            size, on_gpu = storage.nbytes(), storage.device.type == "cuda"
            host = None
            if keeps:
                pieces = _bytes(storage).split(PIECE)
                host = [torch.empty(len(piece), dtype=torch.uint8, pin_memory=on_gpu) for piece in pieces]
                _copy(pieces, host)
            self._lent.append(_Lent(storage, size, host))
        _finish_copies()
        before = torch.cuda.memory_allocated()  # 0 without a GPU
        for lent in self._lent:
            lent.storage.resize_(0)
        freed = before - torch.cuda.memory_allocated()
        assert freed >= sum(lent.size for lent in self._lent if lent.storage.device.type == "cuda"), "memory not freed"
        if self._lent:
            torch.cuda.empty_cache()  # or torch would cache the memory, which no other process could use

    def _take_back(self) -> None:
        for lent in self._lent:
            lent.storage.resize_(lent.size)
            if lent.host is None:
                _bytes(lent.storage).zero_()
            else:
                _copy(lent.host, _bytes(lent.storage).split(PIECE))
        _finish_copies()
        self._lent = []


class LearnerOffload:
    """Offloads what learner.offload names. Meanwhile the learner computes nothing, and only hands out its weights."""

    def __init__(self, what: str, policy: Trainable, critic: Trainable | None, reference: Stage | None) -> None:
        self._what, self._policy, self._critic, self._reference = what, policy, critic, reference
        self._state = Offload()
        self.weights = Offload()  # the policy's, which may be lent too within `training_state`

    @property
    def size(self) -> int:
        """The bytes of this rank's GPU that were last offloaded."""
        return self._state.size + self.weights.size

    def training_state(self) -> AbstractContextManager[None]:
        """Offload all but the policy's weights, which a weight sync still reads. Collective."""
        trainables = [self._policy, self._critic] if self._critic else [self._policy]
        for trainable in trainables:
            trainable.gather_weights()
            free_fp8_weights(trainable.module)
        if self._what != "none":
            keep = [tensor for trainable in trainables for tensor in trainable.optimizer_state]
            if self._what == "all":
                self.weights = Offload(self._policy.weights)
                keep += self._critic.weights if self._critic else []
                if self._reference is not None and self._reference is not self._policy.module:
                    keep += self._reference.parameters()
            self._state = Offload(keep, [tensor for trainable in trainables for tensor in trainable.gradients])
        return self._state.lent()


def _copy(pieces: Iterable[Tensor], to: Iterable[Tensor]) -> None:
    for source, target in zip(pieces, to, strict=True):
        target.copy_(source, non_blocking=True)


def _finish_copies() -> None:
    if torch.cuda.is_available():
        torch.cuda.synchronize()


def _bytes(storage: torch.UntypedStorage) -> Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
