"""Grade responses; checks that need a computer algebra system run in processes that can be killed.

The caller's process does extraction, exact comparison and guards. All other answers go to workers, each distinct answer
once. A worker has a memory cap and a budget of CPU time per answer, not of wall time: a verdict must not depend on how
busy the machine is.
"""

from __future__ import annotations

import select
import threading
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from megarl.plugins.loader import terms
from megarl.plugins.snapshot import Snapshot
from megarl.rewards import reward_named
from megarl.rewards.process import Question, WorkerLost, WorkerProcess
from megarl.types import Prompt, RewardStatus, UserError

POLL_SECONDS = 0.02
STARTS = 3  # failed starts in a row after which the installation is at fault
ATTEMPTS = 2  # at a question whose workers die or get stuck
CACHED_VERDICTS = 1 << 14
MAX_REFERENCE_CHARACTERS = 4096
CORES_PER_WORKER = 4  # the other cores are for engines, ranks and the thread that asks the workers
MOST_WORKERS = 16
MAX_CACHED_CHARACTERS = 1024  # longest answer or reference whose verdict is cached

Progress = Callable[[int], object]  # called with the number of responses in the batch that have a verdict


@dataclass(frozen=True)
class Verdict:
    """The verifier's conclusion about one response, the extracted answer, and the step that reached the conclusion."""

    status: RewardStatus
    extracted: str | None
    reason: str
    score: float | None = None  # None where no answer was compared
    parts: dict[str, float] = field(default_factory=dict)  # the score of each part of a sum


