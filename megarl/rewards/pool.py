"""Grade responses as they arrive, with one reward or a weighted sum.

Each term of the reward has a grader, whose slow work goes to worker processes that can be killed. A worker has a memory
cap and a budget of CPU time, because a verdict must not depend on how busy the machine is.
"""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future, wait
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

from megarl.plugins.loader import ENVIRONMENT
from megarl.plugins.snapshot import Snapshot
from megarl.rewards import Reward, parts_of, reward_named
from megarl.rewards.answer_grader import AnswerGrader
from megarl.rewards.group import Group
from megarl.rewards.messages import Load, Loaded
from megarl.rewards.process import Workers
from megarl.rewards.scorer_grader import ScorerGrader
from megarl.rewards.scoring import Completion, Limits, Score, Settings, prompt_of
from megarl.rewards.verdicts import Verdict, WeightedSum, unless_restated, verdict_of
from megarl.rewards.votes import set_votes
from megarl.types import Prompt, RewardStatus, SampleGroup, UserError
from megarl.workers.background import Background
from megarl.workers.process import Node
from megarl.workers.services.policy import WAIT_MINUTES

CORES_PER_WORKER = 4  # the other cores are for engines, ranks and the thread that calls the workers
MAX_WORKERS = 16

T = TypeVar("T")
Progress = Callable[[int], object]  # called with the number of responses in the batch that have a verdict


