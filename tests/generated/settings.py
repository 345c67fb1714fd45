"""The settings of a case: a variant of each of its levels, changed until megarl accepts them."""

import random
from collections import Counter

from generated import advice, on_gpus
from generated.conflicts import rightly_refuses
from generated.factors import BASE, FACTORS

FIRST_STEPS = 2  # of a first stage: not a whole epoch
ATTEMPTS = 60
MAY_GROW = {"learner.micro_batch_tokens"}  # as advised: a step still has several micro-batches
KEYS_OF = {
    factor: {key for variants in levels.values() for variant in variants for key in variant} - {"run.track_kl"}
    for factor, levels in FACTORS.items()  # a teacher without a KL has it tracked, which counts as kl=off
}


class Refused(Exception):
    """megarl's line."""


class Contradiction(Refused):
    """Of the config alone, without its models and data."""


class DeadEnd(Exception):
    """A refusal of a valid case, or one whose advice doesn't help."""


class Settings:
    """`variants`: factor -> its settings. If none are given they are drawn, and drawn again if megarl refuses them."""

    def __init__(self, case, variants=None):
        self.case, self.rng, self.is_fixed = case, random.Random(case.seed), bool(variants)
        self.variants = variants or {factor: self._draw(factor) for factor in FACTORS}
        self.advised, self.refusals, self._drawn_for = {}, [], Counter()
        self._advised_first = {}  # for a first stage that leaves out the factor of an advised key

    def _draw(self, factor):
        return self.rng.choice(FACTORS[factor][self.case.levels[factor]])

    @property
    def covered(self):
        """The levels that no advice has changed. A boundary counts also where it was refused."""
        advised = {key: value for key, value in self.advised.items() if key not in self.variants["boundary"]}
        return {
            factor: self.case.levels[factor]
            for factor, own in self.variants.items()
            if factor == "boundary" or all(own.get(key) == advised[key] for key in advised.keys() & KEYS_OF[factor])
        }

    def stages(self):
        """Name -> settings of each run, in their order."""
        last = self._merged(self.advised)
        if "+first" not in last:
            return {"whole": last}
        without, changes = last.get("+first_without", ()), last["+first"] | {"run.steps": FIRST_STEPS}
        reset = {key for factor in without for key in KEYS_OF[factor]} - self.variants["boundary"].keys()
        advised = {key: value for key, value in self.advised.items() if key not in reset}
        first = self._merged(advised, [*without, "retention", "monitoring"]) | changes
        first |= {key: advised[key] for key in last["+first"].keys() & advised.keys()}
        if "recipe" in without:
            first = {key: value for key, value in first.items() if not key.startswith(("recipe.", "run.track_kl"))}
            first |= {"recipe.old_policy": "rollout"} if first.get("schedule.max_staleness") else {}
        first = {key: value for key, value in (first | self._advised_first).items() if value is not advice.REMOVED}
        steps = FIRST_STEPS + (BASE | last)["run.steps"]
        return {"first": first, "whole": last | {"run.init_from": "first", "run.steps": steps}}

    def _merged(self, advised, without=()):
        merged = {"+policy": (), "+teacher": ()}
        for factor, own in self.variants.items():
            for key, value in ({} if factor in without else own).items():
                merged[key] = merged[key] + value if key in ("+policy", "+teacher") else value
        merged = on_gpus.adapted(merged) if "+gpus" in merged else merged
        merged = {key: value for key, value in (merged | advised).items() if value is not advice.REMOVED}
        if merged.get("rollout.lora") == "OTHER":  # vLLM's LoRA kernels for GPUs have no fp32
            is_merged = "model.precision" in merged or "+gpus" in merged
            merged["rollout.lora"] = "merged" if is_merged else "adapters"
        if merged.get("run.keep_best") == "BEST":
            sets, k = merged.get("data.eval"), (BASE | merged)["eval.samples_per_prompt"]
            best = f"eval/a/avg@{k}" if isinstance(sets, dict) and len(sets) > 1 else f"eval/pass@{k}"
            best = "eval/score" if "tasks" in merged or "signed" in merged.get("reward.name", "") else best
            merged["run.keep_best"] = "validation/loss" if "+command" in merged else best
        return merged

    def negotiate(self, attempt):
        """Repeat an attempt until it raises no Refused, and return its result. Raises DeadEnd."""
        for _ in range(ATTEMPTS):
            try:
                return attempt()
            except Refused as refused:
                self._react(str(refused), isinstance(refused, Contradiction))
        raise DeadEnd(f"no variant of these levels is accepted: {self._drawn_for.most_common(1)[0][0]}")

    def _react(self, line, is_contradiction):
        """Follow advice that leaves all variants as they are, or is about the boundary; else draw other variants."""
        named, boundary = {*advice.keys_in(line)}, self.variants["boundary"]
        is_about_boundary = named & boundary.keys() or "+teacher" in boundary and "model.reference" in named
        own = set() if is_about_boundary else {key for variant in self.variants.values() for key in variant}
        settings = BASE | self._merged(self.advised)
        ways = [way for way in advice.ways_on(line, settings) if not way.keys() & own - MAY_GROW]
        if ways and line in self.refusals:
            followed = next((way for way in ways if way.items() <= self.advised.items()), {})
            if "+first_without" not in settings or followed.items() <= self._advised_first.items():
                raise DeadEnd(f"refused again after following its advice: {line}")
            self._advised_first |= followed
        elif ways:
            self.refusals.append(line)
            self.advised |= ways[0] if self.is_fixed else self.rng.choice(ways)
        elif self.is_fixed or is_about_boundary or not (is_contradiction or rightly_refuses(line, settings)):
            raise DeadEnd(f"valid settings are refused, or the advice can't be followed: {line}")
        else:
            again = [factor for factor, variant in self.variants.items() if named & variant.keys()]
            again += [name for name in ("recipe", "family", "teacher", "stage") if self.rng.random() < 0.5]
            self.variants = self.variants | {factor: self._draw(factor) for factor in again}
            self.advised, self._advised_first, self.refusals = {}, {}, []
            self._drawn_for[line] += 1
