"""The policy's loss from the definitions, token by token. `r` is any object with a recipe's fields."""

import math
from dataclasses import dataclass, replace
from types import SimpleNamespace

from oracle.credit import mean, scaled_last
from oracle.critic import whiten
from oracle.dual import Dual, chain, clip, exp, lift, log_sigmoid, sigmoid, size, stop_gradient

TIE = 1e-5  # relative; the same token after the same prefix may be rounded otherwise in another row of a batch
LEAST_TAIL = 1e-6


@dataclass
class Token:
    logp: Dual | float
    old: float
    rollout: float
    ref: float
    entropy: Dual | float = 0.0
    value: float = 0.0  # the critic's, of the tokens before this one
    held: bool = True  # whether a proximal term of proximal_level=token applies to it
    divergence: Dual | float = 0.0  # from the teacher, with kl_top_k
    behavior: float = 0.0  # by whatever has produced it; `rollout` of an off-policy sample is the old policy's
    has_teacher: bool = True  # without one, it has no KL term, and `ref` means nothing
    listed: tuple[Token, ...] = ()  # the engine's likeliest tokens at its position, for score centering


@dataclass
class Response:
    """The tokens that count; none for a sample that was removed."""

    tokens: list[Token]
    advantages: list[float]  # of each token
    prompt: int = 0
    added: bool = False
    off_policy: bool = False


def log_ratio(r, token: Token):
    return token.logp - (token.rollout if r.old_policy == "rollout" else token.old)


def sequence_log_ratio(r, response: Response):
    return sum(log_ratio(r, token) for token in response.tokens) / len(response.tokens)


def ratio_of(log_s) -> Dual:
    return exp(min(log_s, 20.0))


def geometric_mean_clipped_ratio(r, response: Response) -> Dual:
    """GMPO: each token's log-ratio clipped on the side of its advantage."""
    logs = []
    for token, advantage in zip(response.tokens, response.advantages, strict=True):
        log = log_ratio(r, token)
        logs.append(min(log, r.clip_high) if advantage > 0 else max(log, -r.clip_low) if advantage < 0 else log)
    return ratio_of(sum(logs) / len(logs))


def ppo_objective(r, s, advantage: float):
    objective = min(s * advantage, clip(s, 1 - r.clip_low, 1 + r.clip_high) * advantage)
    if r.dual_clip is not None and advantage < 0:
        objective = max(objective, r.dual_clip * advantage)
    return objective


def move(r, token: Token) -> float:
    """DPPO: how far its probability rose; or, with that sign, how far the coin that it is to be this token diverged."""
    old, logp = token.rollout if r.old_policy == "rollout" else token.old, stop_gradient(token.logp)
    before, now = math.exp(old), math.exp(logp)
    if r.clip == "dppo_tv":
        return now - before
    others = math.log(max(1 - before, 1e-12) / max(1 - now, 1e-12))  # where what is given is no probability
    return math.copysign(before * (old - logp) + (1 - before) * others, now - before)


def moved_too_far(r, token: Token, advantage: float) -> bool:
    """More than the threshold, where the advantage points."""
    return (advantage > 0 and move(r, token) > r.clip_high) or (advantage < 0 and move(r, token) < -r.clip_low)


def objectives(r, response: Response) -> list:
    if r.token_objective:
        return r.token_objective(response, [log_ratio(r, token) for token in response.tokens], r.has_reference)
    return [objective(r, response, *pair) for pair in zip(response.tokens, response.advantages, strict=True)]


def objective(r, response: Response, token: Token, advantage: float):
    """What is maximised, of one token."""
    if r.ratio == "none":
        return advantage * token.logp
    s = ratio_of(sequence_log_ratio(r, response) if r.ratio == "sequence" else log_ratio(r, token))
    if r.ratio == "sequence_token":  # its probability over itself: 1, with a slope
        s = ratio_of(stop_gradient(sequence_log_ratio(r, response)) + (token.logp - stop_gradient(token.logp)))
    if r.clip == "ppo":
        return ppo_objective(r, s, advantage)
    if r.clip == "cispo":
        return stop_gradient(clip(s, 1 - r.clip_low, 1 + r.clip_high)) * advantage * token.logp
    if r.clip == "token_log":
        return geometric_mean_clipped_ratio(r, response) * advantage
    if r.clip == "sapo":
        tau = r.sapo_tau_positive if advantage > 0 else r.sapo_tau_negative
        return 4 / tau * sigmoid(tau * (s - 1)) * advantage
    if r.clip in ("dppo_tv", "dppo_kl"):
        truncated = stop_gradient(min(s, r.ratio_cap))
        return 0.0 if moved_too_far(r, token, advantage) else truncated * advantage * token.logp
    return s * advantage


