"""Asks a vLLM server for prompt log-probs. It runs in a reward worker: the replies are megabytes of JSON."""

import math
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from megarl.rewards.scoring import Score, Scorer, Settings
from megarl.workers.services.errors import CallFailed
from megarl.workers.services.model_server import ModelServer
from megarl.workers.services.policy import Service


@dataclass(frozen=True)
class Question:
    """Which log-probs does the teacher give to a response's tokens, and which are its `top_k` likeliest there?"""

    context_ids: list[int]  # prompt and response, as the policy read them
    response_ids: list[int]  # as it sampled them: an episode's turn may end with another token than it reads later
    top_k: int


def scorer(settings: Settings) -> Scorer:
    return Scorer(Client(settings).score)


class Client:
    def __init__(self, settings: Settings) -> None:
        self._server = ModelServer("teacher", settings, at_root=True)
        probe = partial(self._answer, Question([0, 0], [0], 0))
        self._service = Service(self._server.name, "teacher", settings["wait_minutes"], settings["retries"], probe)

    async def score(self, asked: Question | list[int]) -> list[Score]:
        """Return one Score with the results in `extra`, or with an error. Bare token ids are to be decoded.

        Raises ServiceDown.
        """
        prompt = asked.context_ids[: -len(asked.response_ids)] if isinstance(asked, Question) else ()
        try:
            return [Score(0.0, extra=await self._service.call(partial(self._answer, asked), tuple(prompt)))]
        except CallFailed as failure:
            return [Score(None, f"the teacher failed: {failure}")]

    async def _answer(self, asked: Question | list[int]) -> dict[str, Any]:
        try:
            return await (self._logprobs(asked) if isinstance(asked, Question) else self._decoded(asked))
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            raise self._server.unreadable(repr(error)) from None

    async def _logprobs(self, asked: Question) -> dict[str, Any]:
        context, count, k = asked.context_ids, len(asked.response_ids), asked.top_k
        logprobs, ids = np.full((count, 1 + k), -np.inf, np.float32), np.zeros((count, k), np.int32)
        listed = (await self._listed(context, k))[-count:]
        for i, (token, entries) in enumerate(zip(asked.response_ids, listed, strict=True)):
            if token != context[i - count]:
                entries = (await self._listed([*context[: i - count], token], k))[-1]
            values = {int(one): float(entry["logprob"]) for one, entry in entries.items()}
            if not math.fsum(math.exp(min(value, 1)) for value in values.values()) <= 1.01:
                raise ValueError("these values are not log-probs; start the server with --logprobs-mode raw_logprobs")
            likeliest = sorted(values, key=values.__getitem__, reverse=True)[:k]
            ids[i, : len(likeliest)] = likeliest
            logprobs[i, : 1 + len(likeliest)] = [values[one] for one in (token, *likeliest)]
        return {"teacher_logprobs": logprobs, "teacher_ids": ids}

    async def _listed(self, token_ids: list[int], top_k: int) -> list[dict[str, Any]]:
        body = {"prompt": token_ids, "max_tokens": 1, "temperature": 0, "prompt_logprobs": top_k}
        listed = (await self._server.post("/v1/completions", body))["choices"][0]["prompt_logprobs"]
        if len(listed) != len(token_ids):
            raise ValueError(f"{len(listed)} prompt log-probs for {len(token_ids)} tokens")
        return list(listed)

    async def _decoded(self, token_ids: list[int]) -> dict[str, Any]:
        context = (await self._server.post("/tokenize", {"prompt": "1"}))["max_model_len"]
        return {
            "text": (await self._server.post("/detokenize", {"tokens": token_ids}))["prompt"],
            "context": int(context),
        }
