"""Which samples count, and their advantages, from the definitions. `r` is any object with a recipe's fields."""

import math
from dataclasses import dataclass

from oracle.dual import clip


@dataclass
class Sample:
    prompt: int
    correct: bool
    length: int = 1
    valid: bool = True
    pool: float | None = None  # mean score of everything sampled for the prompt
    greedy: float | None = None  # score of the greedy answer to the prompt
    truncated: bool = False
    graded: float | None = None  # the verifier's score; None: 1 if correct, else 0
    foreign: int = 0  # an environment's tokens, which count towards the limit only
    limit: int | None = None  # of its task, if that has its own
    passed: bool = True  # the user's filter
    drawn: object = None  # for the user's advantage

    @property
    def score(self) -> float:
        return float(self.correct) if self.graded is None else self.graded


def answer_reward(r, correct: float) -> float:
    """1 for a correct answer, the recipe's wrong reward for a wrong one, linear between."""
    return correct + (1 - correct) * r.wrong_reward


def overlong_penalty(r, length: int, limit: int) -> float:
    """DAPO, equation 13."""
    if r.overlong != "soft":
        return 0.0
    cache = r.overlong_cache_tokens or max(limit // 5, 1)
    if length <= limit - cache:
        return 0.0
    return (limit - cache - length) / cache if length <= limit else -1.0


def length_penalty(r, samples: list[Sample], sample: Sample) -> float:
    """Between the shortest and the longest right answer to the prompt."""
    lengths = [other.length for other in group(samples, sample) if other.correct]
    if not sample.correct or not sample.valid or max(lengths) == min(lengths):
        return 0.0
    return r.length_penalty * (sample.length - min(lengths)) / (max(lengths) - min(lengths))


def reward(r, samples: list[Sample], sample: Sample, limit: int) -> float:
    worth = answer_reward(r, sample.score) + overlong_penalty(r, sample.length + sample.foreign, sample.limit or limit)
    return worth - length_penalty(r, samples, sample)


def masked(r, sample: Sample) -> bool:
    """With overlong=mask a truncated response leaves the loss; statistics still count it as a wrong answer."""
    return r.overlong == "mask" and sample.truncated


def group(samples: list[Sample], sample: Sample) -> list[Sample]:
    return [other for other in samples if other.prompt == sample.prompt and other.valid]


def learned_from(r, samples: list[Sample], sample: Sample) -> bool:
    """Valid, not masked, and neither it nor its group is filtered out."""
    correct = [other.correct for other in group(samples, sample)]
    if not sample.valid or masked(r, sample) or (r.sample_filter == "positive" and not sample.correct):
        return False
    if not sample.passed:
        return False
    if r.group_filter == "zero_variance":
        return len({other.score for other in group(samples, sample)}) > 1
    if r.group_filter in ("all_wrong", "both") and not any(correct):
        return False
    return not (r.group_filter in ("all_correct", "both") and all(correct))


def mean(values: list[float], weights: list[float] | None = None) -> float:
    weights = weights or [1.0] * len(values)
    return math.fsum(w * v for w, v in zip(weights, values, strict=True)) / (math.fsum(weights) or 1)


def deviation(values: list[float], ddof: int, weights: list[float] | None = None) -> float:
    """Standard deviation; a value of weight w counts w times."""
    weights = weights or [1.0] * len(values)
    centre = mean(values, weights)
    squares = math.fsum(w * (v - centre) ** 2 for w, v in zip(weights, values, strict=True))
    return math.sqrt(squares / max(math.fsum(weights) - ddof, 1))


def baseline(r, samples: list[Sample], sample: Sample, limit: int) -> float:
    own = reward(r, samples, sample, limit)
    peers = group(samples, sample)
    if r.baseline == "mean":
        return mean([reward(r, samples, s, limit) for s in peers])
    if r.baseline == "leave_one_out":
        return mean([reward(r, samples, s, limit) for s in peers if s is not sample] or [own])
    if r.baseline == "length_mean":
        return mean([reward(r, samples, s, limit) for s in peers], [s.length for s in peers])

    def penalty(of: list[Sample]) -> float:
        return mean([reward(r, samples, s, limit) - answer_reward(r, s.score) for s in of] or [0.0])

    if r.baseline == "pool_mean":
        pool = mean([s.score for s in peers]) if sample.pool is None else sample.pool
        return answer_reward(r, pool) + penalty(peers)
    if r.baseline == "greedy":
        return answer_reward(r, sample.greedy) + penalty([s for s in peers if s is not sample])
    if r.baseline == "batch_token_mean":
        batch = [s for s in samples if learned_from(r, samples, s)]
        return mean([reward(r, samples, s, limit) for s in batch], [s.length for s in batch])
    return 0.0  # none; critic, whose values are subtracted per token


def divisors(r, batch: list[Sample], centred: list[float], samples: list[Sample], limit: int) -> list[float]:
    """Of each sample that is learned from."""
    if r.scale == "none" or not batch:
        return [1.0] * len(batch)
    if r.scale.startswith("batch"):
        spread = deviation(centred, r.std_ddof, [s.length for s in batch] if r.scale == "batch_token_std" else None)
        return [spread + r.scale_eps if spread > 1e-9 else 1.0] * len(batch)  # nothing to divide by if all are the same
    groups = [[reward(r, samples, s, limit) for s in group(samples, sample)] for sample in batch]
    sizes = [deviation(of, r.std_ddof) if r.scale == "group_std" else mean([*map(abs, of)]) for of in groups]
    return [size + r.scale_eps for size in sizes]


def normalised(r, batch: list[Sample], samples: list[Sample], limit: int) -> list[float]:
    """Of each sample that is learned from: its reward, after baseline and scale or a function in their place."""
    if r.advantage and any(s.valid for s in samples):
        valid = [s for s in samples if s.valid]
        own = dict(zip(map(id, valid), r.advantage([reward(r, samples, s, limit) for s in valid], valid), strict=True))
        return [own[id(s)] for s in batch]
    if scaled_last(r):
        return [reward(r, samples, s, limit) for s in batch]
    centred = [reward(r, samples, s, limit) - baseline(r, samples, s, limit) for s in batch]
    return [c / d for c, d in zip(centred, divisors(r, batch, centred, samples, limit), strict=True)]


def scaled_last(r) -> bool:
    """REINFORCE++, equations 8 to 10: the KL is in what is normalised over all tokens."""
    return r.kl_in == "reward" and r.scale == "batch_token_std"


def dpo_choice(r, samples: list[Sample], sample: Sample) -> float:
    """+1 for its prompt's first correct sample, -1 for the first wrong one, if there are both."""
    peers = [other for other in group(samples, sample) if not masked(r, other)]
    chosen = next((s for s in peers if s.correct), None)
    rejected = next((s for s in peers if not s.correct), None)
    if chosen is None or rejected is None:
        return 0.0
    return 1.0 if sample is chosen else -1.0 if sample is rejected else 0.0


def weighted(r, advantage: float | list[float]):
    """Of a sample, or of each of its tokens."""
    if isinstance(advantage, list):
        return [weighted(r, one) for one in advantage]
    advantage *= r.reward_coef
    return clip(advantage, -r.advantage_clip, r.advantage_clip) if r.advantage_clip else advantage


def credit(r, samples: list[Sample], limit: int) -> tuple[list[bool], list[float]]:
    """Which samples count in the loss, and their advantages."""
    batch = [s for s in samples if learned_from(r, samples, s)]
    normal, keep, advantages = iter(normalised(r, batch, samples, limit)), [], []
    for sample in samples:
        if r.objective == "dpo":
            advantages.append(dpo_choice(r, samples, sample))
            keep.append(advantages[-1] != 0)
        elif learned_from(r, samples, sample):
            advantages.append(weighted(r, next(normal)))
            keep.append(True)
        else:
            advantages.append(0.0)
            keep.append(sample.valid and not masked(r, sample) and r.dropped == "zero")
    return keep, advantages