def mismatch_weight(r, response: Response, token: Token) -> float:
    """Trainer's old probability over the rollout engine's, of the token or of its response."""
    own = math.exp(token.old - token.rollout)
    return {
        "none": float(accepted(r, response)),
        "token_tis": min(own, r.mismatch_high),
        "token_icepop": own if r.mismatch_low <= own <= r.mismatch_high else 0.0,
        "seq_tis": min(math.exp(math.fsum(t.old - t.rollout for t in response.tokens)), r.mismatch_high),
    }[r.mismatch]


def outcomes(token: Token) -> list[Token]:
    """What might have been sampled in its place: each listed token, and all the others as one."""
    if not token.listed:
        return []

    def tail(logps) -> float:
        return max(1 - math.fsum(math.exp(stop_gradient(logp)) for logp in logps), LEAST_TAIL)

    now, old, rollout = (tail(getattr(t, name) for t in token.listed) for name in ("logp", "old", "rollout"))
    logp = chain(math.log(now), *((lift(t.logp), -math.exp(stop_gradient(t.logp)) / now) for t in token.listed))
    return [*token.listed, Token(logp, math.log(old), math.log(rollout), 0.0)]


def expected_objective(r, response: Response, token: Token, advantage: float) -> Dual:
    """Score centering, arXiv 2609.20807: 0, with the gradient of the weighted objective's mean under the sampler."""
    if r.ratio == "sequence":  # the response's ratio is a constant factor
        r = SimpleNamespace(**vars(r) | {"ratio": "sequence_token"})
    terms = [
        (lift(objective(r, response, other, advantage)), math.exp(other.rollout) * mismatch_weight(r, response, other))
        for other in outcomes(token)
    ]
    return chain(0.0, *terms)


def accepted(r, response: Response) -> bool:
    """Whether trainer and rollout engine agree enough about the response."""
    if r.rejection == "none":
        return True
    log_ratio = math.fsum(t.old - t.rollout for t in response.tokens)
    if r.rejection == "geometric":
        log_ratio /= len(response.tokens)
    return r.rejection_low <= math.exp(log_ratio) <= r.rejection_high


def counted(r, responses: list[Response]) -> list[Response]:
    """Those with tokens; a rejected response leaves the loss and its denominator."""
    return [x for x in responses if x.tokens and accepted(r, x)]


def token_weight(r, responses: list[Response], response: Response, limit: int) -> float:
    """Of each token of a response, among the responses that count."""
    own, total = len(response.tokens), sum(len(x.tokens) for x in responses)
    prompt = sum(len(x.tokens) for x in responses if x.prompt == response.prompt)
    return {
        "token_mean": 1 / total,
        "seq_mean_token_mean": 1 / (len(responses) * own),
        "seq_mean_token_sum": 1 / len(responses),
        "seq_mean_token_sum_norm": 1 / (len(responses) * limit),
        "prompt_mean_token_mean": 1 / (len({x.prompt for x in responses}) * prompt),
    }[r.aggregation]


def kl_estimate(r, token: Token, mismatch: float):
    """Of KL(policy || reference) from one token: Schulman's k1, k2, k3; the gradient of k1 is that of k2. k3_ratio:
    DeepSeek-V3.2, arXiv 2512.02556, equation 7, whose ratio is to the policy that sampled."""
    if not token.has_teacher:
        return 0.0
    if r.kl_top_k:
        return token.divergence
    if r.kl_estimator == "k1":
        difference = token.logp - token.ref
        half_square = difference * difference / 2
        return stop_gradient(difference) + half_square - stop_gradient(half_square)
    if r.kl_estimator == "k2":
        return (token.logp - token.ref) * (token.logp - token.ref) / 2
    x = min(token.ref - token.logp, 20.0)
    k3 = exp(x) - x - 1
    return mismatch * ratio_of(log_ratio(r, token)) * k3 if r.kl_estimator == "k3_ratio" else k3


def with_kl(r, responses: list[Response]) -> list[Response]:
    """With what the reference gives or takes in the advantages of their tokens."""
    if r.kl_in == "loss":
        return responses
    rows = []
    for response in responses:
        corrected = r.mismatch != "none" or r.rejection != "none"  # weighted as if the old policy had sampled
        gained = [r.kl_coef * (token.ref - (token.old if corrected else token.rollout)) for token in response.tokens]
        gained = [gain if token.has_teacher else 0.0 for gain, token in zip(gained, response.tokens, strict=True)]
        if r.kl_in == "reward":
            gained = [math.fsum(gained[i:]) for i in range(len(gained))]
        rows.append([a + g for a, g in zip(response.advantages, gained, strict=True)])
    rows = whiten(r, rows) if scaled_last(r) else rows
    return [replace(response, advantages=row) for response, row in zip(responses, rows, strict=True)]


