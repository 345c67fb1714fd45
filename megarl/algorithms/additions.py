"""What the function recipe.group_hook returns to add samples to a group."""

from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass


@dataclass(frozen=True)
class Resample:
    """Sample more responses, to another text of the problem, such as one with a hint.

    The text goes into the run's templates. With `under_original`, the responses are trained as if the policy had given
    them to the original prompt.
    """

    problem: str
    samples: int = 1
    _: KW_ONLY
    under_original: bool = False


@dataclass(frozen=True)
class Given:
    """Add a response that the policy hasn't just sampled, such as a reference solution or an earlier success.

    A text gets the token that ends a turn; token ids are used as they are. The run's reward grades the response, unless
    it has a `score`. `logprobs`, one for each token, are what an objective gets as `rollout_logprobs`; by default 0.
    In a task with an environment, `single_turn` confirms that the response is one turn of the policy, and no episode.
    """

    response: str | Sequence[int]
    _: KW_ONLY
    score: float | None = None
    logprobs: Sequence[float] | None = None
    single_turn: bool = False
