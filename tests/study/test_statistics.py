"""Intervals against closed forms, and how often they hold the truth."""

import numpy as np
import pytest

from megarl.study.statistics import difference, holm, interval, ratio, t_quantile

Z = 1.96  # half a 95% interval of a normal distribution, in standard deviations


def half_width(found):
    return (found.high - found.low) / 2


def test_many_problems_of_one_run_give_the_normal_interval_of_a_mean():
    scores = np.random.default_rng(0).random((1, 400))
    found = interval(scores)
    assert found.mean == pytest.approx(scores.mean())
    assert half_width(found) == pytest.approx(Z * scores.std(ddof=1) / 20, rel=0.08)


def test_many_runs_of_one_number_give_the_normal_interval_of_a_mean():
    scores = np.random.default_rng(1).random((100, 1))
    assert half_width(interval(scores)) == pytest.approx(Z * scores.std(ddof=1) / 10, rel=0.08)


@pytest.mark.parametrize(
    ("freedom", "expected"), [(1, 12.7062), (2, 4.3027), (4, 2.7764), (30, 2.0423), (511, 1.9646), (1e9, 1.9600)]
)
def test_quantiles_are_those_of_the_tables(freedom, expected):
    assert t_quantile(freedom) == pytest.approx(expected, rel=2e-3)


def test_few_runs_have_students_interval():
    found = interval(np.array([[0.0], [1.0], [2.0]]))
    assert (found.low, found.high) == pytest.approx((1 - 4.3027 / np.sqrt(3), 1 + 4.3027 / np.sqrt(3)), rel=1e-3)


def test_a_difference_of_few_runs_has_welchs_interval():
    left, right = np.array([[0.0], [1.0], [2.0]]), np.array([[5.0], [6.0], [7.0]])
    assert half_width(difference(left, right)) == pytest.approx(2.7764 * np.sqrt(2 / 3), rel=1e-3)  # freedom 4
    assert half_width(difference(left, np.full((3, 1), 5.0))) == pytest.approx(4.3027 / np.sqrt(3), rel=1e-3)  # 2


def test_a_ratio_is_of_geometric_means():
    found = ratio(np.array([[1.0], [4.0]]), np.array([[6.0], [6.0]]))
    assert found.mean == pytest.approx(1 / 3) and found.low * found.high == pytest.approx(1 / 9)


def test_runs_and_problems_both_count():
    rng = np.random.default_rng(2)
    scores = rng.normal(size=(50, 1)) + rng.normal(size=(1, 50))
    of_runs, of_problems = scores.mean(axis=1).std(ddof=1), scores.mean(axis=0).std(ddof=1)
    expected = Z * np.sqrt((of_runs**2 + of_problems**2) / 50)
    assert half_width(interval(scores)) == pytest.approx(expected, rel=0.1)


def test_problems_are_paired_between_recipes():
    hard = np.random.default_rng(3).random((1, 300))
    found = difference(hard + 0.1, hard)
    assert (found.low, found.mean, found.high) == pytest.approx((0.1, 0.1, 0.1))


def test_what_is_solved_by_all_or_by_none_tells_little_and_one_number_nothing():
    found = difference(np.zeros((3, 30)), np.zeros((3, 30)))
    assert (found.low, found.high) == pytest.approx((-0.1, 0.1))
    alone = difference(np.ones((1, 1)), np.zeros((1, 1)))
    assert alone.low is alone.high is None and alone.shown("{:+.1f}") == "+1.0"


def test_paired_seeds_have_students_interval_of_their_differences():
    right = np.array([[10.0], [40.0], [20.0]])
    left = right + np.array([[0.0], [1.0], [2.0]])
    found = difference(left, right, paired=True)
    assert (found.mean, half_width(found)) == pytest.approx((1, 4.3027 / np.sqrt(3)), rel=1e-3)
    twice = ratio(2 * right, right, paired=True)
    assert (twice.low, twice.high) == pytest.approx((2, 2))


