"""Decodes responses on a thread and hands them to the reward pool, while others are still being generated."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from megarl.rewards.pool import Group, RewardPool, Verdict
from megarl.rewards.scoring import Completion, TrainerState
from megarl.rollout.decoding import Reader
from megarl.rollout.engines.messages import Response
from megarl.runtime.batcher import Batcher
from megarl.runtime.phases import phase
from megarl.types import Prompt, RewardStatus


class Grading:
    """Grades a batch of responses as they arrive. A response's *place* is its position in the batch.

    `prompts` has the prompt of each place, and every `group` consecutive places share their prompt. `thread` decodes
    the responses, and never waits for a verdict. With `only_answered`, prompts without a ground truth aren't graded.
    Groups whose verdicts are `recorded` (by place) get those verdicts, and aren't graded again.
    """

    def __init__(
        self,
        reader: Reader,
        rewards: RewardPool,
        thread: ThreadPoolExecutor,
        prompts: Sequence[Prompt],
        group: int = 1,
        state: TrainerState | None = None,
        only_answered: bool = False,
        recorded: Mapping[int, Verdict] | None = None,
        is_evaluation: bool = False,
    ) -> None:
        self._recorded_verdicts = recorded or {}
        self._reader, self._rewards = reader, rewards
        self._group_size = group
        self._only_answered = only_answered
        self._groups = [Group(prompt, group, state, is_evaluation) for prompt in prompts[::group]]
        # A bound method as the handler would be a reference cycle, which keeps the responses until a full collection.
        self._decoding = Batcher(thread, _call_each)
        self._submitted: dict[int, tuple[str, Future[Verdict]]] = {}  # place -> the response's text and its verdict

    @property
    def graded(self) -> dict[int, tuple[str, Verdict]]:
        """The text and the verdict of each response that has been graded so far, by place."""
        submitted = self._submitted.copy()  # the decoding thread may add to the original
        return {place: (text, verdict.result()) for place, (text, verdict) in submitted.items() if verdict.done()}

    def put(self, place: int, response: Response) -> None:
        """Queue a response to be decoded and graded in the background."""
        self._decoding.put(partial(self._decode_and_submit, place, response))

    async def results(self) -> list[tuple[str, Verdict]]:
        """Wait until all responses are graded, and return the text and verdict of each, in order.

        Raises the first error of decoding or grading.
        """
        await self._decoding.finish()
        pending_or_failed = [
            asyncio.wrap_future(verdict)
            for _, verdict in self._submitted.values()
            if not verdict.done() or verdict.exception()
        ]
        if pending_or_failed:
            with phase("grading", len(pending_or_failed)) as progress:
                for future in pending_or_failed:
                    future.add_done_callback(lambda _: progress.advance(progress.done + 1))
                await asyncio.gather(*pending_or_failed)
        graded = self.graded
        return [graded[place] for place in range(len(self._groups) * self._group_size)]

    def _decode_and_submit(self, place: int, response: Response) -> None:
        """Decode a response, submit it for grading, and store its text and future verdict."""
        group = self._groups[place // self._group_size]
        text = self._reader.read(response.token_ids, _prompt_ids(group.prompt, response), group.prompt.prefill)
        self._submitted[place] = text, self._submit(group, place, response, text)

    def _submit(self, group: Group, place: int, response: Response, text: str) -> Future[Verdict]:
        """Submit a response to the reward pool, and return the future of its verdict.

        The verdict is there at once, without grading, if it was recorded, if the environment has failed or has scored
        the response in place of the reward, or if the prompt has no ground truth and only prompts with one are graded.
        """
        verdict = Future[Verdict]()
        if place in self._recorded_verdicts:
            verdict.set_result(self._recorded_verdicts[place])
            return verdict
        is_gradable = group.prompt.answer or not self._only_answered
        is_term = bool(response.episode) and self._rewards.has_environment_term  # a group hook's score is no term
        if response.failure is None and (response.score is None or is_term) and is_gradable:
            if response.score is not None:
                group.environment_scores[place] = response.score
            completion = Completion(text, response.truncated, response.token_ids)
            if response.sampled is not None:  # grade only the policy's last turn: an environment's words are no answer
                last_turn_text = _judged(self._reader, response, group.prompt)
                completion = replace(completion, text=last_turn_text, whole=text, messages=response.messages or ())
            if not self._rewards.grade_truncated and self._reader.is_empty(response.token_ids[response.last_turn]):
                completion = replace(completion, text="")  # it gets no answer's score, whatever the prompt has opened
            return self._rewards.submit(group, place, completion)
        if response.failure is not None:
            verdict.set_result(_failure_of_episode(response, group.is_evaluation))
        elif response.score is not None:
            verdict.set_result(self._rewards.scored(response.score))
        else:
            status = RewardStatus.TRUNCATED if response.truncated else RewardStatus.NO_ANSWER
            verdict.set_result(Verdict(status, None, "the problem has no ground truth"))
        self._rewards.skip(group, place)
        return verdict


def _failure_of_episode(response: Response, is_evaluation: bool) -> Verdict:
    """A key that masks the policy's failures keeps them out of the loss. An evaluation counts them all the same."""
    assert response.failure is not None
    facts = response.episode or {}
    unset_key, is_caused = facts.get("unset_key", ""), facts.get("caused_failure", False)
    if is_evaluation and unset_key:
        unset_key, is_caused = "", True
    return Verdict(RewardStatus.ERROR, None, response.failure, unset_key=unset_key, caused_failure=is_caused)


def reward_input(reader: Reader, prompt: Prompt, response: Response) -> dict[str, Any]:
    """Return what regrading needs of an episode beside its stored turns: the graded text, the environment's score, and
    the messages if they don't follow from the turns."""
    episode, is_empty = response.episode or {}, reader.is_empty(response.token_ids[response.last_turn])
    inputs: dict[str, Any] = {"text": "" if is_empty else _judged(reader, response, prompt)}
    if response.score is not None:
        inputs["environment_score"] = float(response.score)
    if (messages := [*(response.messages or ())]) != plain_transcript(episode["turns"], episode.get("unread", [])):
        inputs["messages"] = messages
    return inputs


def plain_transcript(turns: Sequence[dict[str, Any]], unread: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the messages that follow an episode's prompt, if its agent has never sent one again."""
    later = (message for turn in turns[1:] for message in (*turn["given"], turn["message"]))
    return [turns[0]["message"], *later, *unread] if turns else []


def _call_each(calls: list[Callable[[], None]]) -> None:
    for call in calls:
        call()


def _judged(reader: Reader, response: Response, prompt: Prompt) -> str:
    """Return the text that the reward grades in an episode: the policy's last turn.

    If the prompt or the preceding message has left a tag open (a `<think>`), the text begins with it.
    """
    turn = response.last_turn
    if response.context_ids is None:
        context = np.concatenate([prompt.token_ids, response.token_ids[: turn.start]])
    elif response.parents is None:
        context = response.context_ids[: turn.start - len(response.token_ids)]
    else:
        context = response.context_ids[response.path_to(turn.start)[:-1]]
    return reader.read(response.token_ids[turn], context, prompt.prefill, is_prompt=not turn.start)


def _prompt_ids(prompt: Prompt, response: Response) -> np.ndarray:
    """Return the prompt that the policy has read: an episode may have replaced the row's."""
    if response.context_ids is None:
        return prompt.token_ids
    return response.context_ids[: -len(response.token_ids)]
