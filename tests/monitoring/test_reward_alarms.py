from contextlib import closing
from types import SimpleNamespace

import pytest

from megarl.config import load_config
from megarl.monitoring.eval_results import Summary
from megarl.monitoring.reward_alarms import MOST_PROMPTS, Alarm, ThresholdWatch, nothing_to_reward
from megarl.rewards.pool import RewardPool, Verdict
from megarl.rollout.task import Task
from megarl.samples.table import StoredSample
from megarl.types import RewardStatus, Sample, SampleGroup


def verdicts(correct, timeout=0, error=0):
    return [
        *[Verdict(RewardStatus.CORRECT, "5", "exact comparison")] * correct,
        *[Verdict(RewardStatus.TIMEOUT, "x^x", "more than 2 s of CPU time")] * timeout,
        *[Verdict(RewardStatus.ERROR, None, "out of memory")] * error,
    ]


def test_over_one_percent_of_missing_verdicts_raise_one_alarm_a_step_with_counts_and_an_example():
    alarm = Alarm()
    assert alarm.message(1, verdicts(500, timeout=8, error=4)) == (
        "reward alarm: 4 error, 8 timeout of 512 verdicts, which are masked out of the loss; "
        "e.g. timeout on 'x^x': more than 2 s of CPU time"
    )
    assert alarm.message(1, verdicts(0, timeout=100)) is None
    assert "1 error of 1 verdicts" in alarm.message(2, verdicts(0, error=1))


def test_one_percent_raises_none():
    assert Alarm().message(1, verdicts(99, timeout=1)) is None
    assert Alarm().message(1, verdicts(98, timeout=2)) is not None
    assert Alarm().message(1, verdicts(10)) is None


def test_a_function_that_abstains_has_not_failed():
    assert Alarm().message(1, [Verdict(RewardStatus.ABSTAINED, None, "no verdict")] * 50) is None


def test_the_draws_of_a_step_count_together():
    alarm = Alarm()
    assert alarm.message(1, verdicts(200, timeout=2)) is None
    assert "3 timeout of 203 verdicts" in alarm.message(1, verdicts(0, timeout=1))


def test_the_draws_of_two_steps_may_alternate():
    alarm = Alarm()
    assert alarm.message(1, verdicts(200, timeout=1)) is alarm.message(2, verdicts(300)) is None
    assert alarm.message(1, verdicts(0, timeout=1)) is None and alarm.message(2, verdicts(0, timeout=3)) is None
    assert "3 timeout of 203 verdicts" in alarm.message(1, verdicts(0, timeout=1))
    assert "10 timeout of 310 verdicts" in alarm.message(2, verdicts(0, timeout=7))
    assert alarm.message(1, verdicts(0, timeout=1)) is None


def test_failures_that_continue_are_reported_again_only_when_they_double_or_return():
    alarm, failures = Alarm(), [2, 3] * 20 + [5, 6] + [0] * 20 + [2]
    said = [step for step, count in enumerate(failures) if alarm.message(step, verdicts(100 - count, timeout=count))]
    assert said == [0, 40, 62]


def test_an_example_is_cut_short():
    long = Verdict(RewardStatus.TIMEOUT, "9" * 500, "slow")
    assert len(Alarm().message(1, [long])) < 250


@pytest.mark.processes
def test_progress_counts_up_to_the_whole_batch():
    batch = [(rf"\boxed{{{n}\sqrt{{3}}}}", rf"\sqrt{{{3 * n * n}}}", False) for n in (2, 2, 3, 4)]
    seen = []
    with RewardPool() as pool:
        pool.grade([*batch, (r"\boxed{5}", "5", False), ("cut", "5", True)], seen.append)
        assert seen[0] == 2 and seen[-1] == 6 and seen == sorted(seen) and len(seen) == 4
        seen.clear()
        pool.grade(batch, seen.append)
        assert seen == [4]
        seen.clear()
        pool.grade([], seen.append)
        assert seen == [0]


def of(*statuses):
    return [Verdict(status, None, "") for status in statuses]


def test_a_run_whose_first_responses_have_nothing_to_reward_says_so():
    wrong, none, cut = RewardStatus.WRONG, RewardStatus.NO_ANSWER, RewardStatus.TRUNCATED
    texts = ["I think\nit is 5"] * 3
    message = nothing_to_reward("format", of(wrong, wrong, cut), texts)
    assert message.startswith(
        "reward alarm: none of the first 3 responses has <think>...</think> <answer>...</answer> (1 truncated), so"
    )
    assert message.endswith("e.g. 'I think\\nit is 5'")
    assert "none of the first 3 responses has an answer that reward.name=math finds (1 truncated)" in nothing_to_reward(
        "math", of(none, none, cut), texts
    )
    assert "reward.name=countdown" in nothing_to_reward("countdown", of(none), texts)


def scored(*scores):
    return [Verdict(RewardStatus.WRONG, None, "", score) for score in scores]


def watched(steps, *overrides):
    """Return what is said in each step, whose eight groups all have these verdicts."""
    config = load_config("quickstart", ["reward.name=mine:reward", *overrides])
    watch, said = ThresholdWatch(config.reward, config.recipe), []
    for step_verdicts in steps:
        samples = [Sample(0, None, None, "", "stop", None, verdict.status) for verdict in step_verdicts]
        said.append(watch.message([SampleGroup(None, samples)] * 8, step_verdicts * 8))
    return said


@pytest.mark.parametrize(
    ("recipe", "effect"), [("grpo", "pass rates are 0"), ("dapo", "relies on correct"), ("raft", "relies on correct")]
)
@pytest.mark.parametrize("scores", [(-0.02, 0.978), (-9, -2)])
def test_scores_that_never_count_as_right_are_told_once(recipe, effect, scores):
    message, again = watched([scored(*scores)] * 2, f"recipe={recipe}")
    assert f"the best of the first 16 scores is {scores[1]}," in message and "reward.correct_at=1" in message
    assert effect in message and again is None
    assert message.startswith("reward alarm") == (recipe != "grpo" and scores[1] > 0)


