"""What a run does about an engine whose log-probs differ from the learner's.

The engine's samples are discarded and generated again, and a larger probe decides about the engine. If the log-probs
of that probe differ too, the engine is restarted. The run stops if several engines are wrong, or if a restarted engine
is wrong again.

If the larger probe agrees, the samples were few and had large rounding errors, so they may differ again when they are
generated again. This mismatch is tolerated, unless it is too large to be chance. A probe can miss a fault, because it
has no episodes and its engine has just received fresh weights.

No probe averages out a router's near-tie in a token that all prompts share, such as one of a system prompt. So the
learner first scores a MoE's samples again with such ties broken differently. If they agree then, the engine is right.

An engine whose tokens don't follow its own log-probs (learner/checks/sampler_check.py) is wrong without a larger probe,
since that test already excludes chance. It may need many steps, so its second failure stops the run, however late.
"""

import math
from collections import defaultdict

from megarl.config import Config
from megarl.config.rollout import NO_DRAFTS
from megarl.learner.checks.agreement import Probe
from megarl.learner.checks.mismatch_limits import LIMIT_KEY, Mismatch, MismatchError, mismatch_limit
from megarl.learner.checks.sampler_check import WINDOW_TOKENS, Draws
from megarl.learner.learner import Learner
from megarl.learner.modules.routing import other_ties
from megarl.loop.evidence import Evidence
from megarl.loop.job import Job
from megarl.rollout.engines.adapters import serves_adapters
from megarl.rollout.source import RolloutSource
from megarl.rollout.weight_sync.transfer import listed
from megarl.runtime.messages.log import CORRECTED, alarm
from megarl.types import Rollout, UntrustedSamplesError

# The significance threshold for an engine that a larger probe has cleared. Mean mismatch times prompts is summed over
# consecutive checks above the limit. If that sum divided by this many prompts still exceeds the limit, it is no chance.
ENOUGH_PROMPTS = 16
TIE_BREAKS = 16  # how many ways of breaking the routers' near-ties are tried


class SuspectedMismatch(UntrustedSamplesError):
    """The log-probs of some engines differ from the learner's, so their samples must not be used.

    No weight has changed yet.
    """

    def __init__(self, of_engines: dict[int, Mismatch], suspects: list[int]) -> None:
        """`of_engines` has the mismatch of every engine that was checked. The message describes the first suspect."""
        super().__init__(f"the log-probs of rollout engine {suspects[0]} {of_engines[suspects[0]]}")
        self.of_engines, self.suspects = of_engines, suspects


class BiasedSampler(SuspectedMismatch):
    """The tokens of some engines don't follow the log-probs that those engines report."""

    def __init__(self, of_engines: dict[int, Mismatch], biased: dict[int, Draws]) -> None:
        super().__init__(of_engines, [*biased])
        engine = self.suspects[0]
        self.args = (f"the tokens of rollout engine {engine} don't follow its log-probs: {biased[engine]}",)


