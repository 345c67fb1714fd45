"""What a run does about an engine whose log-probs differ from the learner's.

Its samples are discarded and generated again, and a larger probe decides about the engine. If that differs too, the
engine is restarted. The run stops if several engines are wrong, or a restarted one is wrong again.

If the larger probe agrees, the samples were few and rounding was large in them, so they may differ again. That is
tolerated, unless it is too much for chance: a probe has no episodes, and its engine has just got fresh weights.

No probe averages out a near-tie of a router in a token that all prompts share, as in a system prompt. So a MoE's
samples are first scored again with such ties broken otherwise. If they agree then, the engine is right.
"""

from __future__ import annotations

import math

from megarl.config import Config
from megarl.learner.agreement import LIMIT_KEY, Mismatch, MismatchError, Probe, mismatch_limit
from megarl.learner.learner import Learner
from megarl.learner.modules.routing import other_ties
from megarl.loop.evidence import Evidence
from megarl.loop.job import Job
from megarl.rollout.engines.adapters import serves_adapters
from megarl.rollout.source import RolloutSource
from megarl.rollout.weight_sync.transfer import listed
from megarl.types import Rollout, Untrustworthy

# Too much for chance: checks in a row that exceed the limit, and would if their sum were spread over so many prompts.
ENOUGH_PROMPTS = 16
TIE_BREAKS = 16  # ways of breaking the routers' near-ties that are tried


class Suspicion(Untrustworthy):
    """Some engines' samples must not be used. No weight has changed."""

    def __init__(self, of_engines: dict[int, Mismatch], suspects: list[int]) -> None:
        super().__init__(f"the log-probs of rollout engine {suspects[0]} {of_engines[suspects[0]]}")
        self.of_engines, self.suspects = of_engines, suspects


