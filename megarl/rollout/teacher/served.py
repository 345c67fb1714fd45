"""A task's served teacher, as rank 0 uses it, and its check before a run."""

import asyncio
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from os.path import commonprefix
from typing import Any

import numpy as np

from megarl.config import Config
from megarl.grammar_masks import is_forced
from megarl.plugins.snapshot import Snapshot
from megarl.rewards.judge import SILENT_SECONDS
from megarl.rewards.messages import Load
from megarl.rewards.pool import worker_count
from megarl.rewards.process import NoVerdict, Workers
from megarl.rewards.scoring import Limits
from megarl.rollout.engines.messages import OF_SAMPLES, Request, Response
from megarl.rollout.teacher.client import Question
from megarl.rollout.teacher.prompts import leave_out
from megarl.run.end_tokens import check_teachers_end
from megarl.runtime.cgroups import cores
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.secrets import public
from megarl.runtime.messages.terminal import warn_once
from megarl.runtime.phases import report_progress
from megarl.types import RewardStatus, Sample, SampleGroup, ServiceDown, UserError
from megarl.workers.background import Background
from megarl.workers.services.policy import CHECK_MINUTES

CPU_SECONDS, MEMORY_BYTES = 60.0, 64 << 30
DECODED = 1 << 14  # token ids in one request of the check


class Teacher:
    """Its requests are made by workers on this node, where the API key is. Any thread may call it."""

    def __init__(self, config: Config, say: Callable[[str], object] = print) -> None:
        teacher, self._top_k = config.teacher, config.recipe.kl_top_k or 0
        assert teacher
        times = CPU_SECONDS, SILENT_SECONDS
        limits = Limits(worker_count(cores()), False, teacher.concurrency, *times, MEMORY_BYTES, 1 << 60)
        load = Load("teacher", teacher.model_dump(), MEMORY_BYTES, "megarl.rollout.teacher.client")
        self._workers, self._background = Workers(load, limits, Snapshot([]), (), say), Background("teacher")
        self._room = asyncio.Semaphore(teacher.concurrency)  # a whole step's requests at once would take much memory

    async def taught(self, request: Request, response: Response) -> Response:
        """Return the response with the teacher's log-probs. Raises NoVerdict and ServiceDown."""
        taught = await self._unconstrained(request, response)
        if response.grammar_masks and taught.teacher_logprobs is not None:
            forced = np.array([False, *map(is_forced, response.grammar_masks)])[response.grammar_index]
            taught.teacher_logprobs[forced, 0] = 0  # within the grammar, the teacher has no other choice either
            if not self._top_k:
                warn_once(
                    ADVICE,
                    "a served teacher's log-probs are not renormalised over a grammar, which overstates the "
                    "KL of constrained tokens; in a new stage (run.init_from), use recipe.kl_top_k with "
                    "recipe.kl_in=loss, or model.reference in place of teacher",
                )
        return taught

    async def score_under_teacher_prompt(self, group: SampleGroup, sample: Sample) -> None:
        """Give a sample the teacher's log-probs after its teacher prompt. Raises ServiceDown."""
        assert sample.teacher_prompt_ids is not None
        length = len(sample.response_ids)
        read = sample.response_ids if sample.context_ids is None else sample.context_ids[-length:]
        fields = {name: getattr(sample, name) for name in OF_SAMPLES}
        async with self._room:
            fields["context_ids"] = np.concatenate([sample.teacher_prompt_ids, read])
            try:
                taught = await self.taught(
                    Request([], 0), Response(sample.response_ids, sample.rollout_logprobs, **fields)
                )
            except NoVerdict as failure:
                leave_out(group, sample, f"teacher.url has not scored it: {failure}")
            else:
                sample.teacher_logprobs, sample.teacher_ids = taught.teacher_logprobs, taught.teacher_ids
        report_progress()

    async def _unconstrained(self, request: Request, response: Response) -> Response:
        sampled, context = response.token_ids.tolist(), response.context_ids
        if response.parents is not None:
            return await self._taught_branches(response)
        asked = Question([*request.prompt_ids, *sampled] if context is None else context.tolist(), sampled, self._top_k)
        return replace(response, **await self._ask(asked))

    async def _taught_branches(self, response: Response) -> Response:
        """Ask for each branch that has sampled tokens of its own, in its own context."""
        context, count, k = response.context_ids, len(response.token_ids), self._top_k
        assert context is not None and response.sampled is not None
        left, prompt = response.sampled.copy(), len(context) - count
        logprobs, ids = np.zeros((count, 1 + k), np.float32), np.zeros((count, k), np.int32)
        while left.any():
            path = response.path_to(int(np.flatnonzero(left)[-1]))
            places = path[path >= prompt] - prompt
            places = places[left[places].argmax() :]
            asked = Question(context[path].tolist(), response.token_ids[places].tolist(), k)
            found = await self._ask(asked)
            logprobs[places], ids[places], left[places] = found["teacher_logprobs"], found["teacher_ids"], False
        return replace(response, teacher_logprobs=logprobs, teacher_ids=ids)

    def ask(self, asked: Question | list[int]) -> dict[str, Any]:
        """Wait for `Client.score`. Raises NoVerdict."""
        return self._background.run(self._answer(asked))

    def last_logprob(self, token_ids: list[int]) -> float:
        """Wait for the log-prob of a sequence's last token. Raises NoVerdict."""
        return float(self.ask(Question(token_ids, token_ids[-1:], 0))["teacher_logprobs"][0, 0])

    def close(self) -> None:
        self._background.close()

    def _ask(self, asked: Question) -> asyncio.Future[dict[str, Any]]:
        return asyncio.wrap_future(self._background.start(self._answer(asked)))

    async def _answer(self, asked: Question | list[int]) -> dict[str, Any]:
        (score,) = await self._workers.call(asked)
        if score.error:
            raise NoVerdict(RewardStatus.ERROR, score.error)
        return score.extra


