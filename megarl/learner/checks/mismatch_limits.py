"""How far an engine's log-probs may differ from the learner's, and the error that is raised beyond that limit."""

import math
from collections.abc import Callable
from typing import NamedTuple

from megarl.config import Config
from megarl.config.rollout import EvalConfig, RolloutConfig, used_temperature
from megarl.learner.checks.sampler_check import Draws
from megarl.types import UntrustedSamplesError

# Limits of the mean |log-prob difference|, by precision. Rounding exceeds them only in a few responses, such as those
# where it changes the experts of a prompt's token.
LIMITS = {"fp32": 1e-3, "bf16": 0.1, "fp8": 0.2}
LIMIT_KEY = "rollout.max_logprob_difference"


class MismatchError(UntrustedSamplesError):
    """Engine and learner disagree: the engine serves other weights, or computes another function."""


class Mismatch(NamedTuple):
    """How far an engine's log-probs are from the learner's."""

    mean: float  # |difference| per token; infinite if one of the engine's log-probs isn't finite
    tokens: int  # how many tokens were compared
    prompts: int  # how many distinct prompts those tokens answer
    draws: Draws = Draws()  # the tokens on which the engine's sampler may be judged
    cap: float = 1.0  # of their -log p
    limit_factor: float = 1.0  # see `entropy_factor`

    @property
    def judged(self) -> float:
        """The mean as it is compared with a limit."""
        return self.mean / self.limit_factor

    def exceeds(self, limit: float) -> bool:
        """Return whether the mean log-prob difference is above `limit`, or is NaN or Inf."""
        return not (math.isfinite(self.mean) and self.judged <= limit)

    def __str__(self) -> str:
        """Describe the mismatch in words that complete the sentence "The engine's log-probs ..."."""
        if not math.isfinite(self.mean):
            return "are NaN or Inf"
        return f"differ from the learner's by {self.mean:.2g} on average in {self.tokens:,} tokens"


# Takes each engine's mismatch and the limit, and raises to refuse the samples. All ranks call it with equal arguments.
MismatchCheck = Callable[[dict[int, Mismatch], float], None]


def raise_on_mismatch(of_engines: dict[int, Mismatch], limit: float) -> None:
    """Raise MismatchError if any engine's mismatch exceeds the limit. This default check never samples again."""
    for engine, mismatch in of_engines.items():
        if mismatch.exceeds(limit):
            limit *= mismatch.limit_factor
            raise MismatchError(f"the log-probs of rollout engine {engine} {mismatch}; {LIMIT_KEY} is {limit:g}")


def is_truncated(sampling: RolloutConfig | EvalConfig) -> bool:
    """Return whether top-p or top-k sampling makes the engine's log-probs differ from the learner's.

    The engine renormalises over the likeliest tokens. The learner does so too only with rollout.sampling_mask.
    """
    if isinstance(sampling, RolloutConfig):
        return sampling.truncates_without_mask
    return sampling.top_p < 1 or sampling.top_k > 0


def mismatch_limit(config: Config, sampling: RolloutConfig | EvalConfig | None = None) -> float:
    """Return the largest mean |log-prob difference| that is tolerated between an engine and the learner.

    The limit is rollout.max_logprob_difference, or else a default for the precision and the temperature. It is
    infinite if `sampling`, the config section by which the responses were sampled, passes `is_truncated`.
    """
    temperature = min(used_temperature(config.rollout.temperature), 1)
    limit = config.rollout.max_logprob_difference or _limit_at_temperature(LIMITS[_precision(config)], temperature)
    return math.inf if sampling and is_truncated(sampling) else limit


def entropy_factor(config: Config, surprisal: float) -> float:
    """Return by how much FP8's default limit rises, from 1 to 2, on tokens whose mean -log p is `surprisal`.

    Rounding changes a nearly certain token's log-prob little: the mismatch grows as the root of the entropy.
    """
    if _precision(config) != "fp8" or config.rollout.max_logprob_difference or not surprisal > 1:
        return 1.0
    return min(math.sqrt(surprisal), 2.0)


def _precision(config: Config) -> str:
    """Both sides round to NVFP4, but a small difference of two keys can round to a large one."""
    is_coarse = config.rollout.fp8_setting or config.rollout.kv_cache_dtype == "nvfp4"
    return "fp8" if is_coarse else config.model.precision


def _limit_at_temperature(limit: float, temperature: float) -> float:
    """Widen a mismatch limit for a temperature T <= 1: divide it by a power of T, between sqrt(T) and T.

    The logits' errors are divided by T, and matter only where the likeliest tokens are close. While errors are well
    below T, that is a fraction T of the tokens, so a mean varies by 1 / sqrt(T) times as much. Larger errors reorder
    the likeliest tokens however low T is, so the mean itself grows as 1 / T. The exponent rises continuously from one
    case to the other, and is 1 where T is at most twice the limit.
    """
    exponent = (1 + min(2 * limit / temperature, 1)) / 2
    return limit / temperature**exponent
