"""Warn when a run's rewards can't be trusted: the verifier fails often, or no response has the required form."""

import math
from collections import Counter
from collections.abc import Collection, Hashable, Sequence

from megarl.config.reward import RewardConfig
from megarl.monitoring.alarm_rules import FAILED_VERDICTS
from megarl.plugins.loader import gives_scores
from megarl.recipes.recipe import Recipe
from megarl.rewards.format import EXAMPLE
from megarl.rewards.pool import Verdict
from megarl.rewards.unscored import FINISHED
from megarl.runtime.messages.log import ADVICE, CORRECTED, alarm, warning
from megarl.types import RewardStatus, SampleGroup

REWARD_ALARM = "reward alarm"
EXAMPLE_CHARACTERS = 80
RECENT = 16  # steps that may be in progress at the same time
FORMLESS = (RewardStatus.NO_ANSWER, RewardStatus.TRUNCATED)
ENOUGH_PROMPTS = 8  # that an alarm about a run's first responses rests on
MOST_PROMPTS = 1024  # that are kept while waiting for those


def is_alarming(statuses: Counter[RewardStatus]) -> bool:
    """Whether the verifier failed on over 1% of these."""
    failed = sum(count for status, count in statuses.items() if status.failed)
    return failed > FAILED_VERDICTS * statuses.total()


def is_enough(groups: Sequence[Collection[RewardStatus]]) -> bool:
    """Whether enough groups got as far as any did: to a score, else to the reward function, else to a response.

    That is the stage which `nothing_to_reward` judges. Groups count, as their responses share a row and may be equal.
    """
    scored = sum(any(status in FINISHED for status in group) for group in groups)
    asked = sum(any(status not in FORMLESS for status in group) for group in groups)
    return (scored or asked or len(groups)) >= ENOUGH_PROMPTS


def nothing_to_reward(
    name: str, verdicts: Sequence[Verdict], texts: Sequence[str], correct_at: float | None = 1.0
) -> str | None:
    """Return a one-line warning if a run's first responses show that nothing can be learned, else None.

    None of them has the form that the reward `name` asks for, or their scores differ and all reach `correct_at`.
    """
    asked = [verdict.status for verdict in verdicts if verdict.status not in FORMLESS]  # the others reach no function
    if set(asked) == {RewardStatus.ABSTAINED}:
        return alarm(
            ADVICE,
            f"your function returned None for all of the first {len(asked)} responses, so nothing can "
            "be learned from them; check that the rows have the columns that it reads",
            label=REWARD_ALARM,
            name="all_abstained",
            responses=len(asked),
        )
    scores = {verdict.score or 0.0 for verdict in verdicts if verdict.status in FINISHED}
    if correct_at is not None and len(scores) > 1 and min(scores) >= correct_at and RewardStatus.WRONG not in asked:
        return warning(
            ADVICE,
            f"the first {len(verdicts)} scores are {min(scores):.3g} to {max(scores):.3g}, and with "
            f"reward.correct_at={correct_at:g} all count as correct, and this recipe relies on correctness; start a "
            "run with another threshold, or with recipe=grpo",
        )
    if name == "format":
        met, wanted = (
            any(verdict.score for verdict in verdicts) or RewardStatus.CORRECT in asked,
            EXAMPLE.replace("1", "..."),
        )
    elif gives_scores(name):
        return None  # the form is the user's own, or there are several
    else:
        met, wanted = (
            not all(verdict.status in FORMLESS for verdict in verdicts),
            f"an answer that reward.name={name} finds",
        )
    if met or not verdicts:
        return None
    cut = sum(verdict.status is RewardStatus.TRUNCATED for verdict in verdicts)
    return alarm(
        ADVICE,
        f"none of the first {len(verdicts)} responses has {wanted} ({cut} truncated), so nothing can be "
        f"learned from them; start a run that asks for it in data.prompt_template, from a model that knows it, or "
        f"with a higher rollout.max_response_tokens; e.g. {texts[0][-EXAMPLE_CHARACTERS:]!r}",
        label=REWARD_ALARM,
        name="no_answers",
        responses=len(verdicts),
        truncated=cut,
    )


