"""Check in every step that each engine computes the learner's policy: compare log-probs of the same tokens.

The same passes give the entropies that sampler_check.py needs.
"""

import math

from megarl.batches.batching import Plan, RankBatch, Update
from megarl.batches.samples import SelectedSamples
from megarl.config import Config
from megarl.learner.checks.differences import Differences
from megarl.learner.checks.mismatch_limits import (
    MismatchCheck,
    is_truncated,
    mismatch_limit,
    raise_on_mismatch,
)
from megarl.learner.checks.probe_samples import ProbeSamples, choose_samples, first_update_ids, samples_to_score
from megarl.learner.checks.step_mismatch import learner_computes_old_logprobs
from megarl.learner.learner import Learner
from megarl.types import Metrics, Rollout


class Probe:
    """Compares each engine's log-probs with the learner's, has `judge` decide on them, and measures mismatch/probe.

    Only responses by the current weights are compared: those of the rollout's probe, and the first PROBE_TOKENS of each
    engine. They include responses that the recipe may not learn from, because an engine that serves nonsense answers
    everything wrongly, and most recipes skip such groups. The sampler is judged on these, and a few more.

    With the step's `batch` and `plan`, the probe also uses all log-probs that the step computes before its weights
    change, scores none of those a second time, and judges in `complete`. Collective; only rank 0 has rollout and batch.
    """

    def __init__(
        self,
        config: Config,
        learner: Learner,
        rollout: Rollout | None,
        batch: SelectedSamples | None = None,
        plan: Plan | None = None,
        judge: MismatchCheck = raise_on_mismatch,
        step: int = -1,
    ) -> None:
        """Score the rollout's probe and each engine's first samples, except those that the first update will run.

        Without a `plan`, `judge` is called at once, and may raise. The default judge is also called at once if no
        sample is left to the first update.
        """
        self._config = config
        self._batch = batch
        self._plan = plan  # None once `complete` has been called
        self._judge = judge
        self._version = step if config.schedule.max_staleness else None  # None: all samples are by the current weights
        # The rank's batch before and after `Learner.annotate`.
        self._scored_batches: tuple[RankBatch, RankBatch] | None = None
        self.metrics: Metrics = {}
        chosen = self._choose(learner, rollout) if rollout else ProbeSamples()
        probe_ids = {id(sample) for group in rollout.probe for sample in group.samples} if rollout else set()
        self._sample_differences = Differences(learner, chosen.drawn_ids)
        self._probe_differences = Differences(learner, probe_ids)
        self._sample_differences.score(learner, chosen.to_score_now)
        has_probe, has_deferred = learner.mesh.broadcast((bool(rollout and rollout.probe), bool(chosen.deferred_ids)))
        if has_probe:
            self._probe_differences.score(learner, samples_to_score(rollout.probe) if rollout else None)
        if plan is None or (judge is raise_on_mismatch and not has_deferred):
            self._judge_engines()

    def _choose(self, learner: Learner, rollout: Rollout) -> ProbeSamples:
        # An update doesn't run the responses that it rejects for their mismatch, and its entropy isn't that of the
        # tokens that a sampling mask has kept.
        can_defer = learner.recipe.rejection == "none" and not self._config.rollout.sampling_mask
        deferred_ids: set[int] = set()
        if self._batch and self._plan and can_defer:
            deferred_ids = first_update_ids(self._batch, self._plan, self._version)
        return choose_samples(self._config, rollout, self._version, deferred_ids)

    def add_scored(self, sampled: RankBatch, learned: RankBatch) -> None:
        """Remember the rank's batch before and after `Learner.annotate`, if the learner computes old log-probs.

        `complete` compares those log-probs with the engines', because the first update may still have to fill some in.
        """
        self._scored_batches = (sampled, learned) if learner_computes_old_logprobs(self._config) else None

    def complete(self, update: Update | None = None) -> Update | None:
        """Add the step's own log-probs to the comparison, call the judge, which may raise, and return `update`.

        These are the old log-probs if the learner computed them, else those of `update`, the step's first update. Later
        calls do nothing, and neither does a probe without a plan.
        """
        plan = self._plan
        self._plan = None
        if plan is None:
            return update
        differences = self._sample_differences
        if self._scored_batches:
            sampled, learned = self._scored_batches
            logprobs = learned.batch.old_logprobs
            assert logprobs is not None
            differences.add(self._batch, len(plan), plan.numbers(sampled.rank), sampled.batch, logprobs, self._version)
        elif update:
            minibatch = update.minibatch
            assert minibatch.numbers is not None
            differences.add(self._batch, len(plan), minibatch.numbers, minibatch.batch, update.logprobs, self._version)
        if update and not self._config.rollout.sampling_mask:
            assert update.minibatch.numbers is not None
            differences.add_draws(
                self._batch, len(plan), update.minibatch.numbers, update.minibatch.batch, update.entropy
            )
        self._judge_engines()
        return update

    def _judge_engines(self) -> None:
        """Pass each engine's mismatch to the judge, which may raise, and then set mismatch/probe in `metrics`.

        An engine is judged on the worse of its samples and its probe, so that neither dilutes the other. Samples from
        a truncated distribution count only if their log-probs aren't finite. The metric is the mean over the probe's
        tokens or, without a probe, over the samples' tokens.
        """
        sample_mismatches = self._sample_differences.of_engines()
        probe_mismatches = self._probe_differences.of_engines()
        samples_are_truncated = is_truncated(self._config.rollout)
        worst = dict(probe_mismatches)
        for engine, mismatch in sample_mismatches.items():
            if samples_are_truncated:
                is_worse = not math.isfinite(mismatch.mean)
            else:
                is_worse = engine not in probe_mismatches or mismatch.exceeds(probe_mismatches[engine].judged)
            if is_worse:
                worst[engine] = mismatch
        of_samples, of_probe = self._sample_differences.draws_of_engines(), self._probe_differences.draws_of_engines()
        for engine, mismatch in worst.items():
            draws = of_samples[engine] + of_probe[engine]
            worst[engine] = mismatch._replace(draws=draws, cap=self._sample_differences.cap)
        self._judge(worst, mismatch_limit(self._config))
        reported = list((probe_mismatches or sample_mismatches).values())
        if reported:
            total = sum(mismatch.mean * mismatch.tokens for mismatch in reported)
            self.metrics = {"mismatch/probe": total / sum(mismatch.tokens for mismatch in reported)}
