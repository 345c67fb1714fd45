"""Read the tensors and objects of a Megatron checkpoint without running code stored in it.

torch and Megatron unpickle `.metadata` and every stored object without restriction, so their loading functions are
never called. Here `.metadata` may name only torch's metadata classes, and objects are read with `weights_only`.
Transformer Engine's extra states, which it would unpickle, are never read: the supported fp8 recipes keep no state.
"""

import io
import re
import zipfile
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeAlias

import torch
from megatron.core.dist_checkpointing.dict_utils import nested_values
from megatron.core.dist_checkpointing.mapping import ShardedTensor, ShardedTensorFactory
from megatron.core.dist_checkpointing.strategies.torch import MCoreLoadPlanner, mcore_to_pyt_state_dict
from torch.distributed import checkpoint as dcp
from torch.distributed.checkpoint.metadata import MetadataIndex

from megarl.learner.checkpoints.saving import first_cause, quiet
from megarl.models.storage.restricted_pickle import RefusedPickle, restricted_loads
from megarl.runtime.files import storage_cause
from megarl.runtime.phases import report_progress
from megarl.runtime.storage.io_errors import StorageError, read_bytes, with_retries

Sharded: TypeAlias = ShardedTensor | ShardedTensorFactory  # noqa: UP040  isinstance needs the union itself
OF_METADATA = [
    *("Metadata", "MetadataIndex", "StorageMeta", "TensorProperties", "_MEM_FORMAT_ENCODING"),
    *("TensorStorageMetadata", "BytesStorageMetadata", "ChunkStorageMetadata"),
]
OF_PLANS = ["SavePlan", "WriteItem", "WriteItemType", "TensorWriteData", "BytesIOWriteData"]
ALLOWED = {
    *(f"torch.distributed.checkpoint.planner.{name}" for name in OF_PLANS),
    *(f"torch.distributed.checkpoint.metadata.{name}" for name in OF_METADATA),
    *(f"torch.{name}" for name, value in vars(torch).items() if isinstance(value, torch.dtype)),
    "torch.distributed.checkpoint.filesystem._StorageInfo",
    "torch.serialization._get_layout",
    "torch.Size",
    "pathlib.PosixPath",
    "pathlib._local.PosixPath",  # Python 3.13
}
COMMON = "common.pt"  # where megatron-core 0.16 stored the objects that all ranks share
OF_OPTIMIZER = re.compile(r"(chained_\d+\.)?optimizer\.")  # a model with experts has a chain of two optimizers


class Unreadable(Exception):
    """A checkpoint can't be read, or doesn't fit the model; the message is one line."""


