"""Work through a stream of rows in blocks, on several cores."""

import multiprocessing
import os
import signal
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from itertools import islice
from typing import Any

from megarl.data.problems import BLOCK, BLOCK_BYTES
from megarl.runtime.cgroups import cores
from megarl.runtime.distributed.rank import end_with_parent
from megarl.types import UserError

OWN_BLOCKS = 4  # are done without workers, which a small source doesn't need
MOST_WORKERS = 4  # more would wait for the process that reads the rows
_function: Callable[[Any], Any]  # of a worker


def blocks_of[Row](rows: Iterable[Row], size: Callable[[Row], int]) -> Iterator[list[Row]]:
    """Yield the rows in blocks, as large as those of `Problems`."""
    block, held = list[Row](), 0
    for row in rows:
        block.append(row)
        held += size(row)
        if len(block) == BLOCK or held >= BLOCK_BYTES:
            yield block
            block, held = [], 0
    if block:
        yield block


def mapped[Row, Part, Result](
    function: Callable[[list[Part]], list[Result]], blocks: Iterator[list[Row]], part: Callable[[Row], Part]
) -> Generator[tuple[Row, Result]]:
    """Yield each row, in order, with the function's result for its `part`.

    The function may run in forks of this process, so it must change nothing. Only parts and results are pickled.
    """
    workers = min(cores(), MOST_WORKERS)
    for block in islice(blocks, OWN_BLOCKS if workers > 1 else None):
        yield from zip(block, function([*map(part, block)]), strict=True)
    running: deque[tuple[list[Row], Future[list[Result]]]] = deque()
    if (block := next(blocks, [])) == []:
        return
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")  # or that library warns in each fork
    try:
        with ProcessPoolExecutor(workers, multiprocessing.get_context("fork"), _begin, (function,)) as pool:
            while block or running:
                if block and len(running) <= workers:
                    running.append((block, pool.submit(_call, [*map(part, block)])))
                    block = next(blocks, [])
                else:
                    done, results = running.popleft()
                    yield from zip(done, results.result(), strict=True)
    except BrokenProcessPool:
        raise UserError("a worker process was killed, perhaps for lack of memory; try again with more") from None


def _begin(function: Callable[[Any], Any]) -> None:
    global _function
    _function = function
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent reports it
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    end_with_parent()


def _call(parts: list[Any]) -> list[Any]:
    return _function(parts)
