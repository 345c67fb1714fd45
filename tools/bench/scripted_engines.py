"""Engines that sleep instead of computing, for cluster.py. Their message loop and their rules of weight sync are real.

The rates are those of Qwen3-8B in bf16 on one H100; docs/results/cluster.md gives their sources.
"""

from __future__ import annotations

import ctypes
import heapq
import multiprocessing
import random
import socket
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any

import numpy as np

from megarl.rollout.engines import worker
from megarl.rollout.engines.messages import FIRST, Request, Response, Sampling, Start
from megarl.rollout.engines.usage import Usage
from megarl.rollout.engines.vllm_engine import Engine
from megarl.runtime.distributed.rank import end_with_parent

DECODE_SECONDS = 9.6e-3  # of a decode step, however few its sequences
CACHED_TOKEN_SECONDS = 147_456 / (0.6 * 3.35e12)  # for each token in its KV cache
PREFILL_RATE = 3 * 5762  # tokens a second
MEDIAN_SHARE, PROMPT_SIGMA, RESPONSE_SIGMA = 0.18, 0.7, 0.45  # of lengths: log-normal, and cut at the limit
SLICE_SECONDS = 0.25  # of decode steps that are slept at once, at most


class Timeline(ctypes.Structure):
    """What the engines have done, in shared memory. Times are time.monotonic()'s; the last place is the probes'."""

    _fields_ = (
        ("began", ctypes.c_double * 1024),  # by step: when its first response began
        ("finished", ctypes.c_double * 1024),  # and when its last one ended
        ("paused", ctypes.c_double),  # when the last engine was ready for a sync
        ("decoding", ctypes.c_double),  # this and the rest: sums over the engines
        ("prefilling", ctypes.c_double),
        ("tokens", ctypes.c_double),
    )


@dataclass(frozen=True)
class Script:
    text: np.ndarray  # i32, from which responses are cut
    endings: tuple[np.ndarray, np.ndarray]  # with a wrong answer, and with the right one
    speed: float  # of the GPUs, over an H100's
    timeline: Any


class ScriptedEngine(Engine):
    def __init__(self, script: Script, slots: int) -> None:
        self._script, self.slots, self.busy, self._usage = script, slots, 0.0, Usage()
        self.version, self.update, self._images = None, None, None
        self._asleep, self._waiting, self._running = set(), [], {}
        self._steps = self._cached = self._prefill = 0  # decode steps so far; tokens in the cache, and yet to prefill
        self._ends: list[tuple[int, int]] = []  # a heap: at which decode step each response ends, and its number
        self._plans: dict[int, tuple[int, Request, np.ndarray]] = {}  # its first decode step, and its tokens

    def settle(self) -> None:
        self._script.timeline.paused = time.monotonic()

    def call_workers(self, method: str, arguments: list[Any] | None = None) -> list[Any]:
        return []

    def submit(self, requests: list[tuple[int, Request]], sampling: Sampling, fresh: bool = True) -> None:
        super().submit(requests, sampling, fresh=False)

    def abort(self, numbers: set[int]) -> None:
        raise EOFError("only the end of a run aborts requests")

    def finish_update(self, update: int, version: int) -> None:
        for number, changes in self._running.items():
            changes.append((self._tokens(number), version))
        self.version, self.update, self._prefill = version, None, self._cached

    def step(self) -> list[tuple[int, Response]]:
        """Prefill, or run decode steps until a response ends."""
        timeline, count = self._script.timeline, 0
        if self._prefill:
            seconds = self._sleep((tokens := min(self._prefill, PREFILL_RATE * SLICE_SECONDS)) / PREFILL_RATE)
            self._prefill -= int(tokens)
        else:
            each = DECODE_SECONDS + self._cached * CACHED_TOKEN_SECONDS
            count = min(self._ends[0][0] - self._steps, max(int(SLICE_SECONDS / each), 1))
            seconds = self._sleep(count * each)
        self._steps, self._cached = self._steps + count, self._cached + count * len(self._running)
        with _counting:
            timeline.tokens += count * len(self._running)
            timeline.decoding += seconds * bool(count)
            timeline.prefilling += seconds * (not count)
        self.busy += seconds
        self._usage.seconds += seconds
        finished = []
        while self._ends and self._ends[0][0] <= self._steps:
            number = heapq.heappop(self._ends)[1]
            finished.append((number, self._finish(number)))
        return finished

    def _sleep(self, seconds: float) -> float:
        began = time.monotonic()
        time.sleep(seconds / self._script.speed)
        return time.monotonic() - began

    def _add(self, number: int, request: Request, sampling: Sampling) -> None:
        script, of_prompt, own = (
            self._script,
            random.Random(hash(tuple(request.prompt_ids))),
            random.Random(request.seed),
        )
        share = MEDIAN_SHARE * of_prompt.lognormvariate(0, PROMPT_SIGMA) * own.lognormvariate(0, RESPONSE_SIGMA)
        length = sampling.max_tokens if request.due == FIRST else int(share * sampling.max_tokens)
        ending, first = script.endings[own.random() < of_prompt.random()], own.randrange(len(script.text) // 2)
        tokens = np.concatenate([script.text[first : first + length], ending])[: sampling.max_tokens]
        if all(other.prompt_ids != request.prompt_ids for _, other, _ in self._plans.values()):
            self._prefill += len(request.prompt_ids)
        assert self.version is not None
        self._running[number], self._plans[number] = [(0, self.version)], (self._steps, request, tokens)
        self._cached += len(request.prompt_ids)
        heapq.heappush(self._ends, (self._steps + len(tokens), number))
        script.timeline.began[request.due] = script.timeline.began[request.due] or time.monotonic()

    def _tokens(self, number: int) -> int:
        return self._steps - self._plans[number][0]

    def _finish(self, number: int) -> Response:
        _, request, tokens = self._plans.pop(number)
        versions = np.empty(len(tokens), np.int32)
        for first, version in self._running.pop(number):
            versions[first:] = version
        self._cached -= len(request.prompt_ids) + len(tokens)
        self._script.timeline.finished[request.due] = time.monotonic()
        reason = "stop" if tokens[-1] == self._script.endings[0][-1] else "length"
        return Response(tokens, np.full(len(tokens), -0.5, np.float32), reason, versions)


class ScriptedWorker(worker.Worker):
    def __init__(self, connection: Connection, script: Script) -> None:
        super().__init__(connection)
        self._script = script

    def _start(self, start: Start) -> None:
        self._engine = ScriptedEngine(self._script, start.options["max_num_seqs"])

    def work(self) -> None:
        with suppress(EOFError, ConnectionError):
            super().work()


_counting = threading.Lock()


def start_engines(count: int, script: Script) -> list[socket.socket]:
    """Fork a process with a thread for each engine; return the connections to them."""
    pairs = [socket.socketpair() for _ in range(count)]

    def serve() -> None:
        end_with_parent()
        worker.give_back = lambda above: None
        for ours, theirs in pairs:
            ours.close()
            threading.Thread(target=ScriptedWorker(Connection(theirs.detach()), script).work).start()

    multiprocessing.get_context("fork").Process(target=serve, daemon=True).start()
    for _, theirs in pairs:
        theirs.close()
    return [ours for ours, _ in pairs]
