"""Engines that sleep instead of computing, for cluster.py. Their message loop and their rules of weight sync are real.

Their scheduler and KV cache are those of simulation/engine_model.py.
The rates are those of Qwen3-8B in bf16 on one H100; docs/results/cluster.md gives their sources.
"""

import ctypes
import multiprocessing
import random
import socket
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from types import SimpleNamespace
from typing import Any

import numpy as np
from simulation.engine_model import EngineModel, Job

from megarl.planner.engine_rates import EngineRates
from megarl.rollout.engines import worker
from megarl.rollout.engines.messages import NO_STEP, Request, Response, Sampling, Start
from megarl.rollout.engines.usage import Usage
from megarl.rollout.engines.vllm_engine import Engine
from megarl.runtime.distributed.rank import end_with_parent

RATES = EngineRates(
    cache_tokens=380_000,
    launches=0.0,
    dense=9.6e-3,
    experts=0.0,
    routed=0.0,
    computed_token=1 / (3 * 5762),
    cached_token=147_456 / (0.6 * 3.35e12),
    attended_pair=0.0,
)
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
        self._script, self.slots, self.busy, self._model = script, slots, 0.0, EngineModel(RATES, slots)
        self.version, self.update, self._images = None, None, None
        self._asleep, self._waiting, self._running = set(), [], {}
        self._core = SimpleNamespace(batch_queue=None)  # no batch is ever in flight
        self._plans: dict[int, tuple[Job, Request, np.ndarray]] = {}  # with the tokens of each response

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
        self.version, self.update = version, None
        self._model.reset_cache()

    def take_usage(self) -> Usage:
        usage, self._model.usage = self._model.usage, self._model.usage.continued()
        return usage

    def step(self) -> list[tuple[int, Response]]:
        """Prefill, or run decode steps until a response ends."""
        timeline, model = self._script.timeline, self._model
        count = min(model.schedule(), max(int(SLICE_SECONDS / model.seconds(1)), 1))
        seconds = self._sleep(model.seconds(count))
        with _counting:
            timeline.tokens += count * len(model.running)
            timeline.decoding += seconds * (not model.prefill)
            timeline.prefilling += seconds * bool(model.prefill)
        self.busy += seconds
        model.usage.seconds += seconds
        return [(job.number, self._finish(job.number)) for job in model.advance(count)]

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
        length = sampling.max_tokens if request.step == NO_STEP else int(share * sampling.max_tokens)
        ending, first = script.endings[own.random() < of_prompt.random()], own.randrange(len(script.text) // 2)
        tokens = np.concatenate([script.text[first : first + length], ending])[: sampling.max_tokens]
        prompt = len(request.prompt_ids)
        self._model.add(
            job := Job(number, hash(tuple(request.prompt_ids)), number, prompt, prompt, prompt + len(tokens))
        )
        assert self.version is not None
        self._running[number], self._plans[number] = [(0, self.version)], (job, request, tokens)
        script.timeline.began[request.step] = script.timeline.began[request.step] or time.monotonic()

    def _tokens(self, number: int) -> int:
        return self._model.tokens_of(job := self._plans[number][0]) - job.shared

    def _finish(self, number: int) -> Response:
        _, request, tokens = self._plans.pop(number)
        versions = np.empty(len(tokens), np.int32)
        for first, version in self._running.pop(number):
            versions[first:] = version
        self._script.timeline.finished[request.step] = time.monotonic()
        reason = "stop" if tokens[-1] == self._script.endings[0][-1] else "length"
        return Response(tokens, np.full(len(tokens), -0.5, np.float32), reason, versions)


class ScriptedWorker(worker.Worker):
    def __init__(self, connection: Connection, script: Script) -> None:
        super().__init__(connection)
        self._script = script

    def _start(self, start: Start) -> list[int]:
        self._engine = ScriptedEngine(self._script, start.options["max_num_seqs"])
        return [RATES.cache_tokens]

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