def test_runs_of_other_seeds_are_not_paired():
    runs = np.random.default_rng(4).random((100, 1))
    found = difference(runs, runs)
    assert found.mean == 0
    assert half_width(found) == pytest.approx(Z * np.sqrt(2) * runs.std(ddof=1) / 10, rel=0.08)


# Standard deviations of runs, of problems (of all recipes alike, and of one's own), and of an entry by itself.
WORLDS = {
    "a number of a run": (1, 1.0, 0.0, 0.0, 0.0),
    "problems alone": (100, 0.0, 0.4, 0.1, 0.25),
    "runs and problems": (100, 0.04, 0.4, 0.1, 0.25),
    "mostly runs": (100, 0.2, 0.4, 0.1, 0.25),
}
REPETITIONS = 400


def studies(rng, runs, world):
    """Scores of two recipes in many repetitions of a study; the truth of both is 0."""
    problems, of_runs, shared, own, noise = WORLDS[world]
    for _ in range(REPETITIONS):
        base = shared * rng.normal(size=problems)
        yield [
            of_runs * rng.normal(size=(runs, 1))
            + (base + own * rng.normal(size=problems))
            + noise * rng.normal(size=(runs, problems))
            for _ in range(2)
        ]


@pytest.mark.full
@pytest.mark.parametrize("world", WORLDS)
@pytest.mark.parametrize("runs", [3, 5])
@pytest.mark.parametrize("paired", [False, True])
def test_intervals_hold_the_truth_about_19_times_in_20(world, runs, paired):
    """The seed is fixed; with another, the counts vary by a standard error of 1.1%."""
    means = differences = 0
    for left, right in studies(np.random.default_rng(5), runs, world):
        of_mean, of_difference = interval(left), difference(left, right, paired)
        means += of_mean.low < 0 < of_mean.high
        differences += of_difference.low < 0 < of_difference.high
    assert 0.93 <= means / REPETITIONS <= 0.99, means
    assert 0.92 <= differences / REPETITIONS <= 0.99, differences


@pytest.mark.parametrize("world", WORLDS)
def test_no_interval_is_narrower_than_that_of_five_seeds_or_of_the_problems_alone(world):
    for left, right in studies(np.random.default_rng(7), 5, world):
        scores, found = left - right, half_width(difference(left, right, paired=True))
        assert found >= 2.776 * scores.mean(axis=1).std(ddof=1) / np.sqrt(5)
        if scores.shape[1] > 1:
            assert found >= 1.984 * scores.mean(axis=0).std(ddof=1) / np.sqrt(100)


def test_the_randomness_of_samples_counts_once():
    scores = np.random.default_rng(8).normal(size=(200, 200))
    assert half_width(interval(scores)) == pytest.approx(Z / 200, rel=0.15)  # twice would be 41% more


@pytest.mark.parametrize("confidence", [0.5, 0.99, 0.9999])
def test_quantiles_of_any_confidence_are_those_of_the_closed_forms(confidence):
    assert t_quantile(1, confidence) == pytest.approx(np.tan(np.pi / 2 * confidence), rel=1e-3)
    assert t_quantile(2, confidence) == pytest.approx(confidence * np.sqrt(2 / (1 - confidence**2)), rel=1e-3)


def test_holm_multiplies_the_kth_largest_p_by_k_and_keeps_the_order():
    assert holm([0.04, 0.01, 0.6, 0.011, 0.7]) == pytest.approx([0.12, 0.05, 1.0, 0.05, 1.0])
    assert holm([]) == []


def test_equal_scores_tell_little_one_number_nothing_and_repeating_changes_nothing():
    assert half_width(interval(np.full((3, 50), 0.3))) == pytest.approx(3 / 50)
    assert interval(np.array([[0.7]])).high is None
    scores = np.random.default_rng(6).random((3, 50))
    assert interval(scores) == interval(scores)
