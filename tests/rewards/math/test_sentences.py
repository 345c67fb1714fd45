"""Leniently, a value in any accepted notation is graded alike alone and within ordinary sentences."""

import random

import pytest

from megarl.rewards.extraction import lenient_answer
from megarl.rewards.math.reference import reference_answer
from megarl.rewards.pool import RewardPool

SENTENCES = (
    "Answer: her balance is {}",
    "The answer is that it falls to {} after 4 days.",
    "The total is {}.",
    "Answer: Tom ran {}",
    "She had 3 and lost 9 in the first 2 rounds, so she has {} in all.",
    "First we add 3 and 9.\nOn the 2nd day it reaches **{}**.",
    "<answer>If x is 3, the result is {}, not 9.</answer>",
    "For 3 people, that makes {} each. I hope this helps!",
)
SIGNS = ("", "", "-", "−", "negative ")
NUMBERS = {  # a notation, and its value
    "16": "16", "1,600": "1600", "12 500": "12500", "16.5": "16.5", "7,25": "7.25", "5/8": "0.625", "2 1/2": "2.5",
    "2½": "2.5",
    "¾": "0.75", r"\frac{5}{8}": "0.625", r"2\frac{1}{2}": "2.5", "1.6e3": "1600", r"2 \times 10^5": "200000",
    "2 × 10^5": "200000", r"6\sqrt{2}": r"\sqrt{72}", r"\sqrt{2}": "2^{1/2}", "2π": r"2\pi",
    r"0.\overline{3}": "1/3",
}  # fmt: skip
SCALES = {"": "1", " million": "1000000", " thousand": "1000", " dozen": "12"}
UNITS = ("", "", " hours", " km", " m", " km/h", " miles per hour", " square feet", " cm²", "°C", " degrees", " eggs")
WHOLE = (
    *("25%", r"25\%", "25 percent", "-$16", "$1,600", "€16", r"\$16.50", "$16 million", "8:30 p.m.", "5:2", "(3, 4)"),
    *(
        "[1, 2)",
        "x < 7",
        "5–7",
        "3 hours 20 minutes",
        r"$\frac{1}{2}$ hours",
        r"\(x^2+1\)",
        r"5\text{ cm}^2",
        "±2",
        "5km",
    ),
    *("at least 5", "5 or more", "5 squared", "half of 10", "5 and a half", "5 out of 8", "more than 5", "5 thirds"),
    *("1 in 6", "3 lakh", "2 crore", "4 mln", "$7 bn"),
)


@pytest.fixture(scope="module")
def grade():
    with RewardPool(lenient=True, cpu_seconds=20) as pool:
        yield lambda response, truths: [bool(v.score) for v in pool.grade([(response, t, False) for t in truths])]


def assert_alike(grade, value, truths):
    alone = grade(f"Answer: {value}", truths)
    for sentence in SENTENCES:
        response = sentence.format(value)
        assert grade(response, truths) == alone, (response, lenient_answer(response), truths)
    return alone


@pytest.mark.processes
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(1, 8))])
def test_a_value_is_graded_alike_alone_and_in_sentences(grade, seed):
    rng, right = random.Random(seed), 0
    for _ in range(25):
        sign, number, unit = rng.choice(SIGNS), rng.choice([*NUMBERS]), rng.choice(UNITS)
        scale = rng.choice([*SCALES]) if number in ("16", "16.5", "1,600") else ""
        size = NUMBERS[number] if not scale else str(float(NUMBERS[number]) * int(SCALES[scale]))
        value, opposite = (f"-{size}", size) if sign else (size, f"-{size}")
        truths = [value, opposite, rf"{value}\text{{ minutes}}", "2", "4", "3", "9"]
        is_right, is_opposite, has_other_unit, *others = assert_alike(grade, sign + number + scale + unit, truths)
        assert not is_opposite and not any(others) and not (unit and has_other_unit), sign + number + scale + unit
        right += is_right
    assert right >= 20


@pytest.mark.processes
@pytest.mark.parametrize("value", WHOLE)
def test_no_part_of_a_value_is_taken_for_it(grade, value):
    itself, *parts = assert_alike(grade, value, [value, "1", "2", "3", "4", "7", "8", "9", "10", "20", "30"])
    assert itself and not any(parts)
    assert not grade(SENTENCES[2].format(value), ["5"])[0] or value in (r"5\text{ cm}^2", "5km")


@pytest.mark.parametrize(
    "text",
    [
        "Answer: Ann is 5 and Bob is 7",
        "Tom has 3 apples but Ann has 5 pears.",
        "The result is not 5.",
        "It can't be 5.",
    ],
)
def test_a_sentence_that_leaves_its_answer_unclear_has_none(text):
    assert lenient_answer(text) is None


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        ("She has 9 left.\nSo she makes 2 * 9 = $<<2*9=18>>18 in all", "$18"),
        ("The low is - 7.", "- 7"),
        ("Her scores are:\n- 7", "7"),
        ("So a mat costs $5 more than a towel.", "$5"),
        ("The count was 5 in 2020.", "5"),
    ],
)
def test_what_stands_beside_a_value_is_told_from_its_parts(text, answer):
    assert lenient_answer(text) == answer


@pytest.mark.parametrize("value", ["-$16", "−7", "16 million", "2 1/2 miles", "5 hours", "negative 7", "60 km/h"])
def test_a_ground_truth_in_a_sentence_is_read_whole_too(value):
    assert reference_answer(f"In the end it is {value}.") == lenient_answer(f"Answer: {value}")