class EngineGuard:
    """Decides whether to trust each engine's samples. Every method is collective, and all ranks decide alike."""

    def __init__(self, job: Job, source: RolloutSource, evidence: Evidence) -> None:
        self._job, self._source, self._evidence = job, source, evidence
        self._cleared: set[int] = set()  # engines that have passed a larger probe since samples were last accepted
        # Engine -> the part of its mean mismatch that the routers' near-ties explain, since samples were last accepted
        self._explained_by_ties: dict[int, float] = {}
        # Engine -> mean mismatch times prompts, summed over its latest consecutive checks above the limit
        self._tolerated: dict[int, float] = {}
        self._restarted: set[int] = set()  # engines that the guard has restarted, and that have passed no check since
        self._draws = defaultdict[int, Draws](Draws)  # by engine: of the latest accepted steps
        self._biased: set[int] = set()  # engines that have been restarted for their sampler

    def judge(self, of_engines: dict[int, Mismatch], limit: float) -> None:
        """Raise SuspectedMismatch if an engine's mismatch on a step's or an evaluation's samples exceeds the limit.

        An excess is accepted if the routers' near-ties explain it, or if a larger probe has cleared the engine and the
        excess may be chance. Accepting the samples ends both allowances. Raises BiasedSampler if these samples, alone
        or with those of the latest steps, show that an engine's tokens don't follow its log-probs.
        """
        over_limit = [
            engine
            for engine, mismatch in of_engines.items()
            if mismatch.exceeds(limit + self._explained_by_ties.get(engine, 0))
        ]
        if suspects := [engine for engine in over_limit if not self._may_be_chance(engine, of_engines[engine], limit)]:
            raise SuspectedMismatch(of_engines, suspects)
        self._judge_samplers(of_engines, limit)
        self._cleared = set()
        self._explained_by_ties = {}
        self._restarted -= of_engines.keys() - over_limit
        for engine, mismatch in of_engines.items():
            self._tolerated[engine] = self._accumulated_mismatch(engine, mismatch) if engine in over_limit else 0

    def _judge_samplers(self, of_engines: dict[int, Mismatch], limit: float) -> None:
        """Raise BiasedSampler, or add the engines' draws to their earlier ones."""
        totals, biased = {}, {}
        for engine, mismatch in of_engines.items():
            if mismatch.draws.tokens:
                # The entropy is the learner's, so it may differ from the engine's about as much as the log-probs do.
                draws = mismatch.draws.allowing(max(limit, 2 * mismatch.mean))
                totals[engine] = self._draws[engine] + draws
                for tested in (totals[engine], draws):
                    if tested.is_biased(mismatch.cap):
                        biased[engine] = tested
        if biased:
            raise BiasedSampler(of_engines, biased)
        for engine, total in totals.items():
            self._draws[engine] = total if total.tokens < WINDOW_TOKENS else Draws()

    def resolve(self, suspicion: SuspectedMismatch, learner: Learner, rollout: Rollout | None) -> None:
        """Discard the suspect engines' samples, find out which engines are wrong, and prepare to sample again.

        The rollout, which only rank 0 has, is kept for `megarl replay`. A single wrong engine is restarted. Raises
        MismatchError if several are wrong, or if a restarted engine is wrong again.
        """
        job, mismatches = self._job, suspicion.of_engines
        limit = mismatch_limit(job.config)
        is_biased = isinstance(suspicion, BiasedSampler)
        finding = str(suspicion) if is_biased else self._describe_mismatch(suspicion.suspects, mismatches, limit)
        replay_hint = self._evidence.keep(rollout, finding, spare=False)
        self._source.discard({*suspicion.suspects}, job.done)
        if is_biased:
            self._evidence.confirm(finding)
            self._restart_sampler_or_end_run(suspicion.suspects, finding)
            self._source.prefetch(job.done)
            return

        # 1. A suspect is right if the routers' near-ties explain its mismatch.
        agreeing = self._rescore_with_other_ties(suspicion, learner, rollout, limit)
        for engine, remaining_mismatch in agreeing.items():
            self._explained_by_ties[engine] = mismatches[engine].judged - remaining_mismatch.judged
        if agreeing:
            example = next(iter(agreeing))
            finding += (
                f"; with near-ties in MoE routing broken differently, those of engine {example} {agreeing[example]}"
            )
        suspects = [engine for engine in suspicion.suspects if engine not in agreeing]

        # 2. A suspect is wrong if a larger probe has cleared it already, or if its log-probs are NaN or Inf.
        wrong = [engine for engine in suspects if engine in self._cleared or not math.isfinite(mismatches[engine].mean)]

        # 3. A larger probe decides about the other suspects.
        if undecided := [engine for engine in suspects if engine not in wrong]:
            groups = self._source.larger_probe(learner, job.done, undecided)
            if job.stop.reason:
                return
            probed = self._measure(learner, None if groups is None else Rollout([], probe=groups))
            wrong += [engine for engine in undecided if engine in probed and probed[engine].exceeds(limit)]
            self._cleared |= {*undecided} - {*wrong}
            if examples := [engine for engine in (*wrong, *undecided) if engine in probed]:
                finding += f"; in a larger probe, those of engine {examples[0]} {probed[examples[0]]}"

        if wrong:
            self._evidence.confirm(finding)
            self._restart_or_end_run(wrong, finding, replay_hint)
        else:
            job.log.say(f"{finding}, which is within the limit; the samples are generated again")
        self._source.prefetch(job.done)

    def _restart_sampler_or_end_run(self, biased: list[int], finding: str) -> None:
        """Log an alarm and restart the one engine with a biased sampler, or end the run by raising MismatchError."""
        engine = biased[0]
        if len(biased) > 1 or engine in self._biased:
            cause = "several engines are wrong" if len(biased) > 1 else "a restart has not helped"
            self._job.store.commit(wait=True)
            raise MismatchError(
                f"{finding}; {cause}. vLLM's sampler is biased: try {NO_DRAFTS}, remove vLLM's "
                f"plugins and rollout.vllm, and test the GPUs (a higher {LIMIT_KEY} allows such a difference)"
            )
        self._job.log.say(
            alarm(
                CORRECTED,
                f"{finding}; its samples are discarded, and engine {engine} is restarted",
                name="engine_mismatch",
            )
        )
        self._biased.add(engine)
        self._draws[engine] = Draws()
        self._source.restart(engine, "stopped for its biased sampler")

    def _restart_or_end_run(self, wrong: list[int], finding: str, replay_hint: str) -> None:
        """Log an alarm and restart the one wrong engine, or end the run by raising MismatchError.

        The run ends if several engines are wrong, or if the engine has passed no check since the guard last restarted
        it. A checkpoint that is being written is completed first.
        """
        job = self._job
        if len(wrong) > 1 or self._restarted.intersection(wrong):
            cause = "several engines are wrong" if len(wrong) > 1 else "a restart has not helped"
            lora_hint = "try rollout.lora=merged, " if serves_adapters(job.config) else ""
            job.store.commit(wait=True)
            raise MismatchError(
                f"{finding}; {cause}. The weights had the learner's checksums at the sync, so the two compute "
                f"different things: {lora_hint}compare them with {diff_command(job.config)}, and test the "
                f"GPUs{replay_hint}"
            )
        engine = wrong[0]
        job.log.say(
            alarm(
                CORRECTED,
                f"{finding}; its samples are discarded, and engine {engine} is restarted{replay_hint}",
                name="engine_mismatch",
            )
        )
        self._restarted.add(engine)
        self._cleared.discard(engine)
        self._source.restart(engine, "stopped for its wrong log-probs")

    def _may_be_chance(self, engine: int, mismatch: Mismatch, limit: float) -> bool:
        """Return whether an engine's mismatch above the limit may be chance, so that it can be tolerated.

        A larger probe must have cleared the engine, and its accumulated mismatch be at most limit * ENOUGH_PROMPTS.
        """
        return engine in self._cleared and self._accumulated_mismatch(engine, mismatch) <= limit * ENOUGH_PROMPTS

    def _accumulated_mismatch(self, engine: int, mismatch: Mismatch) -> float:
        """Return mean mismatch times prompts, summed over this check and the tolerated ones directly before it."""
        return self._tolerated.get(engine, 0) + mismatch.judged * mismatch.prompts

    def _rescore_with_other_ties(
        self, suspicion: SuspectedMismatch, learner: Learner, rollout: Rollout | None, limit: float
    ) -> dict[int, Mismatch]:
        """Score the rollout again with the MoE routers' near-ties broken in up to TIE_BREAKS other ways.

        Return the suspects that one of these ways brings within the limit, each with its mismatch under that routing.
        The result is empty for a dense model.
        """
        mismatches = suspicion.of_engines
        agreeing: dict[int, Mismatch] = {}
        if not learner.arch.experts:
            return agreeing
        unexplained = [engine for engine in suspicion.suspects if mismatches[engine].mean < math.inf]
        if not unexplained:
            return agreeing
        # These measurements cover only a part of the judged samples, so the improvement must cover the whole excess.
        baseline = self._measure(learner, rollout)
        for tie_break in range(TIE_BREAKS):
            with other_ties(learner.policy.module, learner.mesh, tie_break):
                rerouted = self._measure(learner, rollout)
            for engine in unexplained:
                if engine not in rerouted:
                    continue
                excess = max(mismatches[engine].judged, baseline[engine].judged) - limit
                if baseline[engine].judged - rerouted[engine].judged >= excess:
                    agreeing[engine] = rerouted[engine]
            unexplained = [engine for engine in unexplained if engine not in agreeing]
            if not unexplained:
                break
        return agreeing

    def _measure(self, learner: Learner, rollout: Rollout | None) -> dict[int, Mismatch]:
        """Return each engine's log-prob mismatch with the learner, without judging it.

        The learner scores the rollout's probe and each engine's first samples. Only rank 0 has the rollout.
        """
        mismatches: dict[int, Mismatch] = {}
        job = self._job
        Probe(job.config, learner, rollout, judge=lambda measured, _: mismatches.update(measured), step=job.done)
        return mismatches

    def _describe_mismatch(self, suspects: list[int], mismatches: dict[int, Mismatch], limit: float) -> str:
        """Return a message with the first suspect's mismatch, the other suspects, and the rest's worst mismatch."""
        first_suspect, *other_suspects = suspects
        limit *= mismatches[first_suspect].limit_factor
        message = f"the log-probs of rollout engine {first_suspect} {mismatches[first_suspect]} ({LIMIT_KEY}={limit:g})"
        if other_suspects:
            noun = "engines" if len(other_suspects) > 1 else "engine"
            message += f", and likewise those of {noun} {listed([str(engine) for engine in other_suspects])}"
        if unsuspected_means := [mismatch.mean for engine, mismatch in mismatches.items() if engine not in suspects]:
            message += f"; the other engines' log-probs differ by at most {max(unsuspected_means):.2g}"
        return message


def diff_command(config: Config) -> str:
    """Return the `megarl diff` command line to suggest to the user: in bf16, unless the run's precision is fp32."""
    if config.model.precision == "fp32":
        return "megarl diff MODEL"
    return "megarl diff MODEL --precision bf16"
