"""Keep flash-linear-attention 0.5 from compiling and tuning its kernels again for each length of a micro-batch."""

from collections.abc import Callable
from functools import cache, partial
from typing import Any


@cache
def tune_for_two_lengths() -> None:
    """Cap NB, a launch's number of blocks of tokens, which these kernels have only in their autotune key.

    Short inputs keep their own entry, or the start-up checks would choose the tiles of long ones. Raises ImportError.
    """
    from fla.modules.conv.triton.kernels import causal_conv1d_bwd_kernel, causal_conv1d_fwd_kernel
    from fla.modules.l2norm import l2norm_bwd_kernel, l2norm_fwd_kernel

    for kernel in (causal_conv1d_fwd_kernel, causal_conv1d_bwd_kernel, l2norm_fwd_kernel, l2norm_bwd_kernel):
        kernel.run = partial(_with_capped_blocks, kernel.run)


def _with_capped_blocks(run: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    return run(*arguments, **options | {"NB": min(options["NB"], 2)})
