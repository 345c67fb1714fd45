"""reward.name=verl_math_verify against the library, called as the scripts of arXiv 2504.11343 call it."""

import pytest
from math_verify import ExprExtractionConfig, LatexExtractionConfig, math_metric

from megarl.config import load_config
from megarl.rollout.task import reward_pool
from megarl.study.config import load_study
from megarl.types import UserError

TRUTHS = {  # ground truth -> a right answer in other words
    "17": "17.0",
    "6.2e21": r"6.2 \times 10^{21}",
    r"$\frac{1}{3}$": "0.333333",
    r"$1$, $2$": "2, 1",
    r"\text{Ada}": "Ada",
    "It is 7, reached at 2.": "7",
    r"First $x=2$, so $\boxed{4}$ and then $5$.": "4",
    r"\frac{1}{": r"\frac{1}{",
}


def library(response, truth):
    metric = math_metric((LatexExtractionConfig(),), (ExprExtractionConfig(), LatexExtractionConfig()))
    try:
        return bool(metric([rf"\boxed{{{truth}}}"], [response])[0])
    except ValueError:  # it finds nothing in the ground truth
        return False


@pytest.mark.processes
@pytest.mark.slow
def test_the_papers_study_grades_right_wrong_unboxed_and_truncated_responses_as_the_library_does():
    items = [
        (response, truth, is_cut)
        for truth, right in TRUTHS.items()
        for response, is_cut in (
            (rf"So $\boxed{{{right}}}$.", False),
            (rf"So $\boxed{{{truth}}}$.", False),
            (r"So $\boxed{2}$.", False),
            (f"The final answer is ${right}$.", False),
            (rf"So $\boxed{{{right}}}$. Check: 3 + 8 = 1", True),
            (rf"So $\boxed{{{right}", True),
            ("", False),
        )
    ]
    with reward_pool(load_study("study_paper").rows[0].config.reward) as pool:
        ours = [verdict.status == "correct" for verdict in pool.grade(items)]
    assert dict(zip(items, ours, strict=True)) == {item: library(*item[:2]) for item in items}
    assert ours[:7] == [True, True, False, True, True, False, False] and not ours[7]


def test_a_score_for_truncated_responses_would_have_no_effect():
    with pytest.raises(UserError, match="reward.truncated_score: .* grades truncated responses; remove it"):
        load_config("quickstart", ["reward.name=verl_math_verify", "reward.truncated_score=-1"])