def covariances(responses: list[Response]) -> list[float]:
    """Each token's term in the covariance of log-prob and advantage."""
    logps, advantages = [t.old for x in responses for t in x.tokens], [a for x in responses for a in x.advantages]
    logp, advantage = mean(logps), mean(advantages)
    return [(own - logp) * (a - advantage) for own, a in zip(logps, advantages, strict=True)]


def entropies(responses: list[Response]) -> list[float]:
    return [stop_gradient(token.entropy) for x in responses for token in x.tokens]


def among_highest(values: list[float], share: float) -> list[bool]:
    """Whether each is in so large a share of the values, rounded up, or equals the last of these."""
    least = sorted(values, reverse=True)[math.ceil(share * len(values)) - 1]
    return [value >= least - TIE * abs(least) for value in values]


def costly(responses: list[Response], share: float) -> list[bool]:
    """Whether each token is in so large a share with the highest covariance, and that is positive."""
    values = covariances(responses)
    return [share > 0 and c > 0 and high for c, high in zip(values, among_highest(values, share), strict=True)]


def compared(r, responses: list[Response]) -> list[Response]:
    """After comparing all tokens of a step: without an advantage where they are masked, and `held` or not."""
    if not responses:
        return responses
    uncertain = among_highest(entropies(responses), r.entropy_share)
    trained = iter([u and not c for u, c in zip(uncertain, costly(responses, r.covariance_clip), strict=True)])
    held = iter([r.proximal_share == 1 or c for c in costly(responses, r.proximal_share)])
    return [
        replace(
            x,
            tokens=[replace(t, held=next(held)) for t in x.tokens],
            advantages=[a * next(trained) for a in x.advantages],
        )
        for x in responses
    ]


def drift(response: Response) -> float:
    """How far its mean log-prob has fallen since it was sampled."""
    return mean([token.rollout - stop_gradient(token.logp) for token in response.tokens])


def on_policy(r, response: Response) -> Response:
    """Without its negative advantages if it has drifted too far (DeepSeek-V3.2)."""
    if r.off_policy_limit is None or drift(response) <= r.off_policy_limit:
        return response
    return replace(response, advantages=[max(a, 0.0) for a in response.advantages])


def proximal(r, log_ratio) -> Dual:
    return r.proximal_coef * (size(log_ratio) if r.proximal == "absolute_log_ratio" else log_ratio * log_ratio / 2)


def loss(r, responses: list[Response], limit: int) -> Dual:
    """Of a step that is one update."""
    return update_loss(r, compared(r, with_kl(r, counted(r, responses))), limit)


def update_loss(r, responses: list[Response], limit: int) -> Dual:
    """Of a mini-batch of the step's responses, which are `counted`, `with_kl` and `compared`."""
    if r.objective == "dpo":
        return dpo_loss(r, responses)
    responses = [on_policy(r, response) for response in responses]
    terms = [Dual(0.0)]
    for response in responses:
        weight = token_weight(r, responses, response, limit)
        for token, gain, advantage in zip(response.tokens, objectives(r, response), response.advantages, strict=True):
            mismatch = mismatch_weight(r, response, token)
            kl = (r.kl_coef if r.kl_in == "loss" else 0.0) * kl_estimate(r, token, mismatch)
            term = kl - mismatch * gain - r.entropy_coef * token.entropy
            if r.score_centering:
                term += expected_objective(r, response, token, advantage)
            if r.proximal != "none" and r.proximal_level == "token" and token.held:
                term += proximal(r, log_ratio(r, token))
            terms.append(weight * term)
        if r.proximal != "none" and r.proximal_level == "sequence":
            terms.append(weight * proximal(r, sum(log_ratio(r, token) for token in response.tokens)))
    return chain(math.fsum(term.value for term in terms), *((term, 1.0) for term in terms))


def next_kl_coef(r, coef: float, kl: float) -> float:
    """Ziegler et al.: by a tenth of how far the KL is off, of which a fifth counts at most."""
    if math.isnan(kl):  # of an update that was refused
        return coef
    return coef * (1 + 0.1 * clip((kl - r.kl_target) / r.kl_target, -0.2, 0.2))


def dpo_loss(r, responses: list[Response]) -> Dual:
    """DPO, equation 7, with smoothed labels; the old policy is the reference."""
    pairs: dict[int, Dual] = {}
    for x in responses:
        sign = math.copysign(1.0, x.advantages[0])
        pairs[x.prompt] = pairs.get(x.prompt, Dual(0.0)) + sum(sign * (t.logp - t.old) for t in x.tokens)
    smooth, beta = r.label_smoothing, r.dpo_beta
    losses = [-(1 - smooth) * log_sigmoid(beta * m) - smooth * log_sigmoid(-beta * m) for m in pairs.values()]
    return sum(losses, Dual(0.0)) / max(len(losses), 1)