class ThresholdWatch:
    """Says once that graded scores all lie below reward.correct_at. It watches until the first correct response.

    Equal scores of at most 0 show nothing about the threshold: a binary reward gives them on hard problems.
    """

    def __init__(self, reward: RewardConfig, recipe: Recipe) -> None:
        self._correct_at = reward.correct_at
        self._deciding_term = reward.deciding_term
        self._recipe = recipe
        self._is_done = False
        self._group_count = 0
        self._score_count = 0
        self._lowest = math.inf
        self._best = -math.inf

    def message(self, groups: Sequence[SampleGroup], verdicts: Sequence[Verdict]) -> str | None:
        """Count these training groups and their verdicts, and return the line to say, if it is due."""
        if self._is_done or self._correct_at is None:
            return None
        if any(verdict.status is RewardStatus.CORRECT for verdict in verdicts):
            self._is_done = True
            return None
        scores = [self._deciding_score(verdict) for verdict in verdicts if verdict.status is RewardStatus.WRONG]
        self._group_count += sum(any(sample.status in FINISHED for sample in group.drawn) for group in groups)
        self._score_count += len(scores)
        self._lowest = min([self._lowest, *scores])
        self._best = max([self._best, *scores])
        is_graded = self._best > 0 or self._lowest < self._best
        if self._group_count < ENOUGH_PROMPTS or not is_graded or self._best >= self._correct_at:
            return None
        self._is_done = True
        return self._line()

    def _deciding_score(self, verdict: Verdict) -> float:
        """Return the score that was compared with the threshold: that of the deciding term, or else the whole."""
        return verdict.parts.get(self._deciding_term or "", verdict.score or 0.0)

    def _line(self) -> str:
        fact = (
            f"the best of the first {self._score_count} scores is {self._best:.3g}, and all count as wrong because "
            f"they are below reward.correct_at={self._correct_at:g}"
        )
        fix = (
            "if right answers score less than that, start a run with a lower threshold, or with any penalty as its own "
            "term of reward.name"
        )
        if not self._recipe.correctness_fields:
            return warning(ADVICE, f"{fact}, so pass rates are 0, though the recipe learns from the scores; {fix}")
        text = f"{fact}, and recipe {self._recipe.name} relies on correct responses; {fix}"
        if self._best <= 0:  # these may well be the scores of wrong answers
            return warning(ADVICE, text)
        return alarm(ADVICE, text, label=REWARD_ALARM, name="all_below_threshold", responses=self._score_count)


def score_warning(recipe: Recipe, groups: Sequence[SampleGroup]) -> str | None:
    """Return a warning if the recipe reads these scores as their author may not expect."""
    finished = [[sample for sample in group.drawn if sample.status in FINISHED] for group in groups]
    if recipe.group_filter not in ("none", "zero_variance"):
        for samples in finished:
            if len({one.reward for one in samples}) > len({one.correct for one in samples}):
                return warning(
                    ADVICE,
                    f"the reward is not binary, but recipe.group_filter={recipe.group_filter} counts only "
                    "correct responses, and may drop groups whose scores differ; start a run with "
                    "recipe.group_filter=zero_variance to keep them",
                )
    if (
        recipe.sample_filter == "positive"
        and recipe.baseline == "none"
        and not (recipe.advantage or recipe.wrong_reward)
    ):
        unwanted = (one.reward for samples in finished for one in samples if one.correct and one.reward <= 0)
        if (score := next(unwanted, None)) is not None:
            return warning(
                ADVICE,
                f"recipe {recipe.name} weights a correct response by its score, so one that scores {score:g} "
                "doesn't become likelier; make those scores positive, or start a run with recipe=grpo",
            )
    outside = (one.reward for samples in finished for one in samples if not 0 <= one.reward <= 1)
    if recipe.wrong_reward and (score := next(outside, None)) is not None:
        return warning(
            ADVICE,
            f"recipe.wrong_reward={recipe.wrong_reward:g} maps the score {score:g} to {2 * score - 1:g}; "
            "start a run with recipe.wrong_reward=0 to use scores as they are",
        )
    return None


class Alarm:
    """Counts the verdicts of a step, which may be graded in several draws, and raises at most one alarm for it.

    While failures continue, a later step raises another only if their share has doubled.
    """

    def __init__(self) -> None:
        self._steps: dict[Hashable, Counter[RewardStatus]] = {}  # the last few steps: their draws may alternate
        self._raised: dict[Hashable, float] = {}  # step -> the share of failures that was last reported by then

    def message(self, step: Hashable, verdicts: Sequence[Verdict], is_evaluation: bool = False) -> str | None:
        """Return one line with counts and an example if these verdicts bring the step's failures over 1%, else None."""
        if step not in self._steps and len(self._steps) == RECENT:
            oldest = next(iter(self._steps))
            del self._steps[oldest]
            self._raised.pop(oldest, None)
        statuses = self._steps.setdefault(step, Counter())
        statuses.update(verdict.status for verdict in verdicts)
        failed = [verdict for verdict in verdicts if verdict.status.failed]
        if step in self._raised or not failed or not is_alarming(statuses):
            return None
        share = sum(count for status, count in statuses.items() if status.failed) / statuses.total()
        reported = max(self._raised.values(), default=0.0)
        self._raised[step] = share if share >= 2 * reported else reported
        if share < 2 * reported:
            return None
        counts = ", ".join(f"{n} {s}" for s, n in sorted(statuses.items()) if s.failed)
        reasons = Counter(verdict.reason for verdict in failed)
        example = max(failed, key=lambda verdict: reasons[verdict.reason])
        keys = " and ".join(sorted({verdict.unset_key for verdict in failed} - {""}))
        fix = keys and f"; to penalise the policy instead, set {keys} in a new run or stage (run.init_from)"
        of = f" on {example.extracted[:EXAMPLE_CHARACTERS]!r}" if example.extracted else ""
        treatment = "which are masked out of the loss"
        if is_evaluation:
            treatment = "which count as wrong if the response has caused them, and else as missing"
        elif any(verdict.caused_failure for verdict in failed):
            treatment = "which get their group's lowest score, or are masked after an outage or if all of it fails"
        return alarm(
            CORRECTED,
            f"{counts} of {statuses.total()} verdicts, {treatment}; e.g. {example.status}{of}: {example.reason}{fix}",
            label=REWARD_ALARM,
            name="failed_verdicts",
            failed=sum(count for status, count in statuses.items() if status.failed),
            verdicts=statuses.total(),
        )
