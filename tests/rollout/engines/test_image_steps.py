"""Which requests with images start in one step of an engine."""

import math
from types import SimpleNamespace

import pytest

from megarl.rollout.engines.messages import Request, Sampling
from megarl.rollout.engines.vllm_engine import CPU_IMAGE_TOKENS, Engine
from megarl.types import Image


@pytest.mark.parametrize(
    ("limit", "tokens", "expected"),
    [(CPU_IMAGE_TOKENS, 64, [12, 24, 30]), (CPU_IMAGE_TOKENS, 1000, [*range(3, 31, 3)]), (math.inf, 64, [30])],
)
def test_on_a_cpu_a_step_encodes_few_images_and_starts_whole_groups(limit, tokens, expected):
    engine = Engine.__new__(Engine)
    engine._images, engine._image_tokens = SimpleNamespace(tokens=lambda image: tokens), limit
    engine._waiting, engine._running, engine._scheduled, engine.update, engine.slots = [], {}, {}, None, 64

    def add(number, request, sampling):
        engine._running[number], engine._scheduled[number] = [], (None, request)

    engine._add = add
    requests = [(i, Request([1], i, images=(Image("", str(i // 3), 1, 1),))) for i in range(30)]
    engine.submit(requests, Sampling(1.0, 1.0, 0, 4), fresh=False)
    started = []
    while engine._waiting:
        assert not engine.begin()
        started.append(len(engine._running))
    assert started == expected