class Shards(dcp.FileSystemReader):
    """The contents of one model's checkpoint folder. No method is collective; all raise Unreadable or StorageError."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.folder = folder
        with _one_line():
            try:
                self._metadata = restricted_loads(read_bytes(folder / ".metadata"), ALLOWED)
            except RefusedPickle as error:
                raise Unreadable(f".metadata {error}") from None
            stored = self._metadata.state_dict_metadata.items()
            self.dtypes = {key: of.properties.dtype for key, of in stored if isinstance(of, dcp.TensorStorageMetadata)}
            self.objects = [key for key, of in stored if isinstance(of, dcp.BytesStorageMetadata)]
            self.objects += [COMMON] if with_retries((folder / COMMON).is_file, folder) else []
            for name in {place.relative_path for place in self._metadata.storage_data.values()}:
                if Path(name).name != name:
                    raise Unreadable(f".metadata names {name!r}, which is outside the folder")

    def read_metadata(self, *args: Any, **kwargs: Any) -> dcp.Metadata:
        return self._metadata

    @property
    def weights(self) -> dict[str, torch.dtype]:
        """The dtype of each of the model's tensors, by key."""
        return {key: dtype for key, dtype in self.dtypes.items() if not OF_OPTIMIZER.match(key) and not is_extra(key)}

    def fill(self, parts: Iterable[Sharded]) -> None:
        """Read these parts of the stored tensors, in place, converting dtypes."""
        by_key = defaultdict(list)
        for part in parts:
            for piece in pieces(part):
                same_memory = piece.data.untyped_storage().data_ptr() == part.data.untyped_storage().data_ptr()
                assert same_memory and piece.data.is_contiguous(), f"{piece.key} can't be read in place"
                by_key[piece.key].append(_as_chunk(piece))
        if lacking := sorted(by_key.keys() - self.dtypes.keys()):
            raise Unreadable(f"it lacks {', '.join(lacking[:3])}")
        firsts = [first for first, *_ in by_key.values()]
        planner = _Planner(
            shapes_validation_sharded_tensors=[piece for piece in firsts if not piece.allow_shape_mismatch],
            allow_shape_mismatch_sharded_tensors={piece.key: piece for piece in firsts if piece.allow_shape_mismatch},
            flatten_state_dict=False,
            flatten_sharded_tensors=False,
        )
        with _one_line():
            state = mcore_to_pyt_state_dict(by_key, is_loading=True)
            with_retries(lambda: self._load(state, planner), self.folder)

    def _load(self, state: dict[str, Any], planner: dcp.LoadPlanner) -> None:
        try:
            dcp.load(state, storage_reader=self, planner=planner, no_dist=True)
        except dcp.CheckpointException as error:  # which hides the system's error
            raise storage_cause(error) or error from None

    def read_object(self, key: str) -> Any:
        with _one_line():
            places = self._metadata.storage_data
            is_common = key == COMMON
            content = (
                io.BytesIO(read_bytes(self.folder / key)) if is_common else self._bytes(places[MetadataIndex(key)])
            )
            try:
                return torch.load(content, map_location="cpu", weights_only=True)
            except Exception:  # torch's message advises to allow code
                raise Unreadable(f"{key} is damaged, or is a pickle that could run code") from None

    def first_crc_error(self, rank: int, ranks: int) -> str | None:
        """Return the first file, in this rank's share of the tensors and objects, that fails a checksum. Each of them
        is a zip archive with CRC-32s, which torch writes but doesn't check."""
        for place in list(self._metadata.storage_data.values())[rank::ranks]:
            report_progress()
            try:
                if zipfile.ZipFile(self._bytes(place)).testzip() is None:
                    continue
            except zipfile.BadZipFile, FileNotFoundError, EOFError, ValueError, NotImplementedError:
                pass
            return place.relative_path
        return None

    def _bytes(self, place: Any) -> io.BytesIO:
        def read() -> io.BytesIO:
            with (self.folder / place.relative_path).open("rb") as file:
                file.seek(place.offset)
                return io.BytesIO(file.read(place.length))

        return with_retries(read, self.folder / place.relative_path)


class _Planner(MCoreLoadPlanner):
    def commit_tensor(self, read_item: dcp.ReadItem, tensor: torch.Tensor) -> None:
        report_progress()
        super().commit_tensor(read_item, tensor)

    def load_bytes(self, read_item: dcp.ReadItem, value: io.BytesIO) -> None:
        raise Unreadable(f"{read_item.dest_index.fqn} is a pickle, not a tensor")


def tensors_of(state: dict[str, Any]) -> list[Sharded]:
    """Return the tensors of a sharded state dict, without extra states."""
    return [part for part in nested_values(state) if isinstance(part, Sharded) and not is_extra(part.key)]


def pieces(part: Sharded) -> list[ShardedTensor]:
    """Return the pieces in which a tensor is stored: gate and up projection, for example, are stored apart."""
    return list(nested_values(part.build())) if isinstance(part, ShardedTensorFactory) else [part]


def _as_chunk(piece: ShardedTensor) -> ShardedTensor:
    """Return a piece as a free-standing chunk of the stored tensor. Of one in a grid, Megatron would list the chunks of
    all ranks and layers, and demand that all of this rank's are read at once."""
    data = piece.data.view((1,) * piece.prepend_axis_num + piece.data.shape)
    return replace(piece, data=data, local_shape=tuple(data.shape), prepend_axis_num=0, axis_fragmentations=None)


def is_extra(key: str) -> bool:
    return "_extra_state" in key.rpartition(".")[2]


@contextmanager
def _one_line() -> Iterator[None]:
    try:
        with quiet():
            yield
    except StorageError:
        raise
    except OSError as error:
        raise Unreadable(f"{error.filename}: {error.strerror}") from None
    except (Exception, dcp.CheckpointException) as error:  # malformed metadata can raise any type
        raise Unreadable(first_cause(error)) from None
