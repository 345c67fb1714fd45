"""A quick model of vLLM's scheduler: first come first served, the newest is preempted, and an LRU prefix cache.

It skips from event to event. vllm_model.py has the real scheduler behind the same methods.
"""

import heapq
from collections import Counter, OrderedDict, deque
from dataclasses import dataclass, field

from megarl.planner.drafts import Drafter, Schedule
from megarl.planner.engine_rates import EngineRates
from megarl.rollout.engines.usage import Usage
from megarl.rollout.engines.vllm_engine import FULL_CACHE

BLOCK = 16
# Seconds of vLLM's Python in a step, and for each of its sequences: about a quarter of what a loaded 2 GHz core took.
HOST_STEP, HOST_SEQUENCE = 1.5e-3, 20e-6


@dataclass(frozen=True)
class Decoding:
    """How an engine decodes. Async scheduling lets the host prepare a step while the GPU runs the one before."""

    async_scheduling: bool = True
    drafter: Drafter | None = None  # every sequence has its mean acceptance
    schedule: Schedule = field(default_factory=list)

    def with_host(self, gpu_seconds: float, sequences: int) -> float:
        host = HOST_STEP + sequences * HOST_SEQUENCE
        return max(gpu_seconds, host) if self.async_scheduling else gpu_seconds + host

    def token_seconds(self, rates: EngineRates, sequences: int, cached: float, prefill: int) -> float:
        """Return the time in which each sequence gains one token. No drafts are counted beside a prefill."""
        if prefill or not self.drafter:
            return self.with_host(rates.step(sequences + prefill, cached), sequences)
        drafts = next(drafts for _, most, drafts in self.schedule if sequences <= most)
        step = self.drafter.step_seconds(rates, sequences, cached, drafts)
        return self.with_host(step, sequences) / self.drafter.tokens(drafts)


@dataclass(eq=False)
class Job:
    """A request. Its first `shared` tokens are those of `prompt`, and the rest those of its response or episode."""

    number: int
    prompt: int
    owner: int
    shared: int
    context: int  # tokens so far; while it runs, at the step `since`
    end: int  # tokens when it is finished
    since: int = -1


class EngineModel:
    """Call `schedule`, let `seconds(steps)` pass for as many steps as it allows or fewer, and call `advance`."""

    def __init__(self, rates: EngineRates, slots: int, decoding: Decoding | None = None) -> None:
        self.rates, self.slots, self.usage, self._decoding = rates, slots, Usage(), decoding or Decoding()
        self.prefill = 0  # tokens of the scheduled step
        self.running: dict[int, Job] = {}
        self._waiting = deque[Job]()
        self._ends: list[tuple[int, int]] = []  # a heap of (step, number); preemption leaves outdated ones
        self._users, self._free = Counter[int](), OrderedDict[int, int]()  # of prompts; prompt or owner -> tokens
        self._step = self._used = self._read = self._evictable = 0
        self._attention = 0.0

    def __bool__(self) -> bool:
        return bool(self.running or self._waiting)

    def add(self, job: Job) -> None:
        self._waiting.append(job)

    def tokens_of(self, job: Job) -> int:
        return job.context + (self._step - job.since) * (job.number in self.running)

    def reset_cache(self) -> None:
        while self.running:
            self._preempt()
        self._free.clear()
        self._evictable = 0

    def schedule(self) -> int:
        """Return the number of steps until the batch changes by itself."""
        self.prefill, self._attention = 0, 0.0
        while self._room < len(self.running):
            self._preempt()
            self.usage.preemptions += 1
        while self._waiting and len(self.running) < self.slots:
            job = self._waiting[0]
            if job.context - job.shared * bool(self._users[job.prompt]) + BLOCK + len(self.running) > self._room:
                break
            self._start(self._waiting.popleft())
        self.usage.is_full = bool(self._waiting) and self._used >= FULL_CACHE * self.rates.cache_tokens
        return 1 if self.prefill else max(min(self._ends[0][0] - self._step, self._room // len(self.running)), 1)

    def seconds(self, steps: int) -> float:
        each = self._decoding.token_seconds(self.rates, len(self.running), self.mean_read(steps), self.prefill)
        return steps * each + self._attention

    def mean_read(self, steps: int) -> float:
        """Return the cached tokens that one of these steps reads."""
        return self._read + len(self.running) * (steps - 1) / 2

    def advance(self, steps: int) -> list[Job]:
        """Return the jobs that these steps finish."""
        grown, finished = steps * len(self.running), []
        self._step, self._used, self._read = self._step + steps, self._used + grown, self._read + grown
        self._evict()
        while self._ends and self._ends[0][0] <= self._step:
            job = self.running.get(heapq.heappop(self._ends)[1])
            if job and self.tokens_of(job) == job.end:
                self.stop(job)
                finished.append(job)
        self.usage.is_full &= self._used >= FULL_CACHE * self.rates.cache_tokens
        return finished

    @property
    def _room(self) -> int:
        return self.rates.cache_tokens - self._used - BLOCK // 2 * len(self.running)

    def _start(self, job: Job) -> None:
        of_prompt, own, is_shared = self._free.pop(job.prompt, 0), self._free.pop(job.owner, 0), self._users[job.prompt]
        self._evictable -= of_prompt + own
        cached = job.shared + own if is_shared or of_prompt == job.shared else of_prompt
        cached = min(cached, job.context - 1) // BLOCK * BLOCK
        if job.since < 0:
            self.usage.prompt_tokens += job.context
            self.usage.cached_tokens += cached
        self.prefill += job.context - cached - 1
        self._attention += self.rates.attention(cached, job.context)
        self._used += job.context - job.shared * bool(is_shared)
        self._read += job.context
        self._users[job.prompt] += 1
        self.running[job.number], job.since = job, self._step
        heapq.heappush(self._ends, (self._step + job.end - job.context, job.number))
        self._evict()

    def stop(self, job: Job) -> None:
        job.context = self.tokens_of(job)
        del self.running[job.number]
        self._users[job.prompt] -= 1
        freed = {job.owner: job.context - job.shared} | ({} if self._users[job.prompt] else {job.prompt: job.shared})
        self._read -= job.context
        for key, tokens in freed.items():
            self._used -= tokens
            self._evictable += tokens - self._free.pop(key, 0)
            self._free[key] = tokens

    def _preempt(self) -> None:
        self.stop(job := next(reversed(self.running.values())))
        self._waiting.appendleft(job)

    def _evict(self) -> None:
        while self._free and (excess := self._evictable - self._room) > 0:
            key, tokens = next(iter(self._free.items()))
            self._evictable -= min(tokens, excess)
            if tokens > excess:
                self._free[key] -= excess
            else:
                del self._free[key]
