"""The table of factors is complete, and its conflicts are those that megarl refuses."""

import random

import pytest

from generated import advice
from generated.cases import Case, cases_with, pairs_of, random_case, valid_pairs
from generated.conflicts import UNDECIDABLE
from generated.coverage import covered, trained
from generated.factors import BASE, FACTORS, NOT_FACTORS
from megarl.algorithms import RECIPES

VARIANTS = [variant for levels in FACTORS.values() for variants in levels.values() for variant in variants]


def test_every_config_key_is_varied_or_has_a_reason_why_not():
    varied = {key for variant in VARIANTS for key, value in variant.items() if key not in BASE or value != BASE[key]}
    varied |= {key for variant in VARIANTS for key in variant.get("+first", ())}
    excused = {key for keys in NOT_FACTORS.values() for key in keys.split()}
    varied = {key for key in varied if not key.startswith("+")} - {"recipe"}
    assert sorted({*advice.KEYS} - varied - excused) == [], "add them to a factor, or to NOT_FACTORS"
    assert sorted((varied | excused) - {*advice.KEYS}) == [], "these are no config keys"
    assert sorted(varied & excused) == []


def test_every_recipe_is_a_variant():
    assert sorted(RECIPES.keys() - {variant.get("recipe") for variant in VARIANTS}) == []


def test_few_valid_cases_have_the_pairs_that_are_left():
    left = set(random.Random(0).sample(sorted(valid_pairs(), key=sorted), 150))
    left |= UNDECIDABLE
    cases = [pairs_of(case.levels) for case in cases_with(left, seed=0)]
    assert left <= set().union(*cases) <= valid_pairs()
    assert len(cases) < len(FACTORS["family"]) + 6  # a case has one family
    assert left - UNDECIDABLE <= set().union(*(pairs for pairs in cases if not pairs & UNDECIDABLE))


def test_a_pair_is_covered_only_by_a_case_that_has_passed_with_it_and_with_nothing_unchecked():
    pair = frozenset({("lora", "on"), ("precision", "bf16")})
    record = {"case": "lora=on,precision=bf16,seed=0", "failure": None, "changed": [], "unchecked": []}
    unchecked = record | {"unchecked": ["from step 1 on: ..."]}
    others = [record | {"failure": "oracle: ..."}, record | {"changed": ["lora"]}]
    assert pair in covered([record]) and pair not in covered([unchecked, *others])
    assert pair in trained([unchecked]) and pair not in trained(others)


def test_a_case_is_named_by_a_text_that_gives_it_again():
    assert all(Case.parse(str(case)) == case for case in map(random_case, range(20)))


@pytest.mark.parametrize(
    ("line", "ways"),
    [
        ("learner.offload=all frees memory; use offload=none", [{"learner.offload": "none"}]),
        ("learner.replay_routes=true, but this model has no experts; use false", [{"learner.replay_routes": False}]),
        (
            "rollout.top_p=0.8: biased; use top_p=1 and top_k=0, or set rollout.allow_truncated_sampling=true",
            [{"rollout.top_p": 1, "rollout.top_k": 0}, {"rollout.allow_truncated_sampling": True}],
        ),
        ("rollout.stop is for single turns; remove it", [{"rollout.stop": advice.REMOVED}]),
        ("rollout.stop is set; remove rollout.vllm.enforce_eager=false", [{"rollout.vllm": advice.REMOVED}]),
        ("no demonstrations fit; increase rollout.max_response_tokens", [{"rollout.max_response_tokens": 12}]),
        ("run.seed=1 is unlucky; try again", []),
    ],
)
def test_advice_is_read_as_settings(line, ways):
    assert advice.ways_on(line, {}) == ways