def check_teacher(config: Config, tokenizer: Any) -> None:
    """Raise UserError unless the server has the policy's tokens, room for its sequences, and the log-probs needed."""
    assert config.teacher
    key, top_k = f"teacher.url={public(config.teacher.url, 'url')}", config.recipe.kl_top_k or 0
    ids, needed = sorted(tokenizer.get_vocab().values()), max(config.max_sequence_tokens, config.max_teacher_tokens) + 1
    impatient = config.with_settings(teacher={"wait_minutes": CHECK_MINUTES})
    fix = "check that vLLM serves teacher.model there"
    with closing(Teacher(impatient)) as teacher:
        try:
            for part in (ids[first : first + DECODED] for first in range(0, len(ids), DECODED)):
                found, ours = teacher.ask(part), tokenizer.decode(part)
                if found["text"] != ours:
                    same = len(commonprefix([found["text"], ours]))
                    raise UserError(
                        f"{key} has another tokenizer: it reads {found['text'][same : same + 20]!r} for "
                        f"{ours[same : same + 20]!r}; serve a model of the same family"
                    )
        except NoVerdict as failure:
            raise UserError(f"{key}: {failure}; {fix}, with this tokenizer") from None
        except ServiceDown as down:
            raise ServiceDown(f"{down}; {fix}") from None
        if found["context"] < needed:
            raise UserError(f"{key} accepts at most {found['context']} tokens; start it with --max-model-len {needed}")
        try:
            teacher.ask(Question(ids[:2], ids[1:2], top_k))
            check_teachers_end(config, teacher.last_logprob)
        except NoVerdict as failure:
            fix = f"start it with --max-logprobs {top_k}, or lower recipe.kl_top_k" if top_k else "see its log"
            raise UserError(f"{key}: {failure}; {fix}") from None
