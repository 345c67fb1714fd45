"""Launch parameters of the kernels and tile sizes of `linear_logprob` and `linear_loss`, by device."""

from functools import cache

import torch

# Any other GPU uses the first row. BLOCK_V of logit_stats decides the order of its sums, so it does not depend on the
# shapes: a token's log-prob is the same in every micro-batch.
KERNELS: dict[str, dict[str, dict[str, int]]] = {
    "NVIDIA H100": {
        "logit_stats": {"BLOCK_V": 4096, "num_warps": 4, "num_stages": 3},
        "logit_grad": {"BLOCK_V": 4096, "num_warps": 8, "num_stages": 1},
        "merge_stats": {"BLOCK_T": 128, "num_warps": 4, "num_stages": 1},
        "policy_epilogue": {"BLOCK_T": 512, "num_warps": 4, "num_stages": 1},
    },
}
# (rows, columns) of the logits that exist at a time. Forward tiles always have this size, so that every product has the
# same shape and a token's log-prob does not depend on its neighbours. A backward tile has as many rows as there are
# tokens, up to this limit: more rows mean fewer passes over the gradient of the weight. For that reason, a tile of
# `linear_loss`, which has whole rows, is as high as the size of "loss" allows (docs/kernels.md counts the bytes).
TILES: dict[str, dict[str, tuple[int, int]]] = {
    "NVIDIA H100": {"forward": (2048, 32768), "backward": (8192, 8192), "loss": (2048, 81920)},
    "cpu": {"forward": (256, 4096), "backward": (512, 4096), "loss": (512, 32768)},
}


def tuned(op: str) -> dict[str, int]:
    """Return the parameters with which a kernel is launched on the current device."""
    return dict(KERNELS[_device_name()][op])


def tile(direction: str, device: torch.device) -> tuple[int, int]:
    """(rows, columns) of the tiles of logits; direction: forward | backward | loss."""
    return TILES["cpu" if device.type == "cpu" else _device_name()][direction]


def whole_rows(columns: int, height: int, room: tuple[int, int]) -> int:
    """Return how many rows of so many columns fill a tile as large as `room`: a multiple of `height`, at least once."""
    return height * max(1, room[0] * room[1] // (height * columns))


@cache
def _device_name() -> str:
    name = torch.cuda.get_device_name() if torch.cuda.is_available() else ""
    return next((known for known in KERNELS if name.startswith(known)), next(iter(KERNELS)))
