"""megarl rehearse --tune: time the engines on real prompts with each speed setting, and keep those that win.

One learner serves all trials, with its weights and its log-probs. Each trial starts engines of its own.
"""

import math
import time
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from megarl.commands.rehearsal.diagnosis import RehearsalFailed
from megarl.commands.rehearsal.trainer import NoStop, worst_case
from megarl.config import Config
from megarl.data.chat.tokenizer import policy_tokenizer
from megarl.learner.checks.evaluation_probe import probe_policy
from megarl.learner.checks.mismatch_limits import MismatchError
from megarl.learner.learner import Learner
from megarl.loop.job import Job
from megarl.loop.sizes import sizes_for_gpus
from megarl.models.family import architecture, read_hf_config
from megarl.planner.speed_settings import (
    SPEED_SETTINGS,
    WORTHWHILE,
    Effect,
    Run,
    SpeedSetting,
    check_engines,
    overrides_of,
    pasted,
    with_overrides,
)
from megarl.rollout.controller import RolloutController, SamplingTask
from megarl.rollout.engines.adapters import policy_manifest
from megarl.rollout.hooks import RolloutHooks
from megarl.rollout.probes import choose_probe_prompts, generate_probe
from megarl.rollout.sampler import training_sampling
from megarl.rollout.source import RolloutSource
from megarl.run.checked_run import CheckedRun
from megarl.runtime.machine import gpu_capability
from megarl.types import SampleGroup, UserError

WARM_UP_TOKENS = 16  # of each response, in a rollout that isn't timed
SCORED_GROUPS = 16  # each has a response of every engine
OUT_OF_TIME = "the time is up (--minutes)"


@dataclass(frozen=True)
class Measurement:
    token_limit: int  # of a response
    seconds: float
    speed: float  # tokens per second
    acceptance: float  # tokens per decode step
    mismatch: float = 0.0

    def __str__(self) -> str:
        return f"{self.speed:,.0f} tokens/s, {self.acceptance:.2f} per decode step, mismatch {self.mismatch:.2g}"


def tune(given: Config, checked: CheckedRun | None, minutes: float) -> None:
    """Time the config, then each setting on top of those that have won, and print their overrides. Collective.

    The config's run.dir is a `rehearsal_folder`. Raises RehearsalFailed if nothing could be measured.
    """
    deadline = time.monotonic() + 60 * minutes
    if checked:
        as_in_training = {"temperature": given.rollout.temperature, "top_p": 1.0, "top_k": 0}  # for `probe_policy`
        timed = worst_case(checked.config).with_settings(eval=as_in_training, rollout={"verify_every": 0})
        checked = replace(checked, config=timed)
    with Job(given, checked, resume=False) as job:
        config = job.config
        job.stop = NoStop(job.log.folder, Path(config.model.path), job.mesh)
        hf_config = read_hf_config(config.model.path)
        if sizes := sizes_for_gpus(config, architecture(hf_config), job.mesh):
            config = sizes.applied_to(config)
        learner = Learner(config, config.recipe, hf_config, job.mesh, temperature=config.rollout.temperature)
        run = Run(config, learner.arch, gpu_capability())
        settings = [setting for setting in SPEED_SETTINGS if setting.is_of_engines and setting.suits(run)]
        winners: list[SpeedSetting] = []
        first = best = None
        lines: dict[Effect, str] = {}
        for setting in [SpeedSetting("the config", Effect.NONE, {}, bool), *settings]:
            overrides = overrides_of([*winners, setting], config)
            try:
                trial_run = replace(run, config=with_overrides(config, overrides))
                check_engines(trial_run)
                with Trial(trial_run.config, job, learner, deadline) as trial:
                    measured = trial.measure(best.token_limit if best else None, len(settings))
            except (UserError, RehearsalFailed, MismatchError) as error:
                job.log.say(f"{setting.name}: dropped: {error}")
                continue
            if best and measured.speed < WORTHWHILE * best.speed:
                job.log.say(f"{setting.name}: {measured}; dropped: {measured.speed / best.speed:.2f} times as fast")
                continue
            job.log.say(f"{setting.name}: {measured}")
            first, best, winners = first or measured, measured, [*winners, setting]
            gain = f"{best.speed / first.speed:.2f} times as fast"
            lines[setting.effect] = f"{gain}:\n{pasted(overrides)}" if overrides else "the config as it is."
        if not best:
            raise RehearsalFailed("nothing could be measured, for the reasons above")
        job.log.say(f"Responses had up to {best.token_limit:,} of their {config.rollout.max_response_tokens:,} tokens.")
        for effect, line in lines.items():
            job.log.say(f"The fastest generation that {effect.value}: {line}")