def worker_count(cores: int) -> int:
    """Return the number of workers for a pool that shares the machine with other work."""
    return min(max(cores // CORES_PER_WORKER, 1), MOST_WORKERS)


def _ignore(question: Question, verdict: Verdict) -> None:
    pass


class RewardPool:
    """Grade responses with one reward. Use as a context manager, or call `close`. Concurrent calls take turns.

    cpu_seconds: CPU time for one answer; more is TIMEOUT. wall_seconds: limit for a worker that makes no progress
    without using CPU (default 30 times the CPU budget). memory_bytes: address space of a worker. recycle_after:
    answers a worker checks before a fresh one replaces it. The others are as in the config's section `reward`.
    `checked` counts the answers that workers were given.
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
        correct_at: float = 1.0,
        grade_truncated: bool = False,
    ) -> None:
        if min(workers, recycle_after) < 1 or cpu_seconds <= 0:
            raise UserError("reward: workers, recycle_after and cpu_seconds must be positive")
        self.workers, self.recycle_after = workers, recycle_after
        self.cpu_seconds, self.wall_seconds = cpu_seconds, wall_seconds or 30 * cpu_seconds
        self.checked = 0
        self._reward, self.correct_at, self.grade_truncated = reward_named(reward, lenient), correct_at, grade_truncated
        self._files = Snapshot(terms(reward))
        self._worker_arguments = [reward, "lenient" if lenient else "strict", str(cpu_seconds), str(memory_bytes)]
        self._worker_arguments += [self._files.path]
        self._staff: list[WorkerProcess] = []
        self._cache: OrderedDict[Question, Verdict] = OrderedDict()
        self._lock = threading.RLock()

    def __enter__(self) -> RewardPool:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """End all workers, once a batch that another thread is grading is done. A later `grade` starts new ones."""
        with self._lock:
            while self._staff:
                self._staff.pop().kill()

    def check(self) -> None:
        """Start a worker and wait until it is ready. Raises UserError if the reward can't be used."""
        with self._lock:
            try:
                self._check([], starting=True)
            except BaseException:
                self.close()
                raise

    def reference(self, prompt: Prompt) -> str:
        """Return the `reference` that `grade` needs for a problem."""
        return self._reward.reference(prompt)

    def grade(self, items: Sequence[tuple[str, str, bool]], on_progress: Progress | None = None) -> list[Verdict]:
        """Return one verdict per (response text, `reference` of its problem, truncated), in order."""
        with self._lock:
            decided: dict[int, Verdict] = {}
            undecided: dict[Question, list[int]] = {}

            def decide(question: Question, verdict: Verdict) -> None:
                decided.update(dict.fromkeys(undecided[question], verdict))
                self._remember(question, verdict)
                if on_progress:
                    on_progress(len(decided))

            for index, item in enumerate(items):
                outcome = self._decide(*item)
                if isinstance(outcome, Verdict):
                    decided[index] = outcome
                else:
                    undecided.setdefault(outcome, []).append(index)
            if on_progress:
                on_progress(len(decided))
            try:
                self._check(list(undecided), decide)
            except BaseException:
                self.close()  # a worker that is still busy would answer this call's question in the next call
                raise
            return [decided[index] for index in range(len(items))]

    def unless_restated(self, verdict: Verdict, prompt: Prompt) -> Verdict:
        """Return the verdict, changed to wrong if the answer only repeats the problem."""
        if verdict.status is not RewardStatus.CORRECT or not verdict.extracted:
            return verdict
        if not self._reward.restates(verdict.extracted, prompt.text, prompt.answer):
            return verdict
        return Verdict(RewardStatus.WRONG, verdict.extracted, "the problem itself", 0.0)

    def scored(self, score: float) -> Verdict:
        """Return the verdict for a score that an environment gave."""
        if score < 0:
            raise UserError(
                f"the environment gave {score:g}, less than the 0 of an episode that has used up its tokens, which "
                "would be learned to do; let it return scores from 0 on"
            )
        status = RewardStatus.CORRECT if score >= self.correct_at else RewardStatus.WRONG
        return Verdict(status, None, "the environment's score", score)

    def _decide(self, text: str, reference: str, truncated: bool) -> Verdict | Question:
        """Return the verdict if this process can reach it, else the question for a worker."""
        if truncated and not self.grade_truncated:
            return Verdict(RewardStatus.TRUNCATED, None, "truncated")
        answer = self._reward.extract_answer(text) or ""
        if not answer and not self.grade_truncated:
            return Verdict(RewardStatus.NO_ANSWER, None, "no answer")
        question = (answer, reference)
        if question in self._cache:
            self._cache.move_to_end(question)
            return self._cache[question]
        fast = self._reward.fast_verdict(answer, reference)
        if fast is not None:
            return self._remember(question, self._answered(question, fast, "exact comparison"))
        refusal = self._reward.guard(answer)
        if refusal is None and len(reference) > MAX_REFERENCE_CHARACTERS and not self._reward.whole_response:
            refusal = "the reference is too long to compare with"
        if refusal is None and (reason := self._reward.guard(reference)) is not None:
            refusal = f"of the reference: {reason}"
        if refusal is not None:
            return self._remember(question, self._answered(question, False, f"guard: {refusal}"))
        return question

    def _remember(self, question: Question, verdict: Verdict) -> Verdict:
        if verdict.status.is_verdict and max(map(len, question)) <= MAX_CACHED_CHARACTERS:
            self._cache[question] = verdict
            if len(self._cache) > CACHED_VERDICTS:
                self._cache.popitem(last=False)
        return verdict

    def _check(
        self, questions: list[Question], decide: Callable[[Question, Verdict], None] = _ignore, starting: bool = False
    ) -> None:
        """Have workers find the verdicts. A lost worker costs only its own question an attempt, of which it has two.

        With `starting`, wait for a worker even if there is no question.
        """
        self.checked += len(questions)
        waiting, left = deque(questions), len(questions)
        losses: Counter[Question] = Counter()
        failed_starts = 0
        while left or (starting and not any(worker.ready for worker in self._staff)):
            while len(self._staff) < min(self.workers, max(left, 1)):
                self._staff.append(WorkerProcess(self._worker_arguments))
            for worker in self._staff:
                if waiting and worker.idle and worker.ask(waiting[0]):
                    waiting.popleft()
            readable = self._wait()
            for worker in list(self._staff):
                question = worker.question
                try:
                    reply = worker.look(worker.reply_descriptor in readable, self.cpu_seconds, self.wall_seconds)
                except WorkerLost as lost:
                    self._staff.remove(worker)
                    failed_starts = 0 if worker.ready else failed_starts + 1
                    name = self._worker_arguments[0]
                    if ":" in name and failed_starts == (1 if lost.stuck else STARTS):
                        modules = " or ".join(term.partition(":")[0] for term in terms(name) if ":" in term)
                        raise UserError(f"reward.name={name}: module {modules} can't be imported ({lost})") from None
                    if failed_starts == STARTS:
                        raise RuntimeError(
                            f"{STARTS} reward workers in a row were lost at their start: {lost}"
                        ) from lost
                    if question is None:
                        continue
                    losses[question] += 1
                    if lost.over_budget:
                        left -= 1
                        decide(question, self._timeout(question))
                    elif losses[question] == ATTEMPTS:
                        left -= 1
                        decide(question, Verdict(RewardStatus.ERROR, self._shown(question), str(lost)))
                    else:
                        waiting.append(question)
                    continue
                if reply and question:
                    left -= 1
                    decide(question, self._verdict(question, reply))
                    if reply["worn"] or worker.served >= self.recycle_after:
                        self._staff.remove(worker)
                        worker.kill()

    def _wait(self) -> set[int]:
        """Wait until a worker replies or takes more of a long question; return the descriptors that can be read."""
        poll = select.poll()
        for worker in self._staff:
            poll.register(worker.reply_descriptor, select.POLLIN)
            if worker.has_unsent:
                poll.register(worker.request_descriptor, select.POLLOUT)
        readable = {descriptor for descriptor, _ in poll.poll(1000 * POLL_SECONDS)}
        for worker in self._staff:
            worker.send()
        return readable

    def _verdict(self, question: Question, reply: dict) -> Verdict:
        if reply["cpu"] > self.cpu_seconds:  # it replied before the poll noticed; the budget decides, not the poll
            return self._timeout(question)
        if reply["verdict"] is None:
            status = RewardStatus.ERROR if reply["error"] else RewardStatus.ABSTAINED
            return Verdict(status, self._shown(question), reply["error"] or "no verdict")
        if isinstance(parts := reply["verdict"], dict):
            return replace(self._answered(question, self._reward.total(parts), "checked"), parts=parts)
        return self._answered(question, reply["verdict"], "checked")

    def _answered(self, question: Question, reward: float, reason: str) -> Verdict:
        if reward < 0 and not self.grade_truncated:
            raise UserError(
                f"reward.name={self._worker_arguments[0]} gave {reward:g}, less than the 0 of a truncated or empty "
                "response, which would be learned to write; set reward.grade_truncated=true, so that it judges them too"
            )
        right = reward if isinstance(reward, bool) else reward >= self.correct_at
        status = RewardStatus.CORRECT if right else RewardStatus.WRONG
        return Verdict(status, self._shown(question), reason, float(reward))

    def _timeout(self, question: Question) -> Verdict:
        reason = f"more than {self.cpu_seconds:g} s of CPU time"
        if self._reward.outweighs(*question):
            return self._answered(question, False, f"{reason}, and much more than the reference")
        return Verdict(RewardStatus.TIMEOUT, self._shown(question), reason)

    def _shown(self, question: Question) -> str | None:
        return None if self._reward.whole_response else question[0]
