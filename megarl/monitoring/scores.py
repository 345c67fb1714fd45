"""Mean scores, of all responses and by term, task and data source."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence

import numpy as np

from megarl.rewards.tally import count_abstentions, tally
from megarl.samples.figures import ABSTENTIONS, MISSING
from megarl.types import Metrics, Prompt, SampleGroup

MOST_SOURCES = 64  # a column data_source with more values in a step holds something else


def part_means(parts: Iterable[Mapping[str, float]]) -> dict[str, float]:
    """Return the mean of each term of a sum, over the responses that it has scored."""
    values = defaultdict[str, list[float]](list)
    for of_response in parts:
        for name, value in of_response.items():
            values[name].append(value)
    return {name: float(np.mean(values[name])) for name in sorted(values)}


def score_metrics(groups: Sequence[SampleGroup]) -> Metrics:
    """Return `score`, over the responses that have one, if any does, and part/TERM."""
    samples = [sample for group in groups for sample in group.drawn]
    parts = part_means(sample.parts for sample in samples)
    rewards = [sample.reward for sample in samples if sample.has_score]
    score = {"score": float(np.mean(rewards))} if rewards else {}
    return score | {f"part/{name.replace(':', '.')}": value for name, value in parts.items()}


def pass_rates(groups: Sequence[SampleGroup]) -> np.ndarray:
    """f64[G]: the pass rate of each group that has a response which is correct or wrong."""
    rates = (tally(group.drawn).pass_rate for group in groups if group.has_correctness)
    return np.array([rate for rate in rates if rate is not None])


def left_out_counts(groups: Sequence[SampleGroup]) -> Metrics:
    """Return the numbers of missing verdicts and of abstentions."""
    samples = [sample for group in groups for sample in group.drawn]
    abstentions = sum(count_abstentions(group.drawn, group.has_correctness) for group in groups)
    return {MISSING: tally(samples).missing, ABSTENTIONS: abstentions}


def split_metrics(groups: Sequence[SampleGroup]) -> Metrics:
    """Return task/NAME/* and data_source/NAME/*, where prompts have these."""
    sources = _split(groups, "data_source", lambda prompt: prompt.data_source)
    metrics = Metrics()
    for name, own in (
        _split(groups, "task", lambda prompt: prompt.task) | (sources if len(sources) <= MOST_SOURCES else {})
    ).items():
        samples, rates = [sample for group in own for sample in group.drawn], pass_rates(own)
        values = score_metrics(own) | ({"pass_rate": float(rates.mean())} if len(rates) else {})
        values["prompts"] = len(own)
        values["response_length"] = float(np.mean([len(sample.response_ids) for sample in samples]))
        values["truncated"] = float(np.mean([sample.truncated for sample in samples]))
        metrics |= {f"{name}/{key}": value for key, value in values.items()}
    return metrics


def _split(groups: Sequence[SampleGroup], kind: str, key: Callable[[Prompt], str]) -> dict[str, list[SampleGroup]]:
    found = defaultdict[str, list[SampleGroup]](list)
    for group in groups:
        if name := key(group.prompt):
            found[f"{kind}/{name}"].append(group)
    return dict(sorted(found.items()))
