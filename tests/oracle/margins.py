"""How far the inputs of a loss are from the values at which it, or its gradient, jumps. By the kind of jump.

A list's length doesn't depend on the weights, so the same list of a replay in lower precision shows its rounding.
"""

import math

from oracle import loss
from oracle.dual import clip, stop_gradient
from oracle.loss import Response

Margins = dict[str, list[float]]
REJECTION = "a rejection bound"  # it decides which samples count
FAR = 1.0  # stands for a margin that doesn't matter


def of_rejection(r, responses: list[Response]) -> Margins:
    if r.rejection == "none":
        return {}
    gaps = [[t.old - t.rollout for t in x.tokens] for x in responses if x.tokens]
    logs = [math.fsum(gap) / (len(gap) if r.rejection == "geometric" else 1) for gap in gaps]
    return {REJECTION: from_bounds(logs, r.rejection_low, r.rejection_high)}


def of_step(r, responses: list[Response]) -> Margins:
    found: Margins = {}
    if r.mismatch == "token_icepop":
        logs = [t.old - t.rollout for x in responses for token in x.tokens for t in (token, *token.listed)]
        found["a bound of IcePop"] = from_bounds(logs, r.mismatch_low, r.mismatch_high)
    if r.entropy_share < 1:
        found["the quantile of entropy_share"] = from_quantile(loss.entropies(responses), r.entropy_share)
    for name, share in (("covariance_clip", r.covariance_clip), ("proximal_share", r.proximal_share)):
        if 0 < share < 1 and any(values := loss.covariances(responses)):
            found[f"the quantile of {name}"] = from_quantile(values, share, least=0.0)
    return found


def of_update(r, responses: list[Response]) -> Margins:
    found: Margins = {"a clip bound": [], "off_policy_limit": [], "the kink of the proximal term": []}
    for x in responses:
        logs = [stop_gradient(t.logp) - (t.rollout if r.old_policy == "rollout" else t.old) for t in x.tokens]
        if r.off_policy_limit is not None:
            found["off_policy_limit"].append(loss.drift(x) - r.off_policy_limit)
        if r.proximal == "absolute_log_ratio":  # exactly 0: it is the old policy, in every precision
            found["the kink of the proximal term"] += logs if r.proximal_level == "token" else [math.fsum(logs)]
        if r.clip == "ppo":
            logs = logs if r.ratio == "token" else [math.fsum(logs) / len(logs)] * len(logs)
            if r.ratio == "token":
                logs = logs + [stop_gradient(loss.log_ratio(r, t)) for token in x.tokens for t in token.listed]
            found["a clip bound"] += from_bounds(logs, 1 - r.clip_low, 1 + r.clip_high, r.dual_clip or 0)
        elif r.clip in ("token_log", "dppo_tv", "dppo_kl"):
            moves = logs if r.clip == "token_log" else [loss.move(r, token) for token in x.tokens]
            found["a clip bound"] += [move - bound for move in moves for bound in (-r.clip_low, r.clip_high)]
    if r.old_policy == "trainer" and not any(found["the kink of the proximal term"]):
        del found["the kink of the proximal term"]
    return found


def of_values(r, values: list[float], olds: list[float], targets: list[float]) -> Margins:
    """The clip begins, or the clipped value's error overtakes the value's on the other side of the target."""
    found = []
    for value, old, target in zip(values, olds, targets, strict=True):
        moved = clip(value, old - r.value_clip, old + r.value_clip)
        found += [abs(value - old) - r.value_clip, abs(value + moved - 2 * target) + FAR * (moved == value)]
    return {"the value clip": found}


def from_bounds(logs: list[float], *bounds: float) -> list[float]:
    return [log - math.log(bound) for log in logs for bound in bounds if bound > 0]


def from_quantile(values: list[float], share: float, least: float = -math.inf) -> list[float]:
    """From the lowest value that still ties with the last one of the share, which itself is always in."""
    last = sorted(values, reverse=True)[math.ceil(share * len(values)) - 1]
    edge = max(last - loss.TIE * abs(last), least)
    is_last = [last > least and abs(value - last) < loss.TIE * abs(last) / 2 for value in values]
    return [FAR if sure else value - edge for value, sure in zip(values, is_last, strict=True)]