def test_the_threshold_is_watched_until_a_response_is_correct():
    assert watched([scored(0, 0)] * 3) == [None] * 3, "hard problems"
    assert "first 32 scores is 0.9," in watched([scored(0, 0), scored(0, 0.9)])[1]
    assert watched([of(RewardStatus.CORRECT), scored(0, 0.9)]) == [None, None]
    assert watched([scored(0, 0.9)], "recipe=grpo", "reward.correct_at=null") == [None]


def test_only_the_deciding_term_is_compared_with_the_threshold():
    def said(score, *overrides):
        verdict = Verdict(RewardStatus.WRONG, None, "", score + 0.2, {"mine:reward": score, "format": 1.0})
        return watched([[verdict]], "reward.name=mine:reward + 0.2 * format", *overrides)[0]

    assert said(0.0) is None
    assert "scores is 0.9," in said(0.9, "reward.correct_term=mine:reward")
    assert "scores is 0.2," in said(0.0, "reward.correct_term=sum")


def remarks_of_evaluation(samples, *overrides):
    config = load_config("quickstart", ["reward.name=mine:reward", *overrides])
    texts = {"prompt_id": "0", "prompt": "", "response": "", "answer": "", "finish_reason": "stop"}
    group = [
        StoredSample(set="test", sample=number, tokens=1, status=status, reward=score, parts=parts, **texts)
        for number, (status, score, parts) in enumerate(samples)
    ]
    return [*Summary(config, [group]).remarks()]


def test_an_evaluation_says_why_positive_scores_give_a_pass_rate_of_zero():
    wrong, right = RewardStatus.WRONG, RewardStatus.CORRECT
    (remark,) = remarks_of_evaluation([(wrong, 0.0, None), (wrong, 0.978, None)])
    assert "its best score is 0.978, below reward.correct_at=1;" in remark
    assert not remarks_of_evaluation([(right, 1.0, None), (wrong, 0.978, None)])
    assert not remarks_of_evaluation([(wrong, 0.0, None), (wrong, 0.0, None)]), "hard problems"
    only_well_formed = (wrong, 0.2, {"mine:reward": 0.0, "format": 1.0})
    assert not remarks_of_evaluation([only_well_formed], "reward.name=mine:reward + 0.2 * format")


def test_a_function_that_never_has_a_verdict_is_told():
    passed = of(RewardStatus.ABSTAINED, RewardStatus.ABSTAINED)
    assert "returned None for all of the first 2 responses" in nothing_to_reward("mine:reward", passed, ["", ""])
    assert "returned None" in nothing_to_reward("mine:reward", [*passed, *of(RewardStatus.TRUNCATED)], [""] * 3)
    assert nothing_to_reward("mine:reward", [*passed, *of(RewardStatus.WRONG)], [""] * 3) is None


def test_responses_with_something_to_judge_raise_no_alarm():
    wrong, none, right = RewardStatus.WRONG, RewardStatus.NO_ANSWER, RewardStatus.CORRECT
    assert nothing_to_reward("format", of(wrong, right), ["", ""]) is None
    assert nothing_to_reward("math", of(none, wrong), ["", ""]) is None
    assert nothing_to_reward("math", of(none, RewardStatus.ERROR), ["", ""]) is None
    assert nothing_to_reward("mine:reward", of(wrong, wrong), ["", ""]) is None
    assert nothing_to_reward("mine:reward", scored(0.0, 0.0), ["", ""]) is None  # hard problems
    assert nothing_to_reward("mine:reward", scored(0.2, 0.7), ["", ""], correct_at=0.5) is None
    assert nothing_to_reward("math", [], []) is None


RESPONSES = {
    "t": Verdict(RewardStatus.TRUNCATED, None, ""),
    "n": Verdict(RewardStatus.ABSTAINED, None, ""),
    "h": Verdict(RewardStatus.WRONG, None, "", 0.5),
    "c": Verdict(RewardStatus.CORRECT, None, "", 1.0),
}


@pytest.mark.processes
@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        (["tttt"] * 7, None),
        (["tttt"] * 20, "none of the first 32 responses"),
        (["nnnn"] * 20, "None for all of the first 32 responses"),
        (["hhhh"] * 20, "the best of the first 32 scores is 0.5"),
        (["n" * 16, *["c" * 16] * 8], None),  # one row that the function can't judge
        (["tttn", *["tttt"] * 10, *["tttc"] * 8], None),
        (["tttn", *["tttt"] * 10, *["tttn"] * 8], "None for all of the first 8 responses"),
        (["nnnh", *["nnnn"] * 10, *["nnnc"] * 8], None),
        (["n", *["t"] * MOST_PROMPTS, *["n"] * 8], None),  # it has stopped collecting
    ],
)
def test_an_alarm_about_the_first_responses_rests_on_eight_prompts(tmp_path, steps, expected):
    """Each step has one prompt, as for a task with a small share."""
    config, said = load_config("quickstart", ["recipe=raft", "reward.workers=1"]), []
    with closing(Task("", config, None, SimpleNamespace(other_nodes=()), tmp_path, said.append)) as task:
        for step, letters in enumerate(steps):
            found, texts = [RESPONSES[one] for one in letters], [f"{step} {i}" for i in range(len(letters))]
            samples = [Sample(0, None, None, "", "stop", None, one.status, score=one.score) for one in found]
            task.look([SampleGroup(None, samples)], found, texts)
    assert [expected in line for line in said] == [True] if expected else not said
