"""Verifiable rewards: each row of REWARDS is a set of functions of text. megarl.rewards.pool runs them in processes.

config/sections.py repeats the names of the rows, since it imports no grader.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial

from megarl.plugins.loader import terms
from megarl.rewards import countdown, extraction, math, user
from megarl.rewards.format import EXAMPLE, has_layout
from megarl.rewards.math import guards, plain
from megarl.rewards.math.restated import restates
from megarl.types import Prompt, UserError


@dataclass(frozen=True)
class Reward:
    """How one kind of answer is found and checked. Only `slow_verdict` may be slow; it runs in a killable process."""

    extract_answer: Callable[[str], str | None]  # response -> answer
    fast_verdict: Callable[[str, str], bool | None]  # answer, reference -> verdict; None: undecided
    guard: Callable[[str], str | None]  # answer -> why the slow check must not see it, or None
    # answer, reference -> verdict, score or, of a sum, the score of each part; None: no verdict
    slow_verdict: Callable[[str, str], float | dict[str, float] | None]
    prepare: Callable[[], object] = lambda: None  # run by each worker before its first answer; may raise Unusable
    outweighs: Callable[[str, str], bool] = lambda *_: False  # answer, reference -> whether a timeout counts as wrong
    restates: Callable[[str, str, str], bool] = lambda *_: False  # answer, problem, reference -> repeats the problem
    whole_response: bool = False  # the answer is the entire response, so verdicts don't repeat it
    reference: Callable[[Prompt], str] = lambda prompt: prompt.answer  # problem -> the `reference` that the checks get
    accepts: tuple[tuple[str, str], ...] = ()  # (response, reference) examples; a run must be able to read one
    weights: dict[str, float] = field(default_factory=dict)  # of a sum's parts

    def total(self, scores: dict[str, float]) -> float:
        """Return the sum of its parts' scores, weighted."""
        return round(sum(self.weights[name] * score for name, score in scores.items()), 9)  # 0.7 + 0.2 + 0.1 is 1


REWARDS = {
    "math": Reward(
        extraction.boxed_answer,
        math.fast_verdict,
        guards.guard,
        math.math_verify_verdict,
        math.prepare,
        guards.outweighs,
        restates,
        reference=lambda prompt: math.within_guards(prompt.answer),
        accepts=((r"\boxed{1}", "1"),),
    ),
    "math_verify": Reward(
        str,
        plain.fast_verdict,
        lambda _: None,
        plain.verdict,
        plain.prepare,
        outweighs=lambda *_: True,  # as in the library, a timeout is a wrong answer
        whole_response=True,
        accepts=((r"\boxed{1}", "1"), ("1", "1")),
    ),
    "countdown": Reward(
        countdown.extract_answer,
        countdown.fast_verdict,
        countdown.guard,
        countdown.verdict,
        accepts=((r"\boxed{1}", "1 = 1"), ("<answer>1</answer>", "1 = 1")),
    ),
    "format": Reward(
        str,
        has_layout,
        lambda _: None,
        has_layout,
        whole_response=True,
        accepts=((EXAMPLE, ""),),
    ),
}


def reward_named(name: str, lenient: bool = False) -> Reward:
    """Return the reward of this name: a row of REWARDS, the user's `module:function`, or a weighted sum of these.

    Only `prepare` imports the user's function. Raises UserError for an unknown name.
    """
    if len(terms(name)) > 1 or "*" in name:
        return _sum_of(terms(name), lenient)
    if ":" in name:
        return Reward(
            str,
            lambda *_: None,
            user.guard,
            partial(user.score, name),
            prepare=partial(user.load, name),
            whole_response=True,
            reference=user.told,
        )
    if name not in REWARDS:
        raise UserError(
            f"reward.name={name!r}: there is {', '.join(REWARDS)}, or a function of yours as module:function"
        )
    reward = REWARDS[name]
    return replace(reward, extract_answer=extraction.lenient_answer) if lenient else reward


def _sum_of(weights: dict[str, float], lenient: bool) -> Reward:
    """Return a weighted sum of rewards, graded in a worker. Each judges the response by itself; no answer scores 0.

    A user's function that returns None leaves the response to the others, as with TRL.
    """
    parts = {name: reward_named(name, lenient and name == "math") for name in weights}

    def prepare() -> None:
        for part in parts.values():
            part.prepare()

    def scores(response: str, reference: str) -> dict[str, float] | None:
        found, problem = dict[str, float](), json.loads(reference)
        asked = problem["prompt"]
        text = asked if isinstance(asked, str) else "\n".join(str(turn["content"]) for turn in asked)
        for name, part in parts.items():
            score = _score(part, response, reference if ":" in name else problem["answer"])
            if score is None:
                continue
            if score and part.restates(part.extract_answer(response) or "", text, problem["answer"]):
                score = 0.0
            found[name] = float(score)
        return found or None

    def outweighs(response: str, reference: str) -> bool:
        answer = json.loads(reference)["answer"]
        return any(part.outweighs(part.extract_answer(response) or "", answer) for part in parts.values())

    return Reward(
        str,
        lambda *_: None,
        user.guard,
        scores,
        prepare,
        outweighs,
        whole_response=True,
        reference=user.told,
        weights=weights,
    )


def _score(reward: Reward, response: str, reference: str) -> float | None:
    answer = reward.extract_answer(response) or ""
    if not answer and not reward.whole_response:
        return 0.0
    if (fast := reward.fast_verdict(answer, reference)) is not None:
        return float(fast)
    if reward.guard(answer) or reward.guard(reference):
        return 0.0
    score = reward.slow_verdict(answer, reference)
    assert not isinstance(score, dict), "a sum is no part of another"
    return score
