"""A batcher loses no item, keeps their order, and raises what its thread raised."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from megarl.runtime.batcher import Batcher


def test_what_arrives_during_a_call_is_the_next_batch():
    batches, begun, go_on = [], threading.Event(), threading.Event()

    def handle(batch):
        batches.append(batch)
        begun.set()
        go_on.wait()

    with ThreadPoolExecutor(1) as thread:
        batcher = Batcher(thread, handle)
        batcher.put(0)
        begun.wait()
        for item in (1, 2, 3):
            batcher.put(item)
        go_on.set()
        asyncio.run(batcher.finish())
        assert batches == [[0], [1, 2, 3]]


def test_no_item_is_lost_in_a_race():
    handled = []
    with ThreadPoolExecutor(1) as thread:
        batcher = Batcher(thread, handled.extend)
        for item in range(20_000):
            batcher.put(item)
        asyncio.run(batcher.finish())
        assert handled == list(range(20_000))


def test_an_error_of_an_earlier_batch_is_raised():
    with ThreadPoolExecutor(1) as thread:
        batcher = Batcher(thread, lambda batch: 1 / batch[0])
        batcher.put(0)
        thread.submit(int).result()
        batcher.put(1)
        with pytest.raises(ZeroDivisionError):
            asyncio.run(batcher.finish())
