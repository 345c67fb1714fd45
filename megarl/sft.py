"""Supervised fine-tuning: trains the learner on demonstrations, each with advantage 1."""

from __future__ import annotations

from typing import Any

import numpy as np

from megarl.algorithms.recipes import SFT
from megarl.batch import build_demonstration_batch
from megarl.config import Config
from megarl.data.problems import Problem, Problems
from megarl.data.prompts import Splits, load_prompts
from megarl.data.templates import frame
from megarl.data.token_counts import TokenCounter
from megarl.data.tokenizer import load_tokenizer
from megarl.learner.learner import Learner
from megarl.loop.job import Job, checked
from megarl.models.family import read_hf_config
from megarl.monitoring.metrics import update_metrics


def _without_reference(config: Config) -> Config:
    """Return the config without KL tracking, which a config that is also used for `train` may ask for."""
    return config.model_copy(update={"run": config.run.model_copy(update={"track_kl": False})})


def sft(config: Config, problems: Splits | None = None, resume: bool = False) -> None:
    """Maximise the log-likelihood of data.train's responses; prompts_per_step demonstrations a step. Collective.

    `problems`, or else the config's, are used on rank 0, which sends each rank its demonstrations of a step. Raises
    Stopped after a save because of SIGTERM or a time limit.
    """
    with checked(config, "sft", problems, resume) as found, Job(config, resume) as job:
        mesh, log = job.mesh, job.log
        chosen: Demonstrations | None = None
        if mesh.rank == 0:
            chosen = Demonstrations(config, load_tokenizer(config.model.path), found["train"])
            log.say(f"{mesh.layout}; {chosen}")
        learner = Learner(_without_reference(config), SFT, read_hf_config(config.model.path), mesh)
        job.restore(learner)
        for step in job.steps(lambda: job.store.write(job.done, learner.stored, config.model.path, {})):
            batch = build_demonstration_batch(chosen.at_step(step)) if chosen else None
            with log.phase("update"):
                shares = learner.updates(learner.deal(batch))
                updates = [learner.update(share, step, job.alarms.max_norm) for share in shares]
            metrics = update_metrics(SFT, updates, mesh, job.alarms.max_norm)
            metrics |= job.alarms.look(metrics, updates)
            job.done = step + 1
            job.checkpoint_if_due()
            job.record(learner, updates, metrics)
        if config.run.export and not job.stop.reason:
            learner.export(log.folder / "hf")
            log.say(f"trained model: {log.folder}/hf")


class Demonstrations:
    """Prompts with their responses, tokenised when they are learned from; those over the token limits are dropped."""

    def __init__(self, config: Config, tokenizer: Any, problems: Problems | None = None) -> None:
        self._config, self._tokenizer = config, tokenizer
        self._opened = frame(config.data, tokenizer).opened  # the part of the response that the prompt already contains
        count, limit = TokenCounter(tokenizer, add_special_tokens=False), config.rollout.max_response_tokens - 1

        def fits(problems: list[Problem]) -> list[bool]:
            return [tokens <= limit for tokens in count([self._response(p.answer) for p in problems], limit)]

        self.prompts = load_prompts(config.data, "train", tokenizer, problems, fits)
        what = "demonstrations of data.train that fit the token limits"
        self.prompts.check_step(config.schedule.prompts_per_step, what)

    def at_step(self, step: int) -> list[tuple[np.ndarray, np.ndarray]]:
        """Return the prompt and response ids of a training step; responses include the end-of-sequence token."""
        chosen = self.prompts.at_step(step, self._config.schedule.prompts_per_step, self._config.run.seed)
        responses = self._tokenizer([self._response(p.answer) for p in chosen], add_special_tokens=False)["input_ids"]
        end = self._tokenizer.eos_token_id
        return [
            (prompt.token_ids, np.array([*response, end], np.int32))
            for prompt, response in zip(chosen, responses, strict=True)
        ]

    def _response(self, answer: str) -> str:
        with_space = answer.startswith(self._opened)
        return answer.removeprefix(self._opened if with_space else self._opened.strip())

    def __str__(self) -> str:
        return f"{len(self.prompts.prompts)} demonstrations, {self.prompts.dropped} over the token limits dropped"