def worker_count(cores: int) -> int:
    """Return how many reward workers to run on a machine with this many cores, which it shares with other work."""
    return min(max(cores // CORES_PER_WORKER, 1), MAX_WORKERS)


class RewardPool:
    """Grades responses with one reward, which may be a weighted sum. Any thread may call its methods.

    Use the pool as a context manager, or call `close`.
    Arguments are as in the config's section `reward`; in particular:

    - `cpu_seconds` is the CPU time for one response. A response that takes more gets the status TIMEOUT.
    - `wall_seconds` limits a call that waits instead of computing. The default is 30 times `cpu_seconds`.
    - `memory_bytes` limits the memory that a worker allocates.
    - `recycle_after` is the number of calls after which a worker is replaced.
    - `settings` is the whole section `reward`, for the judge and the code reward.
    - `nodes` are the other nodes that run workers.
    - `log` is the file for what the workers of the user's functions print.
    - `mask_failures` blames no training response for a timeout or an error.
    - `wait_minutes` is how long an evaluation waits for a server that the user's function calls.
    """

    def __init__(
        self,
        workers: int = 1,
        cpu_seconds: float = 2.0,
        memory_bytes: int = 2 << 30,
        recycle_after: int = 2000,
        wall_seconds: float | None = None,
        reward: str = "math",
        lenient: bool = False,
        correct_at: float | None = 1.0,
        grade_truncated: bool = False,
        *,
        concurrency: int = 256,
        settings: Settings | None = None,
        nodes: Sequence[Node] = (),
        say: Callable[[str], object] = print,
        correct_term: str | None = None,
        python: str | None = None,
        log: Path | None = None,
        mask_failures: bool = False,
        wait_minutes: float = WAIT_MINUTES,
    ) -> None:
        """Check and store the settings. No thread or worker starts before the pool's first use."""
        if min(workers, recycle_after, concurrency) < 1 or cpu_seconds <= 0:
            raise UserError("reward: workers, recycle_after, concurrency and cpu_seconds must be positive")
        self.workers = workers
        self.recycle_after = recycle_after
        self.concurrency = concurrency
        self.cpu_seconds = cpu_seconds
        self.wall_seconds = wall_seconds or 30 * cpu_seconds
        self.correct_at = correct_at
        self.grade_truncated = grade_truncated or reward_named(reward).grades_truncated
        self._correct_term = None if correct_term == "sum" else correct_term
        self._mask_failures = mask_failures
        self._wait_minutes = wait_minutes
        self._python = python
        self._log = log
        self._name = reward
        self._reward = reward_named(reward, lenient)
        self._parts = parts_of(reward, lenient)  # by name: the terms of a sum, or the only reward
        self._memory_bytes = memory_bytes
        self._settings = settings or {}
        self._nodes = nodes
        self._say = say
        self._files = Snapshot(self._parts)
        self._sum = WeightedSum(self._reward, self._parts, correct_at, self._correct_term)
        self._workers: dict[str, Workers] = {}  # by the part's name, like the graders
        self._graders: dict[str, AnswerGrader | ScorerGrader] = {}
        self._background: Background | None = None
        self._blocking_calls: set[Future[Any]] = set()  # the calls of `grade` and `check` in progress
        self._lock = threading.RLock()

    def __enter__(self) -> RewardPool:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Wait for other threads' calls of `grade`, and then end all workers. Using the pool again starts new ones."""
        with self._lock:
            wait(self._blocking_calls.copy())
            if self._background:
                self._background.close()
            self._background = None

    @property
    def checked(self) -> int:
        """The number of calls that were sent to the latest workers."""
        return sum(workers.call_count for workers in self._workers.values())

    @property
    def has_environment_term(self) -> bool:
        """Whether an environment's score is a term of the reward. Otherwise it replaces the reward."""
        return ENVIRONMENT in self._parts

    def check(self) -> None:
        """Start a worker for each part of the reward, and wait for them. Raises UserError if a part is unusable."""

        async def wait_for_workers() -> None:
            await asyncio.gather(*(workers.ready() for workers in self._workers.values()))

        self._run_blocking(wait_for_workers())

    @property
    def loaded(self) -> dict[str, Loaded]:
        """What the workers of each part have said of it; after `check`, of all parts."""
        return {name: workers.loaded for name, workers in self._workers.items() if workers.loaded}

    def submit(self, group: Group, index: int, completion: Completion) -> Future[Verdict]:
        """Start grading the group's response `index` in the background, and return the future of its verdict.

        An answer that only repeats the problem gets a score of 0.
        """

        async def grade_response() -> Verdict:
            verdict = await self._grade_response(group, index, completion)
            return self.unless_restated(verdict, group.prompt)

        return self._background_loop().start(grade_response())

    def skip(self, group: Group, index: int) -> None:
        """Tell batched rewards not to wait for the group's response `index`, whose verdict comes from elsewhere."""
        self._background_loop().loop.call_soon_threadsafe(group.add, index, None)

    def count_votes(self, groups: Sequence[SampleGroup]) -> Future[None]:
        """Start setting `vote` in the groups of an evaluation, if the math reward decides what is correct."""

        async def count_all() -> None:
            if self.correct_at is not None and (self._correct_term or self._name) == "math":
                await asyncio.gather(*(set_votes(group.samples, self._are_equal) for group in groups))

        return self._background_loop().start(count_all())

    async def _are_equal(self, answer: str, other: str) -> bool:
        grader = self._graders["math"]
        assert isinstance(grader, AnswerGrader)
        return bool((await grader.compare(answer, other)).score)

    def reference(self, prompt: Prompt) -> str:
        """Return the `reference` text that `grade` needs for this problem: its ground truth, as the reward reads it."""
        return self._reward.reference(prompt)

    def grade(self, items: Sequence[tuple[str, str, bool]], on_progress: Progress | None = None) -> list[Verdict]:
        """Grade items of (response text, reference, whether truncated), and block until all verdicts are in.

        The verdicts are returned in the order of the items. A reference is a problem's ground truth, or the text that
        the method `reference` returns. Items with the same reference form a group. `on_progress` is called with the
        number of items graded so far.
        """
        return self._run_blocking(self._grade_items(items, on_progress or (lambda done: None)))

    def unless_restated(self, verdict: Verdict, prompt: Prompt) -> Verdict:
        """Return the verdict, changed to a score of 0 (and CORRECT to WRONG) if its answer only repeats the problem."""
        return unless_restated(self._reward, verdict, prompt)

    def scored(self, score: float) -> Verdict:
        """Return the verdict for a score that an environment gave, with the status that `correct_at` implies."""
        return verdict_of(Score(float(score)), self.correct_at, "the environment's score")

    def _background_loop(self) -> Background:
        """Return the pool's background event loop. If there is none, start one and set up each part's grader."""
        with self._lock:
            if self._background is None:
                for name, part in self._parts.items():
                    if name != ENVIRONMENT:
                        self._add_grader(name, part)
                self._background = Background("rewards")
            return self._background

    def _add_grader(self, name: str, part: Reward) -> None:
        """Create the grader of a part of the reward, and its `Workers`. Their processes start later."""
        limits = Limits(
            workers=self.workers,
            all_nodes=True,
            concurrency=self.concurrency,
            cpu_seconds=self.cpu_seconds,
            wall_seconds=self.wall_seconds,
            memory_bytes=self._memory_bytes,
            recycle_after=self.recycle_after,
        )
        load = Load(name, self._settings, self._memory_bytes)
        is_custom_function = ":" in name
        python = self._python if is_custom_function else None
        log = self._log if is_custom_function else None
        workers = Workers(load, part.limits(limits, self._settings), self._files, self._nodes, self._say, python, log)
        self._workers[name] = workers
        if part.scorer:
            self._graders[name] = ScorerGrader(name, workers, self.correct_at, not self._python, self._wait_minutes)
        else:
            self._graders[name] = AnswerGrader(part, workers, self.correct_at)

    def _run_blocking(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the pool's event loop, block until it is done, and return its result.

        `close` waits for the coroutine. If this call is interrupted, the coroutine is cancelled.
        """
        with self._lock:
            future = self._background_loop().start(coroutine)
            self._blocking_calls.add(future)
        try:
            return future.result()
        except BaseException:
            future.cancel()
            raise
        finally:
            self._blocking_calls.discard(future)

    async def _grade_items(self, items: Sequence[tuple[str, str, bool]], on_progress: Progress) -> list[Verdict]:
        """Grade the items of `grade` concurrently. The first exception is raised, and cancels the remaining items."""
        group_sizes = Counter(reference for _, reference, _ in items)
        groups = {reference: Group(prompt_of(reference), size) for reference, size in group_sizes.items()}
        tasks = [
            asyncio.create_task(self._grade_response(groups[reference], index, Completion(text, truncated)))
            for index, (text, reference, truncated) in enumerate(items)
        ]
        return await _results_in_order(tasks, on_progress)

    async def _grade_response(self, group: Group, index: int, completion: Completion) -> Verdict:
        """Add a response to its group, grade it with every part of the reward, and return the combined verdict.

        Unless `grade_truncated` is set, a truncated or empty response gets TRUNCATED or NO_ANSWER without grading,
        except if its environment has scored it.
        """
        group.add(index, completion)
        if not self.grade_truncated and index not in group.environment_scores:
            if completion.truncated:
                return Verdict(RewardStatus.TRUNCATED, None, "truncated")
            if not completion.text:
                return Verdict(RewardStatus.NO_ANSWER, None, "no answer")
        if self._reward.weights:
            verdicts = await asyncio.gather(*(self._grade_with_part(name, group, index) for name in self._parts))
            verdict = self._sum.combined(
                dict(zip(self._parts, verdicts, strict=True)), group.prompt, completion.truncated
            )
        else:
            verdict = await self._grade_with_part(next(iter(self._parts)), group, index)
        if verdict.caused_failure and self._mask_failures and not group.is_evaluation:
            return replace(verdict, caused_failure=False)
        return verdict

    async def _grade_with_part(self, name: str, group: Group, index: int) -> Verdict:
        if name == ENVIRONMENT:
            return verdict_of(Score(group.environment_scores.get(index)), self.correct_at, "the environment's score")
        return await self._graders[name].grade(group, index)


async def _results_in_order(tasks: Sequence[asyncio.Task[T]], on_progress: Progress) -> list[T]:
    """Wait for the tasks, and call `on_progress` with the number of finished ones before each wait and at the end.

    The first exception is raised, and cancels the other tasks.
    """
    try:
        await asyncio.sleep(0)  # lets the tasks that need no worker finish
        finished = asyncio.Queue[asyncio.Task[T]]()
        remaining = [task for task in tasks if not task.done() or task.exception()]
        for task in remaining:
            task.add_done_callback(finished.put_nowait)
        for finished_count in range(len(tasks) - len(remaining), len(tasks)):
            if finished.empty():
                on_progress(finished_count)
            finished_task = await finished.get()
            finished_task.result()  # raises the task's exception, if it has one
        on_progress(len(tasks))
        return [task.result() for task in tasks]
    finally:
        _abandon(tasks)


def _abandon(tasks: Sequence[asyncio.Task[T]]) -> None:
    """Cancel the running tasks, and retrieve the others' exceptions, which asyncio would otherwise log."""
    for task in tasks:
        was_running = task.cancel()
        if not was_running and not task.cancelled():
            task.exception()
