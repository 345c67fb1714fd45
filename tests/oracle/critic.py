"""PPO's critic from the definitions: generalised advantages, whitening and the value loss."""

import math

from oracle.credit import deviation, mean
from oracle.dual import Dual, clip, lift


def gae(r, final_reward: float, values: list[float], of_turns=None) -> tuple[list[float], list[float]]:
    """GAE, equation 16: A_t = sum_k (gamma lambda)^k delta_{t+k}; and the returns A_t + V_t, with a lambda of their own
    (VC-PPO, arXiv 2503.01491). Of one response."""
    rewards = [0.0] * (len(values) - 1) + [final_reward]
    if of_turns:
        rewards = [reward + r.reward_coef * more for reward, more in zip(rewards, of_turns, strict=True)]
    after = [*values[1:], 0.0]
    deltas = [reward + r.gamma * v_next - v for reward, v_next, v in zip(rewards, after, values, strict=True)]

    def summed(decay: float) -> list[float]:
        return [
            math.fsum((r.gamma * decay) ** (k - t) * deltas[k] for k in range(t, len(deltas)))
            for t in range(len(deltas))
        ]

    of_returns = summed(r.gae_lambda if r.value_lambda is None else r.value_lambda)
    return summed(r.gae_lambda), [a + v for a, v in zip(of_returns, values, strict=True)]


def whiten(r, rows: list[list[float]]) -> list[list[float]]:
    flat = [a for row in rows for a in row]
    if not flat:
        return rows
    centre, spread = mean(flat), deviation(flat, r.std_ddof)
    return [[(a - centre) / (spread + r.scale_eps) for a in row] for row in rows]


def value_loss(r, value: Dual, old: float, target: float) -> Dual:
    """Of one token."""
    moved = clip(value, old - r.value_clip, old + r.value_clip)
    return max((value - target) * (value - target), lift(moved - target) * (moved - target)) * 0.5
