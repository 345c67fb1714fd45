"""Qwen4's frozen n-gram table, read from the model's own files.

Every process maps the files, so a node holds the table once, in its page cache, for all ranks and engines.
"""

import hashlib
import json
import mmap
import re
import warnings
from collections.abc import Mapping
from functools import cached_property
from itertools import accumulate
from pathlib import Path

import torch
from torch import Tensor

from megarl.models.ngrams import Ngrams
from megarl.models.storage.weight_files import Stored, stored_tensors
from megarl.runtime.phases import report_progress
from megarl.types import UserError

MODULE = ".ple.ple_embedding."
HASH = ("layer_multipliers", "ngram_heads_vocab_sizes", "ngram_heads_offsets")  # int64 tensors beside the table
_SHARD = re.compile(r"\.ple\.ple_embedding\.ngram_embedding\.(?:shard_(\d+)\.)?weight$")
_DTYPES = {"BF16": torch.bfloat16, "F16": torch.float16, "F32": torch.float32, "F64": torch.float64}
_DIGESTED = 64  # rows
_READ_AHEAD = 1 << 28  # bytes between two reports of progress


def is_of_table(name: str) -> bool:
    """Return whether a tensor is a shard of the table, or belongs to its hash."""
    return MODULE in name


def shards_in(tensors: Mapping[str, Stored]) -> list[Stored]:
    """Return the table's shards among the tensors, in the order of their rows."""
    numbered = {int(match[1] or 0): stored for name, stored in tensors.items() if (match := _SHARD.search(name))}
    return [numbered[number] for number in sorted(numbered)]


def table_digest(tensors: Mapping[str, Stored]) -> str:
    """Return a digest of the hash and of each shard's first and last rows: reading all would take minutes."""
    parts = [tensors[name].read() for name in sorted(tensors) if is_of_table(name) and name.endswith(HASH)]
    for shard in shards_in(tensors):
        if rows := shard.view.get_shape()[0]:
            parts += [shard.view[: min(_DIGESTED, rows)], shard.view[max(rows - _DIGESTED, 0) :]]
    return hashlib.sha256(b"".join(part.contiguous().view(torch.uint8).numpy().tobytes() for part in parts)).hexdigest()


def check_table(tensors: Mapping[str, Stored], ngrams: Ngrams, folder: str | Path) -> None:
    """Raises UserError unless a model's tensors hold the whole table and its hash, as config.json describes them."""
    module = f"model.layers.{ngrams.layer}{MODULE}"
    for name, size in zip(HASH, (ngrams.longest, ngrams.heads, ngrams.heads), strict=True):
        view = tensors[module + name].view if module + name in tensors else None
        if view is None or (view.get_dtype(), view.get_shape()) != ("I64", [size]):
            raise UserError(f"model.path={folder} lacks {module}{name}, of {size} int64; use the whole checkpoint")
    shards = shards_in(tensors)
    dtypes = {shard.view.get_dtype() for shard in shards}
    if len(dtypes) > 1 or dtypes - _DTYPES.keys():
        raise UserError(
            f"model.path={folder}: the n-gram table is stored as {', '.join(sorted(dtypes))}, not as one float of 16 "
            "bits or more; use the unquantized model"
        )
    shapes = [shard.view.get_shape() for shard in shards]
    if any(shape[1:] != [ngrams.row_features] for shape in shapes) or sum(s[0] for s in shapes) != ngrams.rows:
        raise UserError(
            f"model.path={folder}: the {len(shards)} shards of {module}ngram_embedding don't make up the "
            f"{ngrams.rows} x {ngrams.row_features} that config.json implies; use the whole checkpoint"
        )


