"""Grade responses as they arrive, with one reward or a weighted sum.

This process extracts answers, compares them exactly and applies the guards. All other work goes to worker processes,
which can be killed, and each distinct answer goes there only once. A worker has a memory cap and a budget of CPU time,
because a verdict must not depend on how busy the machine is.
"""

from __future__ import annotations

import asyncio
import threading
from collections import Counter, OrderedDict
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, TypeVar

from megarl.plugins.loader import ENVIRONMENT
from megarl.plugins.snapshot import Snapshot
from megarl.rewards import Reward, parts_of, reward_named
from megarl.rewards.group import Group
from megarl.rewards.messages import Load, Loaded
from megarl.rewards.process import NoVerdict, SharedBatch, Workers
from megarl.rewards.scoring import Batch, Completion, Limits, Score, Settings, prompt_of
from megarl.rewards.votes import set_votes
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import CORRECTED
from megarl.runtime.messages.terminal import harmful, warn_once
from megarl.types import FEEDBACK, Prompt, RewardStatus, SampleGroup, UserError
from megarl.workers.background import Background
from megarl.workers.parcels import Shared
from megarl.workers.process import Node

CACHED_VERDICTS = 1 << 14
MAX_REFERENCE_CHARACTERS = 4096
CORES_PER_WORKER = 4  # the other cores are for engines, ranks and the thread that calls the workers
MAX_WORKERS = 16
MAX_CACHED_CHARACTERS = 1024  # the longest answer or ground truth whose verdict is cached

T = TypeVar("T")
Question = tuple[str, str]  # (extracted answer, ground truth), which a reward compares
Progress = Callable[[int], object]  # called with the number of responses in the batch that have a verdict


@dataclass(frozen=True)
class Verdict:
    """The verifier's conclusion about one response, the extracted answer, and the step that reached the conclusion."""

    status: RewardStatus
    extracted: str | None
    reason: str
    score: float | None = None  # None where no answer was compared
    parts: dict[str, float] = field(default_factory=dict)  # the score of each part of a sum
    extra: dict[str, Any] = field(default_factory=dict)  # what a user's function has logged
    unset_key: str = ""  # of a failed episode: the config key that would have scored it
    caused_failure: bool = False  # the response has caused the timeout or error, and is to be penalised


