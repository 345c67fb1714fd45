"""The GPUs that the planner knows."""

import re
from dataclasses import dataclass


@dataclass(frozen=True)
class Gpu:
    """A GPU's data sheet."""

    gib: float  # as CUDA reports it
    flops: float  # dense bf16 operations per second, with float32 accumulation
    memory: float  # bytes per second
    link: float  # bytes per second to the other GPUs of its node, one way
    own_layers: bool = False  # tools/install_gpu.py skips Transformer Engine: megarl's layers, and torch's AdamW
    capability: tuple[int, int] = (9, 0)


GPUS = {
    "a100": Gpu(79.2, 312e12, 2.04e12, 300e9, own_layers=True, capability=(8, 0)),
    "a100-40gb": Gpu(39.4, 312e12, 1.56e12, 300e9, own_layers=True, capability=(8, 0)),
    "a10": Gpu(22.0, 125e12, 0.6e12, 25e9, own_layers=True, capability=(8, 6)),
    "l4": Gpu(22.0, 121e12, 0.3e12, 25e9, own_layers=True, capability=(8, 9)),
    "l40s": Gpu(44.4, 362e12, 0.864e12, 25e9, own_layers=True, capability=(8, 9)),
    "rtx3090": Gpu(23.5, 71e12, 0.936e12, 25e9, own_layers=True, capability=(8, 6)),
    "rtx4090": Gpu(23.5, 165e12, 1.01e12, 25e9, own_layers=True, capability=(8, 9)),
    "rtx5090": Gpu(31.3, 209e12, 1.79e12, 50e9, own_layers=True, capability=(12, 0)),
    "rtxpro6000": Gpu(94.9, 503e12, 1.79e12, 50e9, own_layers=True, capability=(12, 0)),
    "h100": Gpu(79.1, 989e12, 3.35e12, 450e9),
    "h200": Gpu(139.8, 989e12, 4.8e12, 450e9),
    "b200": Gpu(178.3, 2250e12, 8.0e12, 900e9, capability=(10, 0)),
}


def gpu_named(name: str) -> Gpu | None:
    """Return the data sheet of a GPU by CUDA's name for it; None if it is unknown, or a card that may be slower."""
    words = re.split(r"[ -]", re.sub(r"rtx (?:(pro) )?", r"rtx\1", name.lower()))
    if {"pcie", "nvl", "mig", "laptop", "max"} & set(words):
        return None
    return next((GPUS[word] for word in words if word in GPUS), None)
