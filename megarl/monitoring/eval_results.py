"""The results of `megarl eval`, from its samples: for eval.json, and as a table."""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from statistics import fmean
from typing import Any

from rich.table import Table
from rich.text import Text

from megarl.config import Config, RewardConfig
from megarl.config.rollout import used_temperature
from megarl.monitoring.pass_at_k import Estimate, Interval, mean_estimates, reported_ks, set_estimates
from megarl.monitoring.scores import part_means
from megarl.rewards.tally import count_abstentions, tally
from megarl.samples.figures import ABSTENTIONS, MISSING, left_out
from megarl.samples.table import StoredGroup, StoredSample, by_set, problem_identity
from megarl.types import RewardStatus

Results = dict[str, tuple[dict[str, Estimate], dict[str, Any]]]  # set -> (metric -> estimate, further numbers)


def results(groups: Sequence[StoredGroup], only_scored: Collection[str] = ()) -> Results:
    """Return the results of each set; with several, `mean` comes last. `only_scored`: tasks without correctness."""
    of_sets = Results()
    for name, members in by_set(groups).items():
        estimates = _estimates(members, only_scored)
        of_sets[name] = estimates, _details(members, bool(estimates))
    if len(of_sets) > 1:
        scores = [details["score"] for _, details in of_sets.values()]
        totals = {name: sum(details[name] for _, details in of_sets.values()) for name in (MISSING, ABSTENTIONS)}
        details = {"problems": len(groups), "score": None if None in scores else fmean(scores), **totals}
        of_sets["mean"] = mean_estimates([estimates for estimates, _ in of_sets.values()]), details
    return of_sets


def metric_estimates(groups: Sequence[StoredGroup]) -> dict[str, Estimate]:
    """Return the estimates under the names of a run's metrics; none if some problem lacks samples."""
    if len({*map(len, groups)}) != 1:
        return {}
    estimates: dict[str, Estimate] = {}
    for name, (of_set, _) in results(groups).items():  # the last is the mean, or the only set
        estimates |= {f"eval/{prefix}{metric}": of_set[metric] for metric in of_set for prefix in (f"{name}/", "")}
    return estimates


def _estimates(groups: list[StoredGroup], only_scored: Collection[str]) -> dict[str, Estimate]:
    if (groups[0][0].task or "") in only_scored:
        return {}
    return set_estimates(groups, reported_ks(len(groups[0])), [problem_identity(group[0]) for group in groups])


def _details(groups: list[StoredGroup], has_correctness: bool) -> dict[str, Any]:
    rows = [row for group in groups for row in group]
    statuses, parts = Counter(row.status for row in rows), part_means(row.parts or {} for row in rows)
    rewards = [row.reward for row in rows if row.reward is not None]
    return {
        "problems": len(groups),
        "score": fmean(rewards) if rewards else None,
        **{f"part/{name.replace(':', '.')}": value for name, value in parts.items()},
        "response_tokens": fmean(row.tokens for row in rows),
        **{f"{status}": statuses[status] for status in RewardStatus},
        MISSING: tally(rows).missing,
        ABSTENTIONS: count_abstentions(rows, has_correctness),
    }


class Summary:
    """The results of a finished evaluation, whose samples have their final scores."""

    def __init__(self, config: Config, groups: Sequence[StoredGroup]) -> None:
        self._config, self._groups, self._n = config, groups, len(groups[0])
        self._model = config.model.adapter or config.model.path
        self._sets = results(groups, [name for name, task in config.of_tasks.items() if task.reward.correct_at is None])

    def as_json(self, **further: Any) -> dict[str, Any]:
        config, rows = self._config, [row for group in self._groups for row in group]
        logged = ({name: value for name, value in (row.metrics or {}).items() if value is not None} for row in rows)
        of_episodes = part_means(logged)
        return {
            "model": self._model,
            "samples_per_prompt": self._n,
            "temperature": used_temperature(config.eval.temperature),
            "max_response_tokens": config.eval.max_response_tokens or config.rollout.max_response_tokens,
            **further,
            "sets": {
                name: details | {metric: _as_json(value) for metric, value in estimates.items()}
                for name, (estimates, details) in self._sets.items()
            },
            "endings": Counter(row.ending for row in rows),
            **({"episode_metrics": of_episodes} if of_episodes else {}),
        }

    def table(self) -> Table:
        table = Table(title=Text(f"{self._model}, {self._n} samples a problem"), title_justify="left")
        table.add_column("set")
        table.add_column("metric")
        for column in ("value", "95%: problems", "95%: samples"):
            table.add_column(column, justify="right")
        for name, (estimates, details) in self._sets.items():
            lines = [(metric, *_numbers(value)) for metric, value in estimates.items()]
            further = [] if name == "mean" else self._further_lines(estimates.get(f"avg@{self._n}"), details)
            for number, cells in enumerate([*lines, *further]):
                table.add_row(*map(Text, ("" if number else f"{name} ({details['problems']})", *cells)))
            table.add_section()
        return table

    def _further_lines(self, accuracy: Estimate | None, details: dict[str, Any]) -> Iterator[tuple[str, ...]]:
        score, parts = details["score"], [key for key in details if key.startswith("part/")]
        if score is not None and (not accuracy or abs(score - (accuracy.value or 0)) > 1e-9 or parts):
            yield "mean score", f"{score:.3f}" + (" (incomplete)" if details[MISSING] else "")
        for key in parts:
            yield key.removeprefix("part/"), f"{details[key]:.3f}"
        for status in RewardStatus:
            if details[status] and status not in (RewardStatus.CORRECT, RewardStatus.SCORED):
                yield status.replace("_", " "), f"{details[status] / (details['problems'] * self._n):.3f}"
        yield "response tokens", f"{details['response_tokens']:.0f}"

    def remarks(self) -> Iterator[str]:
        for name, (_, details) in self._sets.items():
            if name != "mean" and (counts := left_out(details[MISSING], details[ABSTENTIONS])):
                again = "; megarl eval --responses grades them again" if details[MISSING] else ""
                yield f"the results of {name} leave out samples without a verdict ({counts}){again}"
        for name, groups in by_set(self._groups).items():
            rows = [row for group in groups for row in group]
            reward = self._config.of_tasks.get(rows[0].task or "", self._config).reward
            if remark := _below_threshold(name, rows, reward):
                yield remark


def _below_threshold(name: str, rows: Sequence[StoredSample], reward: RewardConfig) -> str | None:
    """Return a remark if a set's pass rates are 0 although some of its samples have a positive score."""
    if reward.correct_at is None or any(row.correct for row in rows):
        return None
    wrong = [row for row in rows if row.status is RewardStatus.WRONG]
    scores = [(row.parts or {}).get(reward.deciding_term or "", row.reward or 0.0) for row in wrong]
    best = max(scores, default=0.0)
    if not 0 < best < reward.correct_at:
        return None
    return (
        f"no sample of {name} counts as correct: its best score is {best:.3g}, below "
        f"reward.correct_at={reward.correct_at:g}; if right answers score less than that, lower the threshold"
    )


def _as_json(estimate: Estimate) -> dict[str, Any]:
    intervals = {"over_problems": estimate.over_problems, "over_samples": estimate.over_samples}
    possible = {} if estimate.is_exact else {"min": estimate.minimum, "max": estimate.maximum}
    return {"value": estimate.value, **possible, **intervals}


def _numbers(value: Estimate) -> tuple[str, str, str]:
    def shown(interval: Interval | None) -> str:
        return "{:.3f} - {:.3f}".format(*interval) if interval else "-"

    return str(value), shown(value.over_problems), shown(value.over_samples)
