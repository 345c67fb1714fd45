"""The claims of arXiv 2504.11343, in a form that a study can check, and the verdict on each.

A claim compares a quantity (of `results.QUANTITIES`) of two recipes, by the interval of the difference left - right, or
of the ratio left / right if the claim is about a ratio. Its p-value is the least p at which the interval of confidence
1 - p decides it. A study decides those claims whose p-value is below 0.05 after Holm's correction. A verdict is about
this study's model and task, never about the paper's.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Literal, get_args

from megarl.study.results import Results
from megarl.study.statistics import CONFIDENCE, Interval, holm, ratio

Relation = Literal["greater", "less", "tie", "no_gain", "a_third"]
Verdict = Literal["supports", "contradicts", "can't tell", "not measured", "untestable"]
TIE_MARGIN = 0.02  # in avg@k: less than this is no difference
A_THIRD = (1 / 6, 2 / 3)  # "about a third": within a factor of two of it
LEAST_P = 1e-6  # smaller p-values are given as this


@dataclass(frozen=True)
class Claim:
    text: str
    quantity: str
    left: str
    relation: Relation
    right: str
    source: str


@dataclass(frozen=True)
class Judgement:
    """The verdict on a claim, and the difference or ratio that was `observed`.

    `observed` is None if one of the recipes has not run, if the quantity was not measured, if a tie is claimed and no
    answer of either is right, or if a ratio is of numbers that are not positive.
    """

    claim: Claim
    verdict: Verdict
    observed: Interval | None
    p: float | None = None  # None if there was nothing to test
    p_holm: float | None = None  # adjusted for all claims that have a p-value
    reason: str | None = None  # why it is untestable


# Where the claims come from. The figures are in the authors' repository, RLHFlow/Minimal-RL, and were read by eye.
# Their reward, KL and entropy are those of the training samples. The repository has no table; published.py has it.
MAIN = "table 1, Qwen"
RAFT, PARTS, KL = "comp_raftpp_grpo_entropy.png", "reward_reinforce_rej.png", "kl_reinforce_rej.png"
UNCHECKED = "summaries of section 5; not in the authors' repository"

CLAIMS: tuple[Claim, ...] = (
    Claim("RAFT++ is better than RAFT", "avg", "raft_pp", "greater", "raft", f"{MAIN}: 56.1 against 52.3"),
    Claim("RAFT++ is as good as GRPO", "avg", "raft_pp", "tie", "grpo", f"{MAIN}: 56.1 against 56.3"),
    Claim("Reinforce-Rej is as good as GRPO", "avg", "reinforce_rej", "tie", "grpo", f"{MAIN}: 56.4 against 56.3"),
    Claim("GRPO is better than Reinforce", "avg", "grpo", "greater", "reinforce", f"{MAIN}: 56.3 against 53.9"),
    Claim("PPO is worse than GRPO", "avg", "ppo", "less", "grpo", f"{MAIN}: 52.5 against 56.3"),
    Claim(
        "Iterative DPO is worse than RAFT++", "avg", "iterative_dpo", "less", "raft_pp", f"{MAIN}: 48.8 against 56.1"
    ),
    Claim(
        "RAFT++ learns faster than GRPO at first",
        "early",
        "raft_pp",
        "greater",
        "grpo",
        f"{RAFT}: 50.1 against 48.6 at step 80; on Llama only until step 40",
    ),
    Claim(
        "RAFT++ ends at a lower entropy than GRPO", "entropy", "raft_pp", "less", "grpo", f"{RAFT}: 0.01 against 0.09"
    ),
    Claim("Clipping helps RAFT++", "avg", "raft_pp", "greater", "raft_pp_no_clip", UNCHECKED),
    Claim("Clip-higher keeps RAFT++'s entropy up", "entropy", "raft_pp_clip_higher", "greater", "raft_pp", UNCHECKED),
    Claim(
        "Removing all-wrong prompts helps Reinforce",
        "avg",
        "reinforce_drop_all_wrong",
        "greater",
        "reinforce",
        f"{PARTS}: 0.37 against 0.30 at step 240",
    ),
    Claim(
        "Removing all-correct prompts alone changes Reinforce little",
        "avg",
        "reinforce_drop_all_correct",
        "tie",
        "reinforce",
        f"{PARTS}: 0.29 against 0.30 at step 240, but up to 0.04 apart earlier",
    ),
    Claim(
        "A zero mean is no better than Reinforce-Rej",
        "avg",
        "reinforce_mean_zero",
        "no_gain",
        "reinforce_rej",
        f"{PARTS}: 0.39 for both",
    ),
    Claim(
        "A zero mean ends at a larger KL than Reinforce-Rej",
        "kl",
        "reinforce_mean_zero",
        "greater",
        "reinforce_rej",
        f"{KL}: 0.14 against 0.05",
    ),
    Claim(
        "Dividing by the standard deviation does not help Reinforce-Rej",
        "avg",
        "reinforce_rej_std",
        "no_gain",
        "reinforce_rej",
        f"{PARTS}: 0.38 for both at step 285",
    ),
    Claim(
        "Reinforce-Rej ends at a smaller KL than GRPO",
        "kl",
        "reinforce_rej",
        "less",
        "grpo",
        f"{KL}: 0.05 against 0.12",
    ),
    Claim(
        "Reinforce-Rej ends at about a third of GRPO's KL",
        "kl",
        "reinforce_rej",
        "a_third",
        "grpo",
        f"{KL}: 0.05 against 0.12",
    ),
)


def judge_all(results: Results) -> list[Judgement]:
    """Judge all claims together, with Holm's correction.

    Claims that the study declares untestable count in the correction, so that declaring one never decides another.
    """
    alone = [judge(claim, results) for claim in CLAIMS]
    adjusted = iter(holm([one.p for one in alone if one.p is not None]))
    judgements = []
    for one in alone:
        if one.p is not None:
            p_holm = next(adjusted)
            one = replace(one, p_holm=p_holm, verdict=one.verdict if p_holm < 1 - CONFIDENCE else "can't tell")
        if one.verdict != "not measured" and (reason := results.study.untestable.get(one.claim.quantity)):
            one = replace(one, verdict="untestable", reason=reason)
        judgements.append(one)
    return judgements


def judge(claim: Claim, results: Results) -> Judgement:
    """Judge a claim by its 95% interval, as if it were the only one."""
    left, right = (results.scores(claim.quantity, recipe) for recipe in (claim.left, claim.right))
    if left is None or right is None:
        return Judgement(claim, "not measured", None)
    if claim.relation == "a_third" and min(left.min(), right.min()) <= 0:
        return Judgement(claim, "can't tell", None)
    at = results.leads(claim.quantity, claim.left, claim.right)
    if claim.relation == "a_third":
        at = partial(ratio, left, right, results.are_paired(claim.left, claim.right))
    assert at
    found = at(CONFIDENCE)
    if claim.relation == "tie" and not (left.any() or right.any()):
        return Judgement(claim, "can't tell", None)  # without any right answer, all recipes are equal
    if min(len(left), len(right)) == 1:  # one run says nothing about how much runs differ
        return Judgement(claim, "can't tell", found)
    return Judgement(claim, verdict(claim.relation, found), found, p_value(claim.relation, at))


def p_value(relation: Relation, interval_at: Callable[[float], Interval]) -> float:
    """Return the least p for which the interval of confidence 1 - p supports or contradicts the relation."""
    undecided, decided = LEAST_P, 1.0
    for _ in range(24):  # bisection of log p
        middle = (undecided * decided) ** 0.5
        if verdict(relation, interval_at(1 - middle)) == "can't tell":
            undecided = middle
        else:
            decided = middle
    return float(f"{decided:.4g}")


def tally(judgements: list[Judgement]) -> dict[str, int]:
    """Count the claims: all, those that are decided, and those of each verdict."""
    verdicts = [judgement.verdict for judgement in judgements]
    counts = {name: verdicts.count(name) for name in get_args(Verdict)}
    return {"claims": len(verdicts), "decided": counts["supports"] + counts["contradicts"], **counts}


def verdict(relation: Relation, found: Interval) -> Literal["supports", "contradicts", "can't tell"]:
    """Return "supports" if the whole interval is where the claim says, "contradicts" if no part of it is."""
    if found.low is None or found.high is None:
        return "can't tell"
    low, high = {
        "greater": (0.0, float("inf")),
        "less": (float("-inf"), 0.0),
        "tie": (-TIE_MARGIN, TIE_MARGIN),
        "no_gain": (float("-inf"), TIE_MARGIN),
        "a_third": A_THIRD,
    }[relation]
    if low < found.low and found.high < high:
        return "supports"
    return "contradicts" if found.high <= low or high <= found.low else "can't tell"