def worker_count(cores: int) -> int:
    """Return how many reward workers to run on a machine with this many cores, which it shares with other work."""
    return min(max(cores // CORES_PER_WORKER, 1), MAX_WORKERS)


class RewardPool:
    """Grades responses with one reward, which may be a weighted sum. Any thread may call its methods.

    Use the pool as a context manager, or call `close`. The attribute `checked` counts the calls sent to workers.
    Arguments are as in the config's section `reward`; in particular:

    - `cpu_seconds` is the CPU time for one response. A response that takes more gets the status TIMEOUT.
    - `wall_seconds` limits a call that waits instead of computing. The default is 30 times `cpu_seconds`.
    - `memory_bytes` limits the memory that a worker allocates.
    - `recycle_after` is the number of calls after which a worker is replaced.
    - `settings` is the whole section `reward`, for the judge and the code reward.
    - `nodes` are the other nodes that run workers.
    - `log` is the file for what the workers of the user's functions print.
    - `mask_failures` blames no response for a timeout or an error.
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
        self.checked = 0
        self._correct_term = None if correct_term == "sum" else correct_term
        self._mask_failures = mask_failures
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
        # The LRU cache of verdicts, and the comparisons that workers are running. Keys are (part's name, question).
        self._cache: OrderedDict[tuple[str, Question], Verdict] = OrderedDict()
        self._pending_comparisons: dict[tuple[str, Question], asyncio.Task[Verdict]] = {}
        self._workers: dict[str, Workers] = {}  # by the part's name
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
            self._pending_comparisons = {}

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
        return bool((await self._compare_answer("math", answer, other)).score)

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
        return _unless_restated(self._reward, verdict, prompt)

    def scored(self, score: float) -> Verdict:
        """Return the verdict for a score that an environment gave, with the status that `correct_at` implies."""
        return self._verdict_from_score(Score(float(score)), "the environment's score")

    def _background_loop(self) -> Background:
        """Return the pool's background event loop. If there is none, start one and set up each part's `Workers`."""
        with self._lock:
            if self._background is None:
                self._create_workers()
                self._background = Background("rewards")
            return self._background

    def _create_workers(self) -> None:
        """Create the `Workers` for each part of the reward, with that part's limits. Their processes start later."""
        limits = Limits(
            workers=self.workers,
            all_nodes=True,
            concurrency=self.concurrency,
            cpu_seconds=self.cpu_seconds,
            wall_seconds=self.wall_seconds,
            memory_bytes=self._memory_bytes,
            recycle_after=self.recycle_after,
        )
        for name, part in self._parts.items():
            if name == ENVIRONMENT:
                continue
            load = Load(name, self._settings, self._memory_bytes)
            part_limits = part.limits(limits, self._settings)
            is_custom_function = ":" in name
            python = self._python if is_custom_function else None
            log = self._log if is_custom_function else None
            self._workers[name] = Workers(load, part_limits, self._files, self._nodes, self._say, python, log)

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
        """Grade items of (response text, reference, whether truncated) concurrently; return their verdicts in order.

        Items with the same reference form a group. `on_progress` is called with the number of items graded so far. The
        first exception is raised, and cancels the remaining items.
        """
        group_sizes = Counter(reference for _, reference, _ in items)
        groups = {reference: Group(prompt_of(reference), size) for reference, size in group_sizes.items()}
        tasks = [
            asyncio.create_task(self._grade_response(groups[reference], index, Completion(text, truncated)))
            for index, (text, reference, truncated) in enumerate(items)
        ]
        try:
            await asyncio.sleep(0)  # lets the tasks that need no worker finish
            finished = asyncio.Queue[asyncio.Task[Verdict]]()
            remaining = [task for task in tasks if not task.done() or task.exception()]
            for task in remaining:
                task.add_done_callback(finished.put_nowait)
            for graded_count in range(len(tasks) - len(remaining), len(tasks)):
                if finished.empty():
                    on_progress(graded_count)
                finished_task = await finished.get()
                finished_task.result()  # raises the task's exception, if it has one
            on_progress(len(tasks))
            return [task.result() for task in tasks]
        finally:
            for task in tasks:
                was_running = task.cancel()
                if not was_running and not task.cancelled():
                    task.exception()  # only the first exception is raised; asyncio would log any that nobody retrieves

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
            return self._combine_verdicts(dict(zip(self._parts, verdicts, strict=True)), group.prompt)
        return await self._grade_with_part(next(iter(self._parts)), group, index)

    def _combine_verdicts(self, verdicts: dict[str, Verdict], prompt: Prompt) -> Verdict:
        """Combine one response's verdicts from the parts of a sum into a verdict with their weighted total score.

        If a part has failed (TIMEOUT or ERROR), its failure is the result. A part that abstains is left out of the sum,
        and a part whose answer only repeats the problem scores 0. With reward.correct_term, that part decides whether
        the response is correct; otherwise the total does.
        """
        for name, verdict in verdicts.items():
            if verdict.status.failed:
                is_caused = any(part_verdict.caused_failure for part_verdict in verdicts.values())
                return Verdict(verdict.status, None, f"{name}: {verdict.reason}", caused_failure=is_caused)
        extra = {key: value for verdict in verdicts.values() for key, value in verdict.extra.items()}
        if FEEDBACK in extra:
            extra[FEEDBACK] = "\n".join(
                str(part.extra[FEEDBACK]) for part in verdicts.values() if part.extra.get(FEEDBACK)
            )
        decided = {
            name: _unless_restated(self._parts[name], verdict, prompt)
            for name, verdict in verdicts.items()
            if verdict.status.is_verdict
        }
        part_scores = {name: verdict.score or 0.0 for name, verdict in decided.items()}
        total_score = self._reward.total(part_scores) if part_scores else None
        combined = replace(self._verdict_from_score(Score(total_score, extra=extra)), parts=part_scores)
        if not (part_scores and self._correct_term):
            return combined
        term_verdict = decided.get(self._correct_term, Verdict(RewardStatus.WRONG, None, "no verdict"))
        status = RewardStatus.CORRECT if term_verdict.status is RewardStatus.CORRECT else RewardStatus.WRONG
        return replace(combined, status=status, extracted=term_verdict.extracted)

    async def _grade_with_part(self, name: str, group: Group, index: int) -> Verdict:
        """Return the verdict that the reward part `name` gives the group's response `index`.

        A part without a scorer compares the extracted answer with the ground truth. A scorer runs in a worker: once per
        group if it is batched, or else once per response. A failed call gives a TIMEOUT or ERROR verdict. Only the
        first warning of each scorer is shown.
        """
        reward = self._parts[name]
        completion = group.completions[index]
        if name == ENVIRONMENT:
            return self._verdict_from_score(Score(group.environment_scores.get(index)), "the environment's score")
        if reward.scorer is None:
            return await self._compare_alternatives(name, *reward.alternatives_of(completion.text, group.prompt))
        try:
            if await self._workers[name].is_batched():
                if name not in group.calls:
                    group.calls[name] = asyncio.create_task(self._score_group(name, group))
                group_scores = await asyncio.shield(group.calls[name])
                score = group_scores[index]
            else:
                (score,) = await self._call_worker(name, self._batch(group, [index]))
        except NoVerdict as failure:
            is_shared = name in group.calls and len(group.completions) > 1  # then any response may have caused it
            return self._failed(failure.status, str(failure), failure.may_be_policys and not is_shared)
        if score.mistake:
            harmful(Harmful.REWARD_ARGUMENT, f"reward {name} {score.mistake}", "reward.name", topic=("mistake", name))
        if score.warning:
            warn_once(CORRECTED, f"reward {name} {score.warning}", "reward.name", topic=("reward", name))
        return self._verdict_from_score(score)

    async def _score_group(self, name: str, group: Group) -> dict[int, Score]:
        """Wait for the whole group, and return its scores by response index from one call of batched reward `name`."""
        await group.complete.wait()
        indices = sorted(group.completions)
        scores = await self._call_worker(name, self._batch(group, indices), len(indices))
        return dict(zip(indices, scores, strict=True))

    def _batch(self, group: Group, indices: list[int]) -> SharedBatch:
        batch = Batch(group.prompt, [group.completions[index] for index in indices])
        if self._python:
            batch = batch.without_numpy()
        group.shared_prompt = group.shared_prompt or Shared(batch.prompt)
        return SharedBatch(group.shared_prompt, batch.completions, group.state)

    async def _call_worker(self, name: str, argument: SharedBatch | Question, responses: int = 1) -> list[Score]:
        """Have a worker of the reward part `name` score a batch or a question, and count the call in `checked`.

        Return one score per response. The time limits grow with `responses`. Raises NoVerdict if the call fails.
        """
        self.checked += 1
        return await self._workers[name].call(argument, responses)

    async def _compare_alternatives(self, name: str, answer: str, alternatives: list[list[Question]]) -> Verdict:
        """Return the verdict on an answer that is right if all pairs of one alternative are equal.

        A comparison that fails is the result only if it could have made the answer right.
        """
        verdicts = []
        for pairs in alternatives:
            verdict = min([await self._compare_answer(name, *pair) for pair in pairs], key=_merit)
            verdicts.append(verdict if len(pairs) == 1 else replace(verdict, extracted=answer))
            if verdict.score:
                break
        if not verdicts:
            return replace(self._verdict_from_score(Score(False), "another number of items"), extracted=answer)
        return max(verdicts, key=_merit)

    async def _compare_answer(self, name: str, answer: str, reference: str) -> Verdict:
        """Return the verdict of reward part `name` on an extracted answer, given the ground truth `reference`.

        An empty answer is NO_ANSWER, unless the reward reads whole responses. Otherwise the first of these decides: the
        cache, the exact comparison, the guards (a refusal is a wrong answer), or a worker. Concurrent calls with the
        same answer and ground truth share one worker call.
        """
        reward = self._parts[name]
        key = (name, (answer, reference))
        if not answer and not reward.whole_response:
            return Verdict(RewardStatus.NO_ANSWER, None, "no answer")
        if key in self._cache:
            self._cache.move_to_end(key)
            return self._cache[key]
        if key not in self._pending_comparisons:
            is_correct = reward.fast_verdict(answer, reference)
            if is_correct is not None:
                return self._cache_verdict(key, self._verdict_from_score(Score(is_correct), "exact comparison"))
            if refusal := _guard_refusal(reward, answer, reference):
                return self._cache_verdict(key, self._verdict_from_score(Score(False), f"guard: {refusal}"))
            self._pending_comparisons[key] = asyncio.create_task(self._compare_in_worker(name, (answer, reference)))
        return await asyncio.shield(self._pending_comparisons[key])

    async def _compare_in_worker(self, name: str, question: Question) -> Verdict:
        """Have a worker of reward part `name` compare (answer, ground truth), and return the verdict.

        The comparison is removed from the pending ones, and its verdict is cached unless it is a failure. A timeout
        counts as wrong if the reward's `outweighs` says so, as for an answer much larger than the ground truth.
        """
        try:
            (score,) = await self._call_worker(name, question)
            verdict = self._verdict_from_score(score)
        except NoVerdict as failure:
            verdict = self._failed(failure.status, str(failure), failure.may_be_policys)
            if failure.status is RewardStatus.TIMEOUT and self._parts[name].outweighs(*question):
                verdict = self._verdict_from_score(Score(False), f"{failure}, and much more than the ground truth")
        finally:
            del self._pending_comparisons[name, question]
        return self._cache_verdict((name, question), verdict)

    def _cache_verdict(self, key: tuple[str, Question], verdict: Verdict) -> Verdict:
        """Put the verdict for (part's name, (answer, ground truth)) in the LRU cache, and return it.

        The answer is recorded in the verdict as `extracted`, unless the reward reads whole responses. Failures,
        abstentions, and verdicts on texts longer than MAX_CACHED_CHARACTERS are returned but not cached.
        """
        name, question = key
        answer, _ = question
        if not self._parts[name].whole_response:
            verdict = replace(verdict, extracted=answer)
        if verdict.status.is_verdict and max(map(len, question)) <= MAX_CACHED_CHARACTERS:
            self._cache[key] = verdict
            if len(self._cache) > CACHED_VERDICTS:
                self._cache.popitem(last=False)
        return verdict

    def _failed(self, status: RewardStatus, reason: str, is_caused: bool) -> Verdict:
        """Return the verdict on a response whose grading has failed. `is_caused`: by that response."""
        return Verdict(status, None, reason, caused_failure=is_caused and not self._mask_failures)

    def _verdict_from_score(self, score: Score, reason: str = "checked") -> Verdict:
        """Convert a score to a verdict, whose status is CORRECT if the score is True or a number >= `correct_at`.

        Other scores are WRONG. Without `correct_at`, the status is SCORED instead. A score without a value gives ERROR
        if it has an error message, or else ABSTAINED.
        """
        if score.value is None:
            if score.error:
                return replace(self._failed(RewardStatus.ERROR, score.error, score.caused_failure), extra=score.extra)
            return Verdict(RewardStatus.ABSTAINED, None, "no verdict", extra=score.extra)
        if self.correct_at is None:
            return Verdict(RewardStatus.SCORED, None, reason, float(score.value), extra=score.extra)
        is_correct = score.value if isinstance(score.value, bool) else score.value >= self.correct_at
        status = RewardStatus.CORRECT if is_correct else RewardStatus.WRONG
        return Verdict(status, None, reason, float(score.value), extra=score.extra)


def _merit(verdict: Verdict) -> tuple[bool, bool, bool]:
    """Order verdicts from no answer, over wrong and failed, to right."""
    return bool(verdict.score), verdict.status.failed, verdict.status is not RewardStatus.NO_ANSWER


def _guard_refusal(reward: Reward, answer: str, reference: str) -> str | None:
    """Return why this answer or ground truth must not be sent to a worker, or None if both may be sent."""
    refusal = reward.guard(answer)
    if refusal is not None:
        return refusal
    if len(reference) > MAX_REFERENCE_CHARACTERS and not reward.whole_response:
        return "the ground truth is too long to compare with"
    if refusal := reward.guard(reference):
        return f"of the ground truth: {refusal}"
    return None


def _unless_restated(reward: Reward, verdict: Verdict, prompt: Prompt) -> Verdict:
    """Return the verdict, changed to a score of 0 (and CORRECT to WRONG) if its answer only repeats the problem."""
    if not verdict.score or not verdict.extracted:
        return verdict
    if not reward.repeats(verdict.extracted, prompt):
        return verdict
    status = RewardStatus.WRONG if verdict.status is RewardStatus.CORRECT else verdict.status
    return Verdict(status, verdict.extracted, "the problem itself", 0.0)
