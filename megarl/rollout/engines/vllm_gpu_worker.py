"""Changes to vLLM's worker on GPUs: the kernels of its sampler's log-probs, and its sleep beside other programs."""

from collections.abc import Callable
from typing import Any

from megarl.runtime.libraries.patches import original, patch

_WIDEST_BLOCK = 16384  # logits
_WARPS = 16
_LESS_FREE_MEMORY = "Memory usage increased after sleeping"


class _Launcher:
    """In place of a Triton kernel: `kernel[grid](arguments)` calls `launch(grid, arguments)`."""

    def __init__(self, launch: Callable[..., None]) -> None:
        self._launch = launch

    def __getitem__(self, grid: tuple[int, ...]) -> Callable[..., None]:
        return lambda *arguments, **constants: self._launch(grid, *arguments, **constants)


def shorten_logprob_kernels() -> None:
    """Skip the pass over the logits for the sampled token's rank, which nothing reads, and widen the softmax's blocks.

    One program walks a whole row twice, so with vLLM's blocks of 1,024 its latency adds to every decode step.
    """
    from vllm.v1.worker.gpu.sample import logprob

    log_softmax = original(logprob, "_topk_log_softmax_kernel")

    def in_wide_blocks(grid: tuple[int, ...], *arguments: Any, **constants: int) -> None:
        vocabulary_size = arguments[-1]
        block = min(1 << (vocabulary_size - 1).bit_length(), _WIDEST_BLOCK)
        log_softmax[grid](*arguments, **constants | {"BLOCK_SIZE": block, "num_warps": _WARPS})

    patch(logprob, "_topk_log_softmax_kernel", _Launcher(in_wide_blocks))
    patch(logprob, "_ranks_kernel", _Launcher(lambda *_, **__: None))


def sleep_beside_other_programs() -> None:
    """After a sleep, vLLM asserts that the whole GPU has more free memory, which another program may have taken."""
    from vllm.v1.worker.gpu_worker import Worker

    sleep = original(Worker, "Worker.sleep")

    def sleep_without_assertion(worker: Any, level: int = 1) -> None:
        try:
            sleep(worker, level)
        except AssertionError as error:
            if _LESS_FREE_MEMORY not in str(error):
                raise

    patch(Worker, "Worker.sleep", sleep_without_assertion)
