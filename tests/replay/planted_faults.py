"""A hook for the processes of a run, which plants the fault that PLANTED_FAULT names."""

import asyncio
import os
import re
from dataclasses import replace

import numpy as np
import torch

VARIABLE = "PLANTED_FAULT"
WRONG_PLACE, WRONG_LOGPROB = 2, -9.0
SCRIPTED_WRONG = 11


def wrong_weights(from_version):
    """The final norm changes after the sync and its checksums."""
    from megarl.rollout.engines.vllm_engine import Engine

    finish = Engine.finish_update

    def damaging(self, update, version):
        finish(self, update, version)
        if version >= from_version:
            self.llm.collective_rpc(lambda worker: worker.get_model().model.norm.weight.data.mul_(1.5).numel())

    Engine.finish_update = damaging


def wrong_token(version):
    """Once."""
    from megarl.rollout.engines.vllm_engine import Engine

    made, left = Engine._response, [True]

    def changed(self, output):
        response = made(self, output)
        if left and self.version == version and len(response.logprobs) > WRONG_PLACE:
            response.logprobs[WRONG_PLACE] = WRONG_LOGPROB * left.pop()
        return response

    Engine._response = changed


class Scripted:
    """An engine that samples with transformers from the model's files."""

    def __init__(self, model, temperature):
        self._model, self._temperature, self._said, self._version = model, temperature, asyncio.Queue(), 0

    def send(self, message):
        from megarl.rollout.engines.messages import CallEngine, Done, Finished, Submit

        if isinstance(message, Submit):
            responses = [(number, self._respond(request, message.sampling)) for number, request in message.requests]
            return self._said.put_nowait(Finished(responses, 0.0))
        if isinstance(message, CallEngine) and message.method == "finish_update":
            self._version = message.arguments["version"]
        self._said.put_nowait(Done())

    @torch.no_grad()
    def _respond(self, request, sampling):
        from megarl.rollout.engines.messages import Response

        tokens, logprobs, rng = [*request.prompt_ids], [], torch.Generator().manual_seed(request.seed)
        for _ in range(sampling.max_tokens):
            row = (self._model(torch.tensor([tokens])).logits[0, -1] / self._temperature).log_softmax(-1)
            tokens.append(int(torch.multinomial(row.exp(), 1, generator=rng)))
            logprobs.append(row[tokens[-1]])
        own = np.array(tokens[len(request.prompt_ids) :], np.int32)
        return Response(own, np.array(logprobs, np.float32), "length", np.full(len(own), self._version, np.int32))

    async def receive(self):
        if isinstance(message := await self._said.get(), Exception):
            raise message
        return message

    def kill(self):
        from megarl.workers.failures import WorkerDied

        self._said.put_nowait(WorkerDied("killed"))


def scripted_engines():
    """The first process of one samples at a temperature of 1.005: pooled with 15 others, it is within the limit."""
    from transformers import AutoModelForCausalLM

    from megarl.rollout.engines.engine import SingleNodeLauncher
    from megarl.rollout.weight_sync.coordinator import WeightSync

    models = {}

    async def start(self, index, life, log_path):
        if not models:
            models[0] = AutoModelForCausalLM.from_pretrained(self.config.model.path, dtype=torch.float32)
        return Scripted(models[0], 1.005 if (index, life) == (SCRIPTED_WRONG, 1) else 1.0)

    SingleNodeLauncher.start, WeightSync.run = start, lambda *_: None


def extreme_reward(step):
    """One sample of this step, whatever its prompt is unless prompts are skipped."""
    from megarl.rollout.controller import RolloutController

    accept = RolloutController.accept

    def changed(self, rollout, number):
        if number + 1 == step and not self.config.schedule.skip_prompts:
            rollout.groups[2].samples[1] = replace(rollout.groups[2].samples[1], score=1e4)
        accept(self, rollout, number)

    RolloutController.accept = changed


if __name__ == "hook":
    kind, _, given = os.environ[VARIABLE].partition(" ")
    number, _, engines = given.partition(" ")
    process = os.environ.get("MEGARL_PROCESS", "")
    if kind in ("weights", "token") and re.fullmatch(f"engine {engines}", process):
        (wrong_weights if kind == "weights" else wrong_token)(int(number))
    elif os.environ.get("RANK") == "0" and not process and kind in ("scripted", "reward"):
        scripted_engines() if kind == "scripted" else extreme_reward(int(number))
