"""avg@k and pass@k against closed forms and enumeration, their intervals against textbook values and repetition."""

from itertools import combinations
from math import comb

import numpy as np
import pytest

from megarl.monitoring import pass_at_k as estimates
from megarl.monitoring.pass_at_k import Estimate, mean_estimate, reported_ks
from megarl.monitoring.problem_values import pass_values
from megarl.rewards.tally import Tally


def pass_at_k(correct, n, k):
    return pass_values([Tally(right, n - right) for right in correct], k).value


def estimate(correct, n, k, numbers=None):
    return estimates.estimate([Tally(int(right), int(n - right)) for right in correct], k, numbers)


def binomial(n, rate):
    return np.array([comb(n, c) * rate**c * (1 - rate) ** (n - c) for c in range(n + 1)])


@pytest.mark.parametrize("n", [1, 2, 5, 6])
def test_pass_at_k_is_the_share_of_all_subsets_of_k_samples_that_hold_a_right_one(n):
    for right in range(n + 1):
        samples = [i < right for i in range(n)]
        for k in range(1, n + 1):
            subsets = list(combinations(samples, k))
            assert pass_at_k([right], n, k)[0] == pytest.approx(sum(map(any, subsets)) / len(subsets), abs=1e-12)


@pytest.mark.parametrize("rate", [0.0, 0.07, 0.5, 0.93, 1.0])
@pytest.mark.parametrize(("n", "k"), [(4, 1), (4, 2), (16, 8), (16, 16), (200, 100)])
def test_pass_at_k_is_unbiased_for_its_closed_form(rate, n, k):
    expected = binomial(n, rate) @ pass_at_k(range(n + 1), n, k)
    assert expected == pytest.approx(1 - (1 - rate) ** k, abs=1e-9)


def test_avg_at_n_is_the_share_of_right_samples():
    assert estimate([0, 3, 4, 1], 4, 1).value == pytest.approx(8 / 16)
    assert estimate([0, 3, 4, 1], 4, 4).value == pytest.approx(3 / 4)


def test_the_variance_over_samples_of_avg_is_unbiased():
    rates, n = [0.1, 0.5, 0.9], 4
    estimates = [[estimate([c], n, 1).sample_variance for c in range(n + 1)] for _ in rates]
    expected = sum(binomial(n, rate) @ np.array(of_c) for rate, of_c in zip(rates, estimates, strict=True)) / 9
    assert expected == pytest.approx(sum(rate * (1 - rate) / n for rate in rates) / 9)


def test_the_variance_over_samples_of_pass_is_that_of_a_binomial_count():
    n, k, right = 6, 3, 2
    values = pass_at_k(range(n + 1), n, k)
    chances = binomial(n, right / n)
    variance = chances @ values**2 - (chances @ values) ** 2
    assert estimate([right], n, k).sample_variance == pytest.approx(variance * n / (n - 1))


def test_thousands_of_samples_are_no_trouble():
    found = estimate([0, 1, 700, 2048], 2048, 1024)
    assert found.value == pytest.approx((0 + 0.5 + 1 + 1) / 4)
    assert found.over_samples[0] < found.value < found.over_samples[1]


def test_an_interval_is_wilsons_where_the_draws_are_independent():
    low, high = Estimate(0.8, 0.8, 0.8, 10, 10, 0.8 * 0.2 / 10, None).over_problems  # 8 of 10
    assert (low, high) == (pytest.approx(0.4902, abs=1e-4), pytest.approx(0.9433, abs=1e-4))


def test_a_repeated_problem_counts_once_in_the_interval_over_problems():
    once, repeated = estimate([0, 3, 4, 1], 4, 1), estimate([0, 3, 4, 1] * 5, 4, 1, np.arange(20) % 4)
    assert repeated.over_problems == pytest.approx(once.over_problems) and repeated.problems == 4


def test_nothing_right_still_has_a_width():
    nothing = estimate([0] * 32, 4, 1)
    assert nothing.over_problems == (0, pytest.approx(0.107, abs=1e-3))  # 0 of 32
    assert nothing.over_samples == (0, pytest.approx(0.0291, abs=1e-3))  # 0 of 128
    assert estimate([4] * 32, 4, 1).over_samples[1] == 1


def test_one_problem_or_one_sample_says_nothing_about_others():
    assert estimate([1], 4, 1).over_problems is None and estimate([1], 4, 1).over_samples is not None
    assert estimate([1, 0], 1, 1).over_samples is None and estimate([1, 0], 1, 1).over_problems is not None


@pytest.mark.parametrize("k", [1, 4])
def test_the_intervals_cover_what_they_say_19_times_in_20(k):
    rng, n, problems, repeats = np.random.default_rng(0), 8, 150, 600
    hits = {"problems": 0, "samples": 0}
    of_all = np.mean(1 - (1 - rng.beta(1, 2, size=200_000)) ** k)
    for _ in range(repeats):
        rates = rng.beta(1, 2, size=problems)
        found = estimate(rng.binomial(n, rates), n, k)
        of_these = np.mean(1 - (1 - rates) ** k)
        hits["problems"] += found.over_problems[0] <= of_all <= found.over_problems[1]
        hits["samples"] += found.over_samples[0] <= of_these <= found.over_samples[1]
    assert all(0.92 < count / repeats < 0.98 for count in hits.values()), hits


def test_the_mean_over_sets_counts_every_set_the_same():
    small, large = estimate([4, 0], 4, 1), estimate([2, 0] * 50, 4, 1)
    mean = mean_estimate([small, large])
    assert mean.value == pytest.approx((0.5 + 0.25) / 2)
    assert mean.problem_variance == pytest.approx((small.problem_variance + large.problem_variance) / 4)
    assert (mean.problems, mean.samples) == (102, 408)
    assert mean_estimate([small, estimate([1], 4, 1)]).over_problems is None


def test_a_set_that_is_all_wrong_is_not_certain_in_the_mean_either():
    rng, hits, repeats = np.random.default_rng(0), 0, 600
    for _ in range(repeats):  # like GSM8K and AIME for a small model
        large, hard = (estimate(rng.binomial(1, [rate] * count), 1, 1) for rate, count in ((0.8, 1319), (0.03, 30)))
        low, high = mean_estimate([large, hard]).over_problems
        hits += low <= (0.8 + 0.03) / 2 <= high
    assert hits / repeats > 0.93, hits


def test_pass_is_reported_at_powers_of_two_and_at_n():
    assert [reported_ks(n) for n in (1, 2, 4, 6, 16)] == [[1], [2], [2, 4], [2, 4, 6], [2, 4, 8, 16]]


@pytest.mark.parametrize("n", [16, 64, 256])
def test_the_interval_of_a_pass_at_k_near_1_stays_near_1(n):
    correct = [round(n * count / 64) for count in (41, 38, 28, 34, 41, 30)]
    assert min(estimate(correct, n, k).over_samples[0] for k in range(n // 2, n + 1)) > 0.9
    assert n < 64 or min(estimate(correct, n, k).over_samples[0] for k in range(16, n + 1)) > 0.9
