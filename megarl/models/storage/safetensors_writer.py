"""Writes safetensors files, byte for byte as the library does.

The library's writer never flushes and ignores the result of close, which is where NFS reports a full quota. It sets the
file's length first, so the tensors that weren't written would load as zeros.
"""

import json
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save
from torch import Tensor

from megarl.runtime.phases import report_progress
from megarl.runtime.storage.io_errors import with_retries
from megarl.runtime.storage.io_progress import Pace

_UNFLUSHED_BYTES = 1 << 30  # at most


def save_tensors(tensors: Mapping[str, Tensor], file: Path, read: Callable[[str], Tensor] | None = None) -> None:
    """Write a new safetensors file and flush it. After a transient error, the whole file is written again.

    A tensor on the meta device stands for what `read` returns for its name, which is asked for when it is written.
    """
    file.touch(exist_ok=False)
    dtype_names = _dtype_names({tensor.dtype for tensor in tensors.values()})
    names = sorted(tensors, key=lambda name: ([*dtype_names].index(tensors[name].dtype), name))
    header: dict[str, Any] = {"__metadata__": {"format": "pt"}}
    end = 0
    for name in names:
        tensor = tensors[name]
        start, end = end, end + tensor.nbytes
        header[name] = {"dtype": dtype_names[tensor.dtype], "shape": [*tensor.shape], "data_offsets": [start, end]}
    encoded = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
    encoded += b" " * (-len(encoded) % 8)

    def parts() -> Iterator[memoryview]:
        yield memoryview(len(encoded).to_bytes(8, "little") + encoded)
        for name in names:
            tensor = read(name) if read and tensors[name].is_meta else tensors[name]
            assert (tensor.shape, tensor.dtype) == (tensors[name].shape, tensors[name].dtype), name
            if tensor.numel():
                yield tensor.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().data

    with_retries(lambda: _write(parts(), file), file)


def _dtype_names(dtypes: set[torch.dtype]) -> dict[torch.dtype, str]:
    """Ask the library for its names of these dtypes, in the order in which it stores them to keep tensors aligned."""
    by_text = {str(dtype): dtype for dtype in dtypes}
    example = save({text: torch.zeros(1, dtype=dtype) for text, dtype in by_text.items()})
    header = json.loads(example[8 : 8 + int.from_bytes(example[:8], "little")])
    return {by_text[text]: entry["dtype"] for text, entry in header.items()}


def _write(parts: Iterable[memoryview], file: Path) -> None:
    """Flush every few seconds: one fsync of the whole file would show the watchdog no progress."""
    pace, unflushed = Pace(_UNFLUSHED_BYTES), 0
    with file.open("wb", buffering=0) as opened:
        for part in parts:
            while part:
                written = opened.write(part[: min(pace.size - unflushed, 1 << 24)])
                part, unflushed = part[written:], unflushed + written
                if unflushed == pace.size:
                    with pace.timed():
                        os.fsync(opened.fileno())
                    unflushed = 0
                report_progress()
        os.fsync(opened.fileno())