class Trial(RolloutSource):
    """Engines with one choice of settings. If one of them fails, or the time is up, all ranks raise RehearsalFailed."""

    def __init__(self, config: Config, job: Job, learner: Learner, deadline: float) -> None:
        self._learner, self._deadline, self._began = learner, deadline, time.monotonic()
        self._errors: list[Exception] = []
        if job.mesh.broadcast(self._began > deadline):
            raise RehearsalFailed(OUT_OF_TIME)
        manifest = policy_manifest(config, learner.arch)
        hooks = RolloutHooks(should_stop=lambda: bool(self._failure()), on_error=self._errors.append)
        super().__init__(config, job.mesh, job.data, policy_tokenizer(config.model), manifest, job.log, hooks=hooks)

    def measure(self, token_limit: int | None, later_trials: int) -> Measurement:
        """Time a step's responses, up to this limit. None: up to the highest that leaves time for the later trials.

        Raises MismatchError if the learner gives them other log-probs.
        """
        self._start()
        longest = self.config.rollout.max_response_tokens
        measured, groups = self._sample(min(WARM_UP_TOKENS, longest))
        # Finding the limit takes about as long as two more trials.
        now = time.monotonic()
        seconds = self.ranks.broadcast((self._deadline - now) / (later_trials + 3) - (now - self._began))
        limit = token_limit or measured.token_limit
        while limit:
            measured, groups = self._sample(limit)
            affordable = int(limit * math.sqrt(max(seconds, 0) / measured.seconds))  # attention's time is quadratic
            is_final = token_limit or limit == longest or affordable < min(1.5 * limit, longest)
            limit = 0 if is_final else min(affordable, longest)
        return replace(measured, mismatch=probe_policy(self.config, self._learner, groups)["eval/mismatch/mean"])

    def _start(self) -> None:
        """Wait for the engines, which measure their GPUs while the learner holds as little as in a rollout."""
        offload = self._learner.offload
        with offload.training_state(), offload.weights.lent():
            self._on_rank_0(lambda controller: controller.pool.wait_ready(self._deadline - time.monotonic()))
            if failure := self._failure():
                self._close(wait=True)
                self.ranks.barrier()
            else:
                self.placement.claim_memory()
        if failure:
            raise RehearsalFailed(failure)

    def _sample(self, token_limit: int) -> tuple[Measurement, list[SampleGroup] | None]:
        self.placement.after_update(self._learner, 0)  # which also empties the prefix cache
        with self.placement.turn(self._learner, 0):
            timed = self._wait("rollout", partial(self._request, token_limit), self._learner)
        if failure := self._failure():
            raise RehearsalFailed(failure)
        measured, groups = timed or (None, None)
        return self.ranks.broadcast(measured), groups

    def _request(self, token_limit: int, controller: RolloutController) -> SamplingTask:
        """Give every engine its share of a step's groups. Nothing is graded, and an episode has only its first turn."""
        config, schedule, engines = self.config, self.config.schedule, range(self.config.rollout.engines)
        count = math.ceil(schedule.prompts_per_step / len(engines))
        prompts = choose_probe_prompts(config, controller.train_prompts, count, 0) * schedule.samples_per_prompt
        sampling = replace(training_sampling(config), max_tokens=token_limit)
        task = SamplingTask(len(prompts) * len(engines))

        async def timed() -> tuple[Measurement, list[SampleGroup]]:
            controller.pool.take_metrics()
            began = time.monotonic()
            groups = await generate_probe(controller.sampler, prompts, sampling, engines, 0, task.arrive)
            seconds = time.monotonic() - began
            tokens = sum(len(sample.response_ids) for group in groups for sample in group.samples)
            acceptance = controller.pool.take_metrics().get("engines/acceptance_length", 1.0)
            return Measurement(token_limit, seconds, tokens / seconds, acceptance), groups[:SCORED_GROUPS]

        task.future = controller.pool.start(timed())
        return task

    def _failure(self) -> str:
        """Return why the trial ends, by rank 0, or else "". A run would restart an engine that dies."""
        deaths = [replica.last_error for replica in self.controller.pool.replicas] if self.controller else []
        reasons = [*deaths, OUT_OF_TIME if time.monotonic() > self._deadline else "", *map(str, self._errors)]
        return self.ranks.broadcast(next(filter(None, reasons), ""))
