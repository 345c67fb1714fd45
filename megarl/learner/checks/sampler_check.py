"""Test whether an engine's tokens follow the log-probs that it reports: their mean -log p must be the mean entropy.

-log p has a heavy tail, so the normal distribution would understate the chance of a large z-score. Instead, for
differences d with |d| <= L and a mean of at most b, and any bet 0 <= λ < 1, exp(λ sum(d - b) / L + (λ + ln(1 - λ))
sum(d^2) / L^2) is a supermartingale (Fan, Grama and Liu's inequality), which ever exceeds e^x with a chance of at most
e^-x (Ville's). With many tokens, sqrt(2 x) for the best bet is the usual z-score.
"""

import math
from dataclasses import dataclass, replace

Z_LIMIT = 7.0
LEAST_DIFFERENCE = 0.05  # nats a token; half of it allows for rounding, and for the cap on -log p
WINDOW_TOKENS = 2**15  # an engine's tokens are added up over steps until there are so many
BETS = tuple(0.9 * 2 ** (-k / 2) for k in range(20))


def surprisal_cap(vocab_size: int) -> float:
    """Return L, at which -log p is cut off. That lowers its mean by at most e^-5 nats."""
    return math.log(vocab_size) + 4


@dataclass(frozen=True)
class Draws:
    """Sums over tokens that an engine has drawn, of the difference d = min(-log p, L) - entropy."""

    tokens: int = 0
    difference: float = 0.0  # of d
    squares: float = 0.0  # of d^2
    least: float = 0.0  # of the least difference that counts

    def __add__(self, other: Draws) -> Draws:
        return Draws(*(ours + theirs for ours, theirs in zip(vars(self).values(), vars(other).values(), strict=True)))

    def allowing(self, least: float) -> Draws:
        """Return the same draws with this least difference for each token, or else with LEAST_DIFFERENCE."""
        return replace(self, least=self.tokens * max(least, LEAST_DIFFERENCE))

    def z_score(self, cap: float) -> float:
        """Return the z-score of the difference beyond half of the least one."""
        excess, squares = (abs(self.difference) - self.least / 2) / cap, self.squares / cap**2
        return math.sqrt(2 * max(0.0, *(bet * excess + (bet + math.log1p(-bet)) * squares for bet in BETS)))

    def is_biased(self, cap: float) -> bool:
        return abs(self.difference) > self.least and self.z_score(cap) > Z_LIMIT

    def __str__(self) -> str:
        return (
            f"in {self.tokens:,} tokens, the mean -log p is {abs(self.difference) / self.tokens:.2g} nats "
            f"{'above' if self.difference > 0 else 'below'} the mean entropy"
        )