class EngineGuard:
    """Every method is collective, and all ranks decide alike."""

    def __init__(self, job: Job, source: RolloutSource, evidence: Evidence) -> None:
        self._job, self._source, self._evidence = job, source, evidence
        self._cleared: set[int] = set()  # by a larger probe, since samples were last accepted
        self._of_ties: dict[int, float] = {}  # the mean that the routers' near-ties explain, since then too
        self._tolerated: dict[int, float] = {}  # mean x prompts, summed over the checks in a row that were over
        self._restarted: set[int] = set()  # and not found right since

    def judge(self, of_engines: dict[int, Mismatch], limit: float) -> None:
        """Accept a step's or an evaluation's samples, or raise Suspicion."""
        over = [engine for engine, one in of_engines.items() if one.exceeds(limit + self._of_ties.get(engine, 0))]
        if suspects := [engine for engine in over if not self._may_be_chance(engine, of_engines[engine], limit)]:
            raise Suspicion(of_engines, suspects)
        self._cleared, self._of_ties = set(), {}
        self._restarted -= of_engines.keys() - over
        for engine, mismatch in of_engines.items():
            self._tolerated[engine] = self._summed(engine, mismatch) if engine in over else 0

    def resolve(self, suspicion: Suspicion, learner: Learner, rollout: Rollout | None) -> None:
        """Prepare for sampling again what was judged, or raise MismatchError. Only rank 0 has the rollout."""
        job, found, limit = self._job, suspicion.of_engines, mismatch_limit(self._job.config)
        what = self._observed(suspicion.suspects, found, limit)
        command = self._evidence.keep(rollout, what, spare=False)
        self._source.discard({*suspicion.suspects}, job.done)
        agreeing = self._with_other_ties(suspicion, learner, rollout, limit)
        self._of_ties |= {engine: found[engine].mean - one.mean for engine, one in agreeing.items()}
        for engine in [*agreeing][:1]:
            what += f"; with the routers' near-ties broken otherwise, those of engine {engine} {agreeing[engine]}"
        suspects = [engine for engine in suspicion.suspects if engine not in agreeing]
        wrong = [one for one in suspects if one in self._cleared or not math.isfinite(found[one].mean)]
        if asked := [engine for engine in suspects if engine not in wrong]:
            groups = self._source.larger_probe(learner, job.done, asked)
            if job.stop.reason:
                return
            larger = self._measure(learner, None if groups is None else Rollout([], probe=groups))
            wrong += [engine for engine in asked if engine in larger and larger[engine].exceeds(limit)]
            self._cleared |= {*asked} - {*wrong}
            if shown := [engine for engine in (*wrong, *asked) if engine in larger]:
                what += f"; in a larger probe, those of engine {shown[0]} {larger[shown[0]]}"
        if wrong:
            self._evidence.confirm(what)
        if len(wrong) > 1 or self._restarted.intersection(wrong):
            cause = "several engines are wrong" if len(wrong) > 1 else "a restart has not helped"
            adapters = "try rollout.lora=merged, " * serves_adapters(job.config)
            job.store.commit(wait=True)
            raise MismatchError(
                f"{what}; {cause}. The weights had the learner's checksums at the sync, so the two compute different "
                f"things: {adapters}compare them with {diff_command(job.config)}, and test the GPUs{command}"
            )
        if wrong:
            job.log.say(f"alarm: {what}; its samples are discarded, and engine {wrong[0]} is restarted{command}")
            self._restarted.add(wrong[0])
            self._cleared.discard(wrong[0])
            self._source.restart(wrong[0], "stopped for its wrong log-probs")
        else:
            job.log.say(f"{what}, which is within the limit; the samples are generated again")
        self._source.go_on(job.done)

    def _may_be_chance(self, engine: int, mismatch: Mismatch, limit: float) -> bool:
        return engine in self._cleared and self._summed(engine, mismatch) <= limit * ENOUGH_PROMPTS

    def _summed(self, engine: int, mismatch: Mismatch) -> float:
        return self._tolerated.get(engine, 0) + mismatch.mean * mismatch.prompts

    def _with_other_ties(
        self, suspicion: Suspicion, learner: Learner, rollout: Rollout | None, limit: float
    ) -> dict[int, Mismatch]:
        """Return the suspects that other routing of near-ties brings within the limit, and their mismatch with it."""
        found, agreeing = suspicion.of_engines, dict[int, Mismatch]()
        if not learner.arch.experts or not (left := [one for one in suspicion.suspects if found[one].mean < math.inf]):
            return agreeing
        plain = self._measure(learner, rollout)  # of a part of what was judged, so its gain must cover the excess
        for way in range(TIE_BREAKS):
            with other_ties(learner.policy.module, learner.mesh, way):
                other = self._measure(learner, rollout)
            for engine in (engine for engine in left if engine in other):
                excess = max(found[engine].mean, plain[engine].mean) - limit
                if plain[engine].mean - other[engine].mean >= excess:
                    agreeing[engine] = other[engine]
            if not (left := [engine for engine in left if engine not in agreeing]):
                break
        return agreeing

    def _measure(self, learner: Learner, rollout: Rollout | None) -> dict[int, Mismatch]:
        found: dict[int, Mismatch] = {}
        job = self._job
        Probe(job.config, learner, rollout, judge=lambda of_engines, _: found.update(of_engines), step=job.done)
        return found

    def _observed(self, suspects: list[int], found: dict[int, Mismatch], limit: float) -> str:
        first, *more = suspects
        words = f"the log-probs of rollout engine {first} {found[first]} ({LIMIT_KEY}={limit:g})"
        if more:
            words += f", and likewise those of engine{'s' * (len(more) > 1)} {listed([*map(str, more)])}"
        if others := [mismatch.mean for engine, mismatch in found.items() if engine not in suspects]:
            words += f"; the other engines' differ by at most {max(others):.2g}"
        return words


def diff_command(config: Config) -> str:
    return "megarl diff MODEL" + " --precision bf16" * (config.model.precision != "fp32")
