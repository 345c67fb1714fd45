"""Group tensors into buckets, for callers that can't hold them all at once."""

from collections.abc import Iterable, Iterator

from torch import Tensor


def bucketfuls(tensors: Iterable[tuple[str, Tensor]], size: int) -> Iterator[list[tuple[str, Tensor]]]:
    """Yield groups of tensors with at most `size` bytes together, or a single larger tensor."""
    full: list[tuple[str, Tensor]] = []
    held = 0
    for name, tensor in tensors:
        if full and held + tensor.nbytes > size:
            yield full
            full, held = [], 0
        full.append((name, tensor))
        held += tensor.nbytes
    if full:
        yield full
