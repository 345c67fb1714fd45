"""Cases: one level of each factor, and a seed for the variants. Fixed ones, random ones, and the covering array."""

import random
from dataclasses import dataclass
from itertools import combinations

import covertable

from generated.conflicts import CONFLICTS, RULES
from generated.factors import FACTORS
from generated.on_gpus import LATENT

PLAIN = {factor: next(iter(levels)) for factor, levels in FACTORS.items()}
# A case on emulated GPUs takes several times as long, so few have that level.
ON_GPUS, SHARE_ON_GPUS, LONG = {"device": "gpu"}, 0.1, ("boundary", "long_run")
OTHER_FACTORS = {factor: [*levels] for factor, levels in FACTORS.items() if factor not in ON_GPUS}


@dataclass(frozen=True)
class Case:
    levels: dict
    seed: int = 0

    @classmethod
    def of(cls, seed=0, **levels):
        return cls(PLAIN | levels, seed)

    @classmethod
    def parse(cls, text):
        """The inverse of str."""
        levels = dict(part.split("=") for part in text.split(","))
        return cls.of(int(levels.pop("seed", 0)), **levels)

    def __str__(self):
        named = [f"{factor}={level}" for factor, level in self.levels.items() if level != PLAIN[factor]]
        return ",".join([*named, f"seed={self.seed}"])


def pairs_of(levels):
    return set(map(frozenset, combinations(levels.items(), 2)))


def valid_pairs():
    levels = [(factor, level) for factor in FACTORS for level in FACTORS[factor]]
    return {frozenset(pair) for pair in combinations(levels, 2) if pair[0][0] != pair[1][0]} - CONFLICTS


def random_case(seed):
    """A valid case. Half of the factors are plain, or most cases would have every slow level."""
    rng = random.Random(seed)
    while True:
        levels = PLAIN | {factor: rng.choice(levels) for factor, levels in OTHER_FACTORS.items()}
        levels |= {factor: PLAIN[factor] for factor in [*OTHER_FACTORS][2:-1] if rng.random() < 0.4}
        if _is_valid(levels):
            on_gpus = rng.random() < SHARE_ON_GPUS and _is_valid(levels | ON_GPUS)
            return Case(levels | ON_GPUS if on_gpus else levels, seed)


def covering_array(seed=0):
    """Cases in which every valid pair of levels occurs."""
    constraints = [
        {"operator": "not", "condition": {"operator": "and", "conditions": [*map(_is_in, rule.items())]}}
        for rule in RULES
    ]
    rows = [PLAIN | dict(row) for row in covertable.make(OTHER_FACTORS, constraints=constraints, salt=str(seed))]
    wanted = {(factor, level) for factor, levels in OTHER_FACTORS.items() for level in levels}
    while wanted:
        short = (row for row in rows if LONG in wanted or LONG not in row.items())
        row = max((row for row in short if _is_valid(row | ON_GPUS)), key=lambda row: len(wanted & row.items()))
        row |= ON_GPUS
        wanted -= row.items()
    return [Case(row, 1000 * seed + number) for number, row in enumerate(rows)]


def cases_with(pairs, seed):
    """Few cases that have these pairs, and are plain otherwise as far as that is valid."""
    rows, rng = [], random.Random(seed)
    for pair in sorted(map(sorted, pairs)):
        fitting = (row for row in rows if dict(pair) | row == row | dict(pair) and _is_valid(row | dict(pair)))
        if (row := next(fitting, None)) is None:
            rows.append(row := {})
        row |= pair
    cases = []
    for number, row in enumerate(rows):
        levels = PLAIN | ({"precision": "bf16"} if ON_GPUS.items() <= row.items() else {}) | row
        while conflicts := sorted(map(sorted, pairs_of(levels) & CONFLICTS)):
            factor = rng.choice([factor for factor, _ in conflicts[0] if factor not in row])
            levels[factor] = rng.choice([*FACTORS[factor]])
        cases.append(Case(levels, seed + number))
    return cases


def _is_valid(levels):
    is_latent_on_gpus = levels.get("family") in LATENT and ON_GPUS.items() <= levels.items()
    return not pairs_of(levels) & CONFLICTS and not (is_latent_on_gpus and levels.get("precision") == "fp32")


def _is_in(factor_and_levels):
    return {"operator": "in", "left": factor_and_levels[0], "values": factor_and_levels[1]}