class NgramTable:
    """Looks n-grams up on the host. The files are mapped at the first look-up."""

    def __init__(self, folder: str | Path, ngrams: Ngrams) -> None:
        """Raises UserError as `check_table` does."""
        tensors = stored_tensors(Path(folder))
        check_table(tensors, ngrams, folder)
        self.ngrams = ngrams
        self.hash = {name: tensors[f"model.layers.{ngrams.layer}{MODULE}{name}"].read().clone() for name in HASH}
        shards = [shard for shard in shards_in(tensors) if shard.view.get_shape()[0]]
        self.dtype = _DTYPES[shards[0].view.get_dtype()]
        self._row_bytes = ngrams.row_features * self.dtype.itemsize
        names = [*dict.fromkeys(shard.file for shard in shards)]
        self._files = [Path(folder).absolute() / name for name in names]
        spans = [_byte_spans(file) for file in self._files]
        self._file_of_shard = torch.tensor([names.index(shard.file) for shard in shards])
        self._spans = torch.tensor([spans[names.index(shard.file)][shard.name] for shard in shards])  # i64[shards, 2]
        self._first_rows = torch.tensor([*accumulate((shard.view.get_shape()[0] for shard in shards), initial=0)])

    @cached_property
    def _maps(self) -> list[mmap.mmap]:
        maps = []
        for file in self._files:
            with file.open("rb") as opened:
                maps.append(mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ))
        return maps

    @cached_property
    def _windows(self) -> list[Tensor]:
        """For each file, u8[bytes - row + 1, row]: the row that begins at each byte."""
        with warnings.catch_warnings(action="ignore", category=UserWarning):  # that the memory is read-only
            return [
                torch.frombuffer(of_file, dtype=torch.uint8).unfold(0, self._row_bytes, 1) for of_file in self._maps
            ]

    def read_ahead(self) -> None:
        """Bring the table into the page cache in order. Random reads would wait for the disk once for every row."""
        for file, (start, end) in zip(self._file_of_shard.tolist(), self._spans.tolist(), strict=True):
            for first in range(start, end, _READ_AHEAD):
                self._windows[file][first : min(first + _READ_AHEAD, end) : mmap.PAGESIZE, 0].max()
                report_progress()

    def row_ids(self, recent: Tensor) -> Tensor:
        """i64[N, longest], a token and those before it, the latest first; -1 outside its context -> i64[N, heads]"""
        multipliers, sizes, offsets = self.hash.values()
        earlier = recent[:, 1:]
        is_cut_off = ((earlier < 0) | (earlier == self.ngrams.boundary)).cummax(1).values
        earlier = earlier.masked_fill(is_cut_off, self.ngrams.boundary)
        mixed, of_lengths = recent[:, 0] * multipliers[0], []
        for token, multiplier in zip(earlier.T, multipliers[1:], strict=True):
            mixed = mixed ^ (token * multiplier)
            of_lengths.append(mixed)
        return torch.stack(of_lengths, 1).repeat_interleave(len(sizes) // len(of_lengths), 1) % sizes + offsets

    def rows(self, ids: Tensor) -> Tensor:
        """i64[...] -> [..., row features], in the stored dtype"""
        flat = ids.flatten()
        shard = torch.searchsorted(self._first_rows, flat, right=True) - 1
        starts = self._spans[shard, 0] + (flat - self._first_rows[shard]) * self._row_bytes
        files = self._file_of_shard[shard]
        rows = torch.empty(len(flat), self._row_bytes, dtype=torch.uint8, device="cpu")
        for file, windows in enumerate(self._windows):
            places = (files == file).nonzero().flatten()
            rows.index_copy_(0, places, windows[starts[places]])
        return rows.view(self.dtype).unflatten(0, ids.shape)


def _byte_spans(file: Path) -> dict[str, list[int]]:
    """Return where each tensor of a safetensors file begins and ends, which the library doesn't tell."""
    with file.open("rb") as opened:
        size = int.from_bytes(opened.read(8), "little")
        header = json.loads(opened.read(size))
    header.pop("__metadata__", None)
    return {name: [8 + size + offset for offset in entry["data_offsets"]] for name, entry in header.items()}
